"""The nodes of a query tree, which match and score documents.

Other clients can modify the index while a node is preparing. A modified document gets a new number,
so results computed for a number remain valid, and `match` only has to examine new documents.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from functools import reduce
from itertools import chain, islice
from typing import Any, ClassVar, Final

from attrs import define, field, frozen

from ....extension import Error, budget, peek
from ....extension.unstable import filter_expired_keys
from .columns import Column, GeoColumn, NumericColumn, TextColumn
from .geo import METERS_PER_UNIT, GeoPosition, distance_m, latitude_range
from .index import Index
from .pacing import Suspendable, charge_for_result_entries, run_in_batches
from .scoring import DEFAULT_SCORER, Scorer
from .tokenizing import decode_for_display

NO_DOCUMENTS: Final[Set[int]] = frozenset()
Scores = Mapping[int, float]
#: The number of set or list elements processed per budget step.
SET_ELEMENTS_PER_BUDGET_STEP: Final = 16
#: The maximum number of sets held for intersection, since each may contain every document.
_INTERSECT_BATCH_SETS_MAX: Final = 8


@define
class SearchContext:
    """The state of a search in one index."""

    index: Index
    #: Whether words also match other words with the same stem.
    uses_stemming: bool = True
    #: The fields searched for unqualified words, or None for all.
    default_text_fields: Sequence[bytes] | None = None
    scorer: Scorer = DEFAULT_SCORER
    #: Vector distances, by the name that the query gives them.
    vector_distances_by_alias: dict[bytes, Scores] = field(factory=dict)

    @property
    def all_doc_ids(self) -> Set[int]:
        return self.index.keys_by_doc_id.keys()

    def load_document(self, doc_id: int) -> Any:
        """Return a document's value, or None if it has been removed."""
        key = self.index.keys_by_doc_id.get(doc_id)
        return None if key is None else peek(key)

    def filter_live_documents(self, doc_ids: Iterable[int]) -> list[int]:
        """Return the documents that still exist and haven't expired."""
        keys = self.index.keys_by_doc_id
        present = [*filter(keys.__contains__, doc_ids)]
        expired = {*filter_expired_keys(map(keys.__getitem__, present))}
        return [each for each in present if keys[each] not in expired] if expired else present

    def text_columns(self, names: Sequence[bytes] | None) -> list[TextColumn]:
        """Return the named text columns, or those searched by default if `names` is None."""
        names = self.default_text_fields if names is None else names
        columns: Iterable[Column | None] = (
            self.index.columns.values() if names is None else map(self.index.column_of, names)
        )
        return [each for each in columns if isinstance(each, TextColumn)]

    def combine_union_scores(self, alternatives: Iterable[Scores]) -> Scores:
        """Combine the scores of alternatives in a union."""
        return merge_scores(
            alternatives, max if self.scorer.uses_max_score_in_union else float.__add__
        )


def merge_scores(
    score_maps: Iterable[Scores], combine: Callable[[float, float], float] = float.__add__
) -> Scores:
    """Merge several score mappings into one score per document."""
    others = filter(None, score_maps)
    total = {**next(others, {})}
    for scores in others:
        for doc_id, score in scores.items():
            total[doc_id] = combine(total.get(doc_id, 0.0), score)
    return total


class QueryNode:
    """A node in a query tree."""

    #: The node's type in FT.PROFILE and, if it has children, in FT.EXPLAIN.
    profile_type_name: ClassVar[str]

    @property
    def children(self) -> Sequence[QueryNode]:
        return ()

    def precompute_matches(self, search: SearchContext) -> Suspendable[None]:
        """Do the expensive work incrementally before `match` is called."""
        for child in self.children:
            yield from child.precompute_matches(search)

    def match(self, search: SearchContext) -> Set[int]:
        """Return the current matches. The set may be a live view of the index."""
        raise NotImplementedError

    def score_documents(self, search: SearchContext, doc_ids: Set[int]) -> Scores:
        """Return the scores of these documents, omitting unscored ones. Call after `match`."""
        return merge_scores(child.score_documents(search, doc_ids) for child in self.children)

    def explain(self, search: SearchContext) -> list[str]:
        """Return the node's lines for FT.EXPLAIN."""
        return self._explain_children(f"{self.profile_type_name} {{", search)

    def _explain_children(self, title: str, search: SearchContext) -> list[str]:
        return format_explain_block(
            title, (line for child in self.children for line in child.explain(search))
        )


def format_explain_block(title: str, lines: Iterable[str]) -> list[str]:
    """Return an indented block in braces. `title` must include the opening brace."""
    return [title, *(f"  {line}" for line in lines), "}"]


class MatchAll(QueryNode):
    """The `*` query, which matches every document."""

    profile_type_name = "WILDCARD"

    def match(self, search: SearchContext) -> Set[int]:
        return search.all_doc_ids

    def explain(self, search: SearchContext) -> list[str]:
        return ["<WILDCARD>"]


class MatchNone(QueryNode):
    """A query that matches nothing, such as one that consists only of stop words."""

    profile_type_name = "EMPTY"

    def match(self, search: SearchContext) -> Set[int]:
        return NO_DOCUMENTS

    def explain(self, search: SearchContext) -> list[str]:
        return ["<empty>"]


@frozen(eq=False)
class NumericRange(QueryNode):
    """A numeric range: `@field:[1 (5]`."""

    profile_type_name = "NUMERIC"
    field_name: bytes
    low: float
    high: float
    #: Whether the lower and upper bounds are exclusive.
    is_low_exclusive: bool = False
    is_high_exclusive: bool = False

    def match(self, search: SearchContext) -> Set[int]:
        column = search.index.column_of(self.field_name)
        if not isinstance(column, NumericColumn):
            return NO_DOCUMENTS
        return _charge_for_set_scan(
            column.sorted_values.doc_ids_in_range(
                self.low,
                self.high,
                is_low_exclusive=self.is_low_exclusive,
                is_high_exclusive=self.is_high_exclusive,
            )
        )

    def explain(self, search: SearchContext) -> list[str]:
        first, second = (
            "<" if is_excluded else "<="
            for is_excluded in (self.is_low_exclusive, self.is_high_exclusive)
        )
        return [
            "NUMERIC "
            f"{{{self.low:f} {first} @{decode_for_display(self.field_name)} "
            f"{second} {self.high:f}}}"
        ]


@frozen(eq=False)
class MissingField(QueryNode):
    """A test for a missing field: `ismissing(@field)`."""

    profile_type_name = "MISSING"
    field_name: bytes

    def match(self, search: SearchContext) -> Set[int]:
        column = search.index.column_of(self.field_name)
        if column is None or not column.field.indexes_missing:
            name = decode_for_display(self.field_name)
            raise Error(
                f"'ismissing' requires field '{name}' to be defined with 'INDEXMISSING'", code=""
            )
        return _charge_for_set_scan(search.all_doc_ids) - column.doc_ids

    def explain(self, search: SearchContext) -> list[str]:
        return [f"ISMISSING{{{decode_for_display(self.field_name)}}}"]


@define(eq=False)
class CandidateCheckingNode(QueryNode):
    """A node for which the index only yields candidates, which are verified one by one."""

    _checked_ids: set[int] = field(factory=set, init=False)
    _matching_ids: set[int] = field(factory=set, init=False)

    def candidates(self, search: SearchContext) -> Set[int]:
        raise NotImplementedError

    def is_match(self, search: SearchContext, doc_id: int) -> bool:
        raise NotImplementedError

    def precompute_matches(self, search: SearchContext) -> Suspendable[None]:
        yield from super().precompute_matches(search)
        candidates = [*self.candidates(search)]
        charge_for_result_entries(len(candidates))
        yield from run_in_batches(candidates, lambda batch: self._check_candidates(search, batch))

    def _check_candidates(self, search: SearchContext, doc_ids: Iterable[int]) -> None:
        self._checked_ids.update(doc_ids)
        self._matching_ids.update(
            each for each in search.filter_live_documents(doc_ids) if self.is_match(search, each)
        )

    def match(self, search: SearchContext) -> Set[int]:
        candidates = self.candidates(search)
        self._check_candidates(search, candidates - self._checked_ids)
        return candidates & self._matching_ids


@define(eq=False)
class GeoRadius(CandidateCheckingNode):
    """A geographic radius: `@field:[13.4 52.5 10 km]`."""

    profile_type_name = "GEO"
    field_name: bytes
    center: GeoPosition
    radius: float
    unit: bytes
    _positions: Mapping[int, Sequence[GeoPosition]] = field(factory=dict, init=False)

    def candidates(self, search: SearchContext) -> Set[int]:
        column = search.index.column_of(self.field_name)
        if not isinstance(column, GeoColumn):
            return NO_DOCUMENTS
        self._positions = column.positions
        low, high = latitude_range(self.center, self.radius * METERS_PER_UNIT[self.unit])
        return column.latitudes.doc_ids_in_range(
            low, high, is_low_exclusive=False, is_high_exclusive=False
        )

    def is_match(self, search: SearchContext, doc_id: int) -> bool:
        radius_m = self.radius * METERS_PER_UNIT[self.unit]
        return any(
            distance_m(self.center, each) <= radius_m for each in self._positions.get(doc_id, ())
        )

    def explain(self, search: SearchContext) -> list[str]:
        (longitude, latitude) = self.center
        radius_text = f"{self.radius:f} {decode_for_display(self.unit)}"
        return [
            "GEO "
            f"{decode_for_display(self.field_name)}:{{{longitude:f},{latitude:f} "
            f"--> {radius_text}}}"
        ]


# --- combinations --------------------------------------------------------------------------------


def _charge_for_set_scan(documents: Set[int]) -> Set[int]:
    """Charge the budget for one pass over a set, and return the set."""
    budget().spend(len(documents) / SET_ELEMENTS_PER_BUDGET_STEP)
    return documents


def intersect_sets(found: Iterable[Set[int]]) -> Set[int]:
    """Return the intersection of the sets, starting with the smallest."""
    rest = iter(found)
    common = next(rest)
    while batch := [*islice(rest, _INTERSECT_BATCH_SETS_MAX)]:
        common = reduce(
            lambda one, other: _charge_for_set_scan(one) & other, sorted([common, *batch], key=len)
        )
    return common


def union_sets(found: Iterable[Set[int]]) -> Set[int]:
    """Return the union of the sets."""
    rest = iter(found)
    first = next(rest, NO_DOCUMENTS)
    second = next(rest, None)
    if second is None:
        return first
    union: set[int] = set()
    for each in chain((first, second), rest):
        union.update(_charge_for_set_scan(each))
    return union


@frozen(eq=False)
class _MultiChildNode(QueryNode):
    child_nodes: Sequence[QueryNode]

    @property
    def children(self) -> Sequence[QueryNode]:
        return self.child_nodes


class Intersection(_MultiChildNode):
    """The intersection of several nodes."""

    profile_type_name = "INTERSECT"

    def match(self, search: SearchContext) -> Set[int]:
        required = [
            part for part in self.child_nodes if not isinstance(part, Negation | OptionalClause)
        ]
        found = (
            intersect_sets(part.match(search) for part in required)
            if required
            else search.all_doc_ids
        )
        for part in self.child_nodes:
            if isinstance(part, Negation):
                found = _charge_for_set_scan(found) - part.child.match(search)
            elif isinstance(part, OptionalClause):
                part.match(search)
        return found


class UnionNode(_MultiChildNode):
    """The union of several nodes."""

    profile_type_name = "UNION"

    def match(self, search: SearchContext) -> Set[int]:
        return union_sets(part.match(search) for part in self.child_nodes)

    def score_documents(self, search: SearchContext, doc_ids: Set[int]) -> Scores:
        return search.combine_union_scores(
            part.score_documents(search, doc_ids) for part in self.child_nodes
        )


@frozen(eq=False)
class _SingleChildNode(QueryNode):
    child: QueryNode

    @property
    def children(self) -> Sequence[QueryNode]:
        return (self.child,)

    def explain(self, search: SearchContext) -> list[str]:
        return self._explain_children(f"{self.profile_type_name}{{", search)


class Negation(_SingleChildNode):
    """A negation: `-part`."""

    profile_type_name = "NOT"

    def match(self, search: SearchContext) -> Set[int]:
        return _charge_for_set_scan(search.all_doc_ids) - self.child.match(search)

    def score_documents(self, search: SearchContext, doc_ids: Set[int]) -> Scores:
        """Return no scores, since excluded terms don't affect the ranking."""
        return {}


class OptionalClause(_SingleChildNode):
    """An optional clause, which only increases scores: `~part`."""

    profile_type_name = "OPTIONAL"

    def match(self, search: SearchContext) -> Set[int]:
        self.child.match(search)
        return search.all_doc_ids


@frozen(eq=False)
class WeightedClause(_SingleChildNode):
    """A weighted clause: `part=>{$weight: 2}`."""

    profile_type_name = "WEIGHT"
    weight: float

    def match(self, search: SearchContext) -> Set[int]:
        return self.child.match(search)

    def score_documents(self, search: SearchContext, doc_ids: Set[int]) -> Scores:
        scores = self.child.score_documents(search, doc_ids)
        return {doc_id: self.weight * score for doc_id, score in scores.items()}

    def explain(self, search: SearchContext) -> list[str]:
        *lines, last = self.child.explain(search)
        return [*lines, f"{last} => {{ $weight: {self.weight:g}; }}"]
