"""Query nodes for vector similarity."""

from collections.abc import Collection, Sequence, Set
from itertools import islice
from math import inf
from operator import itemgetter
from typing import Final

from attrs import define, field

from ....extension import Error
from .pacing import Suspendable, charge_for_result_entries
from .query_nodes import MatchAll, QueryNode, SearchContext
from .tokenizing import decode_for_display
from .vectors import VectorColumn

#: The number of nearest documents that can disappear before the search has to be repeated.
_KNN_OVERFETCH_COUNT: Final = 32


def get_vector_column(search: SearchContext, name: bytes) -> VectorColumn:
    """Return the named vector column. Raise Error if there is none."""
    column = search.index.column_of(name)
    if not isinstance(column, VectorColumn):
        raise Error(f"Unknown vector field `{decode_for_display(name)}`", code="")
    return column


@define(eq=False)
class VectorQuery(QueryNode):
    """A KNN query or a vector range query.

    The syntax is `part=>[KNN 10 @field $vector AS distance]` or `@field:[VECTOR_RANGE 0.2
    $vector]`.

    `precompute_matches` does the slow search while other clients may write. `match` then corrects
    the result: it drops the documents that have been removed, and searches those that were added.
    """

    profile_type_name = "VECTOR"
    field_name: bytes
    vector: bytes
    #: The names that the query uses for the vector and the distance.
    vector_parameter_name: str
    distance_alias: bytes = b""
    #: None for a range query.
    knn_k: int | None = None
    radius: float = inf
    #: The pre-filter that selects the candidates.
    prefilter: QueryNode = field(factory=MatchAll)
    #: The query vector in the column's storage format.
    _encoded_query_vector: bytes = field(default=b"", init=False)
    #: The nearest documents and their distances, among those numbered up to
    #: `_last_searched_doc_id`.
    _nearest_distance_by_doc: dict[int, float] = field(factory=dict, init=False)
    _last_searched_doc_id: int = field(default=0, init=False)
    #: The cached matches of `prefilter`, and the index's `change_count` that they belong to.
    _prefilter_matches: Set[int] = field(default=frozenset(), init=False)
    _prefilter_change_count: int | None = field(default=None, init=False)

    @property
    def children(self) -> Sequence[QueryNode]:
        return (self.prefilter,)

    def precompute_matches(self, search: SearchContext) -> Suspendable[None]:
        yield from self.prefilter.precompute_matches(search)
        allowed = self._match_prefilter(search)
        has_all = len(allowed) == len(search.all_doc_ids)
        last_doc_id = search.index.last_doc_id
        self._last_searched_doc_id = last_doc_id
        column = get_vector_column(search, self.field_name)
        self._encoded_query_vector = column.parse_query_vector(self.vector)
        count = None if self.knn_k is None else self.knn_k + _KNN_OVERFETCH_COUNT
        self._nearest_distance_by_doc = yield from column.find_nearest_suspendable(
            self._encoded_query_vector,
            None if has_all else allowed,
            last_doc_id,
            count,
            self.radius,
        )
        charge_for_result_entries(len(self._nearest_distance_by_doc))

    def _match_prefilter(self, search: SearchContext) -> Set[int]:
        if self._prefilter_change_count != search.index.change_count:
            self._prefilter_matches = self.prefilter.match(search)
            self._prefilter_change_count = search.index.change_count
        return self._prefilter_matches

    def match(self, search: SearchContext) -> Set[int]:
        allowed = self._match_prefilter(search)
        if self.knn_k is None:
            distances = self._match_range(search, allowed)
        else:
            distances = self._match_nearest(search, allowed, self.knn_k)
        if self.distance_alias:
            search.vector_distances_by_alias[self.distance_alias] = distances
        return distances.keys()

    def _match_range(self, search: SearchContext, allowed: Set[int]) -> dict[int, float]:
        precomputed = self._nearest_distance_by_doc
        distances = {doc_id: precomputed[doc_id] for doc_id in precomputed.keys() & allowed}
        if added_ids := self._added_doc_ids(search, allowed):
            distances.update(self._search_among(search, added_ids))
        return distances

    def _match_nearest(self, search: SearchContext, allowed: Set[int], k: int) -> dict[int, float]:
        precomputed = self._nearest_distance_by_doc
        live_ids = search.filter_live_documents(islice(precomputed, k))
        has_lost_too_many = False
        if len(live_ids) < k:
            # The documents that were fetched beyond K replace the removed ones.
            live_ids = search.filter_live_documents(precomputed)
            has_lost_too_many = len(precomputed) - len(live_ids) > _KNN_OVERFETCH_COUNT
        distances = {doc_id: precomputed[doc_id] for doc_id in live_ids}
        if has_lost_too_many:
            candidates = search.filter_live_documents(allowed)
        else:
            candidates = self._added_doc_ids(search, allowed)
        if candidates:
            distances.update(self._search_among(search, candidates))
        if candidates or len(distances) > k:
            by_distance_and_id = itemgetter(1, 0)
            return dict(sorted(distances.items(), key=by_distance_and_id)[:k])
        return distances

    def _added_doc_ids(self, search: SearchContext, allowed: Set[int]) -> list[int]:
        """Return the live candidates that are too new for `precompute_matches`."""
        doc_ids = range(self._last_searched_doc_id + 1, search.index.last_doc_id + 1)
        return search.filter_live_documents(filter(allowed.__contains__, doc_ids))

    def _search_among(self, search: SearchContext, doc_ids: Collection[int]) -> dict[int, float]:
        column = get_vector_column(search, self.field_name)
        return column.find_nearest_blocking(
            self._encoded_query_vector, doc_ids, self.knn_k, self.radius
        )

    def explain(self, search: SearchContext) -> list[str]:
        if self.knn_k is None:
            description = f"Vectors that are within {self.radius:g} distance radius from"
        else:
            description = f"K={self.knn_k} nearest vectors to"
        description += (
            f" `{self.vector_parameter_name}` in vector index "
            f"associated with field @{decode_for_display(self.field_name)}"
        )
        if self.distance_alias:
            description += f", yields distance as `{decode_for_display(self.distance_alias)}`"
        if isinstance(self.prefilter, MatchAll):
            return [f"VECTOR {{{description}}}"]
        return [*super().explain(search)[:-1], f"}} => {{{description}}}"]
