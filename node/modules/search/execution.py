"""Run a query on this node's documents while other clients may be modifying them."""

from collections.abc import Callable, Iterable, Sequence, Set
from typing import Any, Final

from ....extension import budget, is_clustered, monotonic_ns
from .index import Index
from .pacing import Suspendable, run_in_batches
from .query_nodes import Intersection, MatchAll, QueryNode, Scores, SearchContext
from .requests import SearchRequest
from .syntax import QueryParser, with_slop
from .vector_queries import VectorQuery

#: The number of top results that can disappear during a query before a full sort is needed.
_TOP_RESULTS_OVERFETCH_COUNT: Final = 100


class _InKeysFilter(QueryNode):
    """The INKEYS filter."""

    profile_type_name = "IDS"

    def __init__(self, keys: Sequence[bytes]) -> None:
        self._keys = keys

    def match(self, search: SearchContext) -> Set[int]:
        doc_ids = search.index.doc_ids_by_key
        return {doc_ids[key] for key in self._keys if key in doc_ids}

    def explain(self, search: SearchContext) -> list[str]:
        return [f"IDS {{{len(self._keys)} keys}}"]


def parse_query(index: Index, request: SearchRequest) -> QueryNode:
    """Parse a request's query and combine it with its filters. Raise Error if invalid."""
    root = QueryParser(request.query, request.query_params_by_name, index.schema.stop_words).parse()
    root = with_slop(root, request.slop, is_in_order=request.is_in_order)
    filters = request.filters + ([] if request.inkeys is None else [_InKeysFilter(request.inkeys)])
    if not filters:
        return root
    if not isinstance(root, VectorQuery):
        return Intersection([root, *filters])
    root.prefilter = Intersection(
        filters if isinstance(root.prefilter, MatchAll) else [root.prefilter, *filters]
    )
    return root


class QueryExecution:
    """The execution of a single query."""

    def __init__(self, index: Index, request: SearchRequest, root: QueryNode | None = None) -> None:
        self.index = index
        self.root_node = root or parse_query(index, request)
        self.search_context = SearchContext(
            index, request.uses_stemming, request.infields, request.scorer
        )
        budget().start_timeout(request.timeout_ms)

    @property
    def knn_clause(self) -> VectorQuery | None:
        """The query's trailing KNN clause, if any."""
        return (
            self.root_node
            if isinstance(self.root_node, VectorQuery) and self.root_node.knn_k is not None
            else None
        )

    def knn_distances(self) -> Scores:
        """Return the distances of the KNN clause's current matches, if there is such a clause."""
        clause = self.knn_clause
        if clause is None:
            return {}
        return self.search_context.vector_distances_by_alias[clause.distance_alias]

    def find_matching_doc_ids(
        self, on_batch: Callable[[list[int]], object]
    ) -> Suspendable[Set[int]]:
        """Return the documents that match at the time this returns.

        `on_batch` is called with all of them in batches. It may also receive documents that have
        since been removed.
        """
        search = self.search_context
        index = self.index
        started_ns = monotonic_ns()
        seen: set[int] = set()

        def visit(doc_ids: Iterable[int]) -> None:
            live_ids = search.filter_live_documents(doc_ids)
            seen.update(live_ids)
            on_batch(live_ids)

        yield from self.root_node.precompute_matches(search)
        version = index.change_count
        yield from run_in_batches(sorted(self.root_node.match(search)), visit)
        if index.change_count != version:
            found = self.root_node.match(search)
            visit(sorted(found - seen))
            seen &= {*found}
        index.query_stats.add(monotonic_ns() - started_ns)
        return seen

    def scores_of(self, doc_ids: Sequence[int]) -> dict[int, float]:
        """Return the relevance scores of these documents."""
        scores = dict.fromkeys(doc_ids, 0.0)
        scores.update(self.root_node.score_documents(self.search_context, {*doc_ids}))
        finish = self.search_context.scorer.transform_total_score
        factor = self.index.schema.default_score
        if finish is None and factor == 1:
            return scores
        return {doc_id: factor * (finish or float)(score) for doc_id, score in scores.items()}

    def top_matches(
        self, order: Callable[[list[int]], Iterable[Any]], count: int, *, is_descending: bool
    ) -> Suspendable[tuple[int, list[tuple[int, Any]]]]:
        """Return the number of matches, and the top `count` with their `order` values.

        Ties are broken by write order. In a cluster, which has no global write order, they are
        broken by key.
        """
        values: dict[int, Any] = {}
        top_candidates: list[int] = []
        keys = self.index.keys_by_doc_id
        tie_breaker: Callable[[int], Any] = (lambda n: keys.get(n, b"")) if is_clustered() else int

        def ordered(doc_ids: Iterable[int]) -> list[int]:
            return sort_with_none_last(
                sorted(doc_ids, key=tie_breaker), values.__getitem__, is_descending
            )

        def on_batch(doc_ids: list[int]) -> None:
            if count:
                values.update(zip(doc_ids, order(doc_ids), strict=True))
                top_candidates.extend(doc_ids)
            if len(top_candidates) > 2 * (count + _TOP_RESULTS_OVERFETCH_COUNT):
                top_candidates[:] = ordered(top_candidates)[: count + _TOP_RESULTS_OVERFETCH_COUNT]

        found = yield from self.find_matching_doc_ids(on_batch)
        remaining = [*filter(found.__contains__, top_candidates)]
        chosen = ordered(
            found
            if len(top_candidates) - len(remaining) > _TOP_RESULTS_OVERFETCH_COUNT
            else remaining
        )
        return len(found), [(doc_id, values[doc_id]) for doc_id in chosen[:count]]

    def top_matches_by_score(self, count: int) -> Suspendable[list[tuple[int, float]]]:
        """Return the highest-scoring documents with their scores."""
        _, chosen = yield from self.top_matches(
            lambda doc_ids: self.scores_of(doc_ids).values(), count, is_descending=True
        )
        return chosen


def sort_with_none_last(
    items: Sequence[Any], value: Callable[[Any], Any], is_descending: bool
) -> list[Any]:
    """Sort items stably by value, placing those whose value is None last."""
    present = [item for item in items if value(item) is not None]
    present.sort(key=value, reverse=is_descending)
    if len(present) < len(items):
        present += [item for item in items if value(item) is None]
    return present
