"""FT.HYBRID, which merges full-text and vector search results into a single ranking."""

from collections.abc import Mapping, Sequence
from math import inf
from typing import Any, Final

from attrs import define, evolve

from ....extension import Error, command, monotonic_ns, parse_float
from .aggregating import KEY_FIELD_NAME, SCORE_FIELD_NAME, format_row, make_row_reader
from .execution import QueryExecution, parse_query, sort_with_none_last
from .fanout import SHARD_READ_HANDLERS, search_all_shards
from .index import Index
from .pacing import Suspendable, map_in_batches
from .pipeline import Pipeline, Row
from .requests import COMMON_QUERY_OPTION_PARSERS, SearchRequest
from .schema import ArgReader, raise_unsupported_option
from .searching import ROW_FIELDS, ROW_KEY, ROW_SCORE, ShardMatches, merge_shard_rows
from .tokenizing import decode_for_display, decode_lossless
from .vector_queries import VectorQuery, get_vector_column

_DEFAULT_ROW_COUNT: Final = 10
_COMBINE_WINDOW_MAX: Final = 1_000_000
_SCORE_ALIAS_OPTION: Final = b"YIELD_SCORE_AS"
_DISTANCE_FIELD_NAME: Final = b"__vector_distance"
#: Methods with their parameters and defaults. A default of 0 marks a performance-only option.
_VECTOR_SEARCH_METHOD_DEFAULTS: Final[Mapping[bytes, Mapping[bytes, float | None]]] = {
    b"KNN": {b"K": None, b"EF_RUNTIME": 0, b"SHARD_K_RATIO": 0},
    b"RANGE": {b"RADIUS": None, b"EPSILON": 0},
}
_COMBINE_METHOD_DEFAULTS: Final[Mapping[bytes, Mapping[bytes, float | None]]] = {
    b"RRF": {b"CONSTANT": 60, b"WINDOW": 20},
    b"LINEAR": {b"ALPHA": 0.3, b"BETA": 0.7, b"WINDOW": 20},
}


@define
class HybridRequest:
    """A parsed FT.HYBRID request."""

    pipeline: Pipeline
    vector_field: bytes
    query_vector: bytes
    #: The query that pre-filters the vector search.
    vector_prefilter: bytes
    #: The parameters of the vector method and the combination method.
    vector_and_combine_parameters: Mapping[bytes, float]
    #: The output names of the text score, the vector score and the combined score.
    score_aliases: Sequence[bytes | None]

    @property
    def text_and_vector_limits(self) -> tuple[int, int]:
        """The number of results taken from the text search and from the vector search."""
        window = int(min(self.vector_and_combine_parameters[b"WINDOW"], _COMBINE_WINDOW_MAX))
        return window, int(min(window, self.vector_and_combine_parameters.get(b"K", inf)))

    def combined_score_contribution(self, list_index: int, rank: int, score: float) -> float:
        """Return what a document's rank or score in one list adds to its combined score."""
        if b"CONSTANT" in self.vector_and_combine_parameters:
            return 1 / (self.vector_and_combine_parameters[b"CONSTANT"] + rank + 1)
        return self.vector_and_combine_parameters[(b"ALPHA", b"BETA")[list_index]] * score


def _parse_method_clause(
    args: ArgReader, methods: Mapping[bytes, Mapping[bytes, float | None]]
) -> tuple[dict[bytes, float], bytes | None]:
    """Parse an optional method clause and return its parameters and score alias."""
    method = next((name for name in methods if args.accept(name)), None)
    if method is None:
        return {}, None
    parameters = {**methods[method]}
    alias = None
    pairs = ArgReader(args.take_counted_list(method.decode()) if args.is_next_integer() else [])
    while pairs:
        name = pairs.take("").upper()
        value = pairs.take(decode_for_display(name))
        if name == _SCORE_ALIAS_OPTION:
            alias = value
        elif name in parameters:
            parameters[name] = parse_float(value)
        else:
            raise Error(
                f"Unknown argument `{decode_for_display(name)}` in {method.decode()}", code=""
            )
    for name, number in parameters.items():
        if number is None or not 0 <= number < inf:
            raise Error(f"Missing or invalid value for {name.decode()}", code="")
    return {name: number or 0 for name, number in parameters.items()}, alias


def _parse_score_alias(args: ArgReader) -> bytes | None:
    return args.take(_SCORE_ALIAS_OPTION.decode()) if args.accept(_SCORE_ALIAS_OPTION) else None


def parse_hybrid_request(arguments: Sequence[bytes]) -> HybridRequest:
    """Parse an FT.HYBRID request. Raise Error if it is invalid."""
    args = ArgReader(arguments)
    if not args.accept(b"SEARCH"):
        raise Error("SEARCH keyword is required", code="")
    plan = Pipeline(SearchRequest(args.take("SEARCH")))
    text_name = _parse_score_alias(args)
    if args.accept(b"SCORER"):
        COMMON_QUERY_OPTION_PARSERS[b"SCORER"](plan.request, args)
    text_name = _parse_score_alias(args) or text_name
    if not args.accept(b"VSIM"):
        raise Error("VSIM keyword is required", code="")
    field = args.take("VSIM").removeprefix(b"@")
    vector = args.take("VSIM")
    vector_parameters, vector_name = _parse_method_clause(args, _VECTOR_SEARCH_METHOD_DEFAULTS)
    query = b"*"
    if args.accept(b"FILTER"):
        # With an argument count, the query may be followed by performance-only options.
        query = (
            (args.take_counted_list("FILTER") or [query])[0]
            if args.is_next_integer()
            else args.take("FILTER")
        )
    vector_name = _parse_score_alias(args) or vector_name
    parameters, name = (
        _parse_method_clause(args, _COMBINE_METHOD_DEFAULTS)
        if args.accept(b"COMBINE")
        else ({}, None)
    )
    name = _parse_score_alias(args) or name
    while args:
        if not args.accept(b"NOSORT"):
            plan.parse_next_option(args)
    if plan.cursor_options is not None:
        raise_unsupported_option(b"WITHCURSOR")
    if not plan.has_limit:
        plan.add_limit(0, _DEFAULT_ROW_COUNT)
    parameters = (parameters or {b"CONSTANT": 60, b"WINDOW": 20}) | (
        vector_parameters or {b"K": _DEFAULT_ROW_COUNT}
    )
    return HybridRequest(plan, field, vector, query, parameters, (text_name, vector_name, name))


def _distance_to_score(metric: bytes, distance: float) -> float:
    """Convert a distance to a score, which is between 0 and 1 for unit vectors."""
    return 1 / (1 + distance) if metric == b"L2" else 1 - distance / 2


def _hybrid_search_on_shard(index: Index, args: Sequence[bytes]) -> Suspendable[list[Any]]:
    """Return the fields of `ShardMatches` for both the text search and the vector search."""
    hybrid = parse_hybrid_request(args)
    request = hybrid.pipeline.request
    (text_count, vector_count) = hybrid.text_and_vector_limits
    text = QueryExecution(index, request)
    metric = get_vector_column(text.search_context, hybrid.vector_field).parameters.metric
    if text.knn_clause is not None:
        raise Error("Vector expressions are not allowed in FT.HYBRID SEARCH", code="")
    chosen = yield from text.top_matches_by_score(text_count)
    read = make_row_reader(text.search_context, hybrid.pipeline)
    text_rows = [
        [index.keys_by_doc_id[doc_id], -score, read(doc_id), score] for doc_id, score in chosen
    ]

    parameter = decode_lossless(hybrid.query_vector)
    if parameter.startswith("$") and parameter[1:] not in request.query_params_by_name:
        raise Error(f"No such parameter `{decode_for_display(hybrid.query_vector[1:])}`", code="")
    vector = (
        request.query_params_by_name[parameter[1:]]
        if parameter.startswith("$")
        else hybrid.query_vector
    )
    prefilter = parse_query(index, evolve(request, query=hybrid.vector_prefilter))
    radius = hybrid.vector_and_combine_parameters.get(b"RADIUS", inf)
    vector_query = VectorQuery(
        hybrid.vector_field,
        vector,
        parameter,
        _DISTANCE_FIELD_NAME,
        vector_count,
        radius,
        prefilter,
    )
    finder = QueryExecution(index, request, vector_query)
    found = yield from finder.find_matching_doc_ids(lambda numbers: None)
    distances = finder.search_context.vector_distances_by_alias.pop(_DISTANCE_FIELD_NAME)
    read = make_row_reader(finder.search_context, hybrid.pipeline)
    vector_rows = [
        [index.keys_by_doc_id[doc_id], distance, read(doc_id), _distance_to_score(metric, distance)]
        for doc_id, distance in distances.items()
        if doc_id in found
    ]
    return [[0, text_count, text_rows], [0, vector_count, vector_rows]]


SHARD_READ_HANDLERS[b"HYBRID"] = _hybrid_search_on_shard


def _merge_rankings(hybrid: HybridRequest, shard_results: Sequence[Any]) -> list[Row]:
    """Merge the rows of both searches, ordered by descending combined score."""
    rows: dict[bytes, Row] = {}
    scores: dict[bytes, float] = {}
    for list_index in range(2):
        _, found = merge_shard_rows([ShardMatches(*answer[list_index]) for answer in shard_results])
        score_divisor = (
            1
            if list_index
            else hybrid.pipeline.request.scorer.normalization_divisor(
                each[ROW_SCORE] for each in found
            )
        )
        for rank, each in enumerate(found):
            key = each[ROW_KEY]
            score = each[ROW_SCORE] / score_divisor
            row = rows.setdefault(key, each[ROW_FIELDS])
            scores[key] = scores.get(key, 0.0) + hybrid.combined_score_contribution(
                list_index, rank, score
            )
            if (name := hybrid.score_aliases[list_index]) is not None:
                row[name] = score
    plan = hybrid.pipeline
    name = hybrid.score_aliases[2]
    for key, row in rows.items():
        if not plan.has_load_clause:
            row[KEY_FIELD_NAME] = key
        if name is not None or not plan.has_load_clause:
            row[name or SCORE_FIELD_NAME] = scores[key]
        row.update(
            (each, scores[key])
            for each, path in plan.load_paths_by_field.items()
            if path == SCORE_FIELD_NAME
        )
    return [
        rows[key] for key in sort_with_none_last([*rows], scores.__getitem__, is_descending=True)
    ]


@command(
    "FT.HYBRID index SEARCH query VSIM (field vector) [COMBINE method:oneof(RRF|LINEAR)] "
    "[LIMIT (offset:integer num:integer)]",
    "readonly",
)
def ft_hybrid(name: bytes, *args: bytes):  # type: ignore[no-untyped-def]
    """Run a text search and a vector search, and combine their rankings."""
    started_ns = monotonic_ns()
    hybrid = parse_hybrid_request(args)
    shard_results, warnings = yield from search_all_shards(b"HYBRID", name, *args)
    total, rows = yield from hybrid.pipeline.run(_merge_rankings(hybrid, shard_results))
    return {
        "total_results": total,
        "results": (yield from map_in_batches(rows, format_row)),
        "warnings": warnings,
        "execution_time": (monotonic_ns() - started_ns) / 1e6,
    }
