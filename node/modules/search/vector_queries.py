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
    """

    profile_type_name = "VECTOR"
    field_name: bytes
    vector: bytes
    #: The names that the query uses for the vector and the distance.
    vector_parameter_name: str
    distance_alias: bytes = b""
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
    #: The cached matches of `prefilter`, and the index version they belong to.
    _cached_prefilter_matches: tuple[Set[int], int] = field(default=(frozenset(), -1), init=False)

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
        if self._cached_prefilter_matches[1] != search.index.change_count:
            self._cached_prefilter_matches = self.prefilter.match(search), search.index.change_count
        return self._cached_prefilter_matches[0]

    def match(self, search: SearchContext) -> Set[int]:
        allowed = self._match_prefilter(search)
        distances = self._nearest_distance_by_doc
        count = self.knn_k
        live_ids = (
            distances.keys() & allowed
            if count is None
            else search.filter_live_documents(islice(distances, count))
        )
        unsearched_ids: Collection[int] = range(
            self._last_searched_doc_id + 1, search.index.last_doc_id + 1
        )
        if count is not None and len(live_ids) < count:
            live_ids = search.filter_live_documents(distances)
            if len(distances) - len(live_ids) > _KNN_OVERFETCH_COUNT:
                unsearched_ids = allowed
        found = {doc_id: distances[doc_id] for doc_id in live_ids}
        if unsearched_ids := search.filter_live_documents(
            filter(allowed.__contains__, unsearched_ids)
        ):
            column = get_vector_column(search, self.field_name)
            found.update(
                column.find_nearest_blocking(
                    self._encoded_query_vector, unsearched_ids, count, self.radius
                )
            )
        if count is not None and (unsearched_ids or len(found) > count):
            found = dict(sorted(found.items(), key=itemgetter(1, 0))[:count])
        if self.distance_alias:
            search.vector_distances_by_alias[self.distance_alias] = found
        return found.keys()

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
