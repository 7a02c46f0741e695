"""FT.HYBRID, which merges full-text and vector search results into a single ranking.

    FT.HYBRID index SEARCH query ... VSIM field vector ... [COMBINE method ...] pipeline...

Each shard returns its best rows of both searches. The client's node merges them into two rankings,
adds up what each ranking contributes to a document's combined score, and runs the pipeline.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from math import inf
from typing import Any, Final

from attrs import evolve, frozen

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
#: Methods with their parameters and defaults. None marks a required parameter, and 0 one that only
#: affects the performance of approximate indexes.
_VECTOR_SEARCH_METHOD_DEFAULTS: Final[Mapping[bytes, Mapping[bytes, float | None]]] = {
    b"KNN": {b"K": None, b"EF_RUNTIME": 0, b"SHARD_K_RATIO": 0},
    b"RANGE": {b"RADIUS": None, b"EPSILON": 0},
}
_RRF_DEFAULTS: Final[Mapping[bytes, float]] = {b"CONSTANT": 60, b"WINDOW": 20}
_COMBINE_METHOD_DEFAULTS: Final[Mapping[bytes, Mapping[bytes, float | None]]] = {
    b"RRF": _RRF_DEFAULTS,
    b"LINEAR": {b"ALPHA": 0.3, b"BETA": 0.7, b"WINDOW": 20},
}

#: Computes what a document adds to its combined score, given its rank and score in one ranking.
_Contribution = Callable[[int, float], float]


@frozen
class _MethodClause:
    """A clause such as `KNN 2 K 10` or `RRF 2 WINDOW 5`."""

    name: bytes
    parameters: Mapping[bytes, float]
    score_alias: bytes | None = None


_DEFAULT_VECTOR_METHOD: Final = _MethodClause(b"KNN", {b"K": _DEFAULT_ROW_COUNT})
_DEFAULT_COMBINE_METHOD: Final = _MethodClause(b"RRF", _RRF_DEFAULTS)


@frozen
class _VectorSearch:
    """The VSIM clause."""

    field_name: bytes
    #: The vector itself, or the `$name` of a parameter.
    vector_arg: bytes
    prefilter_query: bytes
    #: KNN only limits the count, and RANGE only the radius. The other limit is infinite.
    count_max: float
    radius: float
    score_alias: bytes | None


@frozen
class _Ranking:
    """How the results of one of the two searches are used."""

    row_count: int
    contribution: _Contribution
    #: The field that shows this search's own score.
    score_alias: bytes | None


@frozen
class HybridRequest:
    """A parsed FT.HYBRID request. The text query is in `pipeline.request`."""

    pipeline: Pipeline
    vector_search: _VectorSearch
    text_ranking: _Ranking
    vector_ranking: _Ranking
    combined_score_alias: bytes | None


# --- parsing -------------------------------------------------------------------------------------


def _parse_method_clause(
    args: ArgReader, methods: Mapping[bytes, Mapping[bytes, float | None]], default: _MethodClause
) -> _MethodClause:
    """Parse a method and its parameters, or return `default` if no method follows."""
    method = next((name for name in methods if args.accept(name)), None)
    if method is None:
        return default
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
    return _MethodClause(method, {name: number or 0 for name, number in parameters.items()}, alias)


def _parse_score_alias(args: ArgReader) -> bytes | None:
    return args.take(_SCORE_ALIAS_OPTION.decode()) if args.accept(_SCORE_ALIAS_OPTION) else None


def _parse_prefilter(args: ArgReader) -> bytes:
    if not args.accept(b"FILTER"):
        return b"*"
    if not args.is_next_integer():
        return args.take("FILTER")
    # With an argument count, the query may be followed by performance-only options.
    query_and_options = args.take_counted_list("FILTER")
    return query_and_options[0] if query_and_options else b"*"


def _parse_vector_search(args: ArgReader) -> _VectorSearch:
    if not args.accept(b"VSIM"):
        raise Error("VSIM keyword is required", code="")
    field_name = args.take("VSIM").removeprefix(b"@")
    vector_arg = args.take("VSIM")
    method = _parse_method_clause(args, _VECTOR_SEARCH_METHOD_DEFAULTS, _DEFAULT_VECTOR_METHOD)
    prefilter_query = _parse_prefilter(args)
    return _VectorSearch(
        field_name,
        vector_arg,
        prefilter_query,
        count_max=method.parameters.get(b"K", inf),
        radius=method.parameters.get(b"RADIUS", inf),
        score_alias=_parse_score_alias(args) or method.score_alias,
    )


def _parse_pipeline_steps(args: ArgReader, pipeline: Pipeline) -> None:
    while args:
        if not args.accept(b"NOSORT"):
            pipeline.parse_next_option(args)
    if pipeline.cursor_options is not None:
        raise_unsupported_option(b"WITHCURSOR")
    if not pipeline.has_limit:
        pipeline.add_limit(0, _DEFAULT_ROW_COUNT)


def _reciprocal_rank(constant: float, rank: int, score: float) -> float:
    return 1 / (constant + rank + 1)


def _weighted_score(weight: float, rank: int, score: float) -> float:
    return weight * score


def _contribution(combine: _MethodClause, weight_name: bytes) -> _Contribution:
    """Return a ranking's formula. Only LINEAR has weights."""
    if combine.name == b"RRF":
        return partial(_reciprocal_rank, combine.parameters[b"CONSTANT"])
    return partial(_weighted_score, combine.parameters[weight_name])


def parse_hybrid_request(arguments: Sequence[bytes]) -> HybridRequest:
    """Parse an FT.HYBRID request. Raise Error if it is invalid."""
    args = ArgReader(arguments)
    if not args.accept(b"SEARCH"):
        raise Error("SEARCH keyword is required", code="")
    pipeline = Pipeline(SearchRequest(args.take("SEARCH")))
    # The alias may precede or follow the scorer.
    text_score_alias = _parse_score_alias(args)
    if args.accept(b"SCORER"):
        COMMON_QUERY_OPTION_PARSERS[b"SCORER"](pipeline.request, args)
    text_score_alias = _parse_score_alias(args) or text_score_alias
    vector_search = _parse_vector_search(args)
    combine = _DEFAULT_COMBINE_METHOD
    if args.accept(b"COMBINE"):
        combine = _parse_method_clause(args, _COMBINE_METHOD_DEFAULTS, _DEFAULT_COMBINE_METHOD)
    combined_score_alias = _parse_score_alias(args) or combine.score_alias
    _parse_pipeline_steps(args, pipeline)
    window = int(min(combine.parameters[b"WINDOW"], _COMBINE_WINDOW_MAX))
    vector_row_count = int(min(window, vector_search.count_max))
    return HybridRequest(
        pipeline,
        vector_search,
        _Ranking(window, _contribution(combine, b"ALPHA"), text_score_alias),
        _Ranking(vector_row_count, _contribution(combine, b"BETA"), vector_search.score_alias),
        combined_score_alias,
    )


# --- on each shard -------------------------------------------------------------------------------


def _distance_to_score(metric: bytes, distance: float) -> float:
    """Convert a distance to a score, which is between 0 and 1 for unit vectors."""
    return 1 / (1 + distance) if metric == b"L2" else 1 - distance / 2


def _find_text_rows(text: QueryExecution, hybrid: HybridRequest) -> Suspendable[list[Any]]:
    if text.knn_clause is not None:
        raise Error("Vector expressions are not allowed in FT.HYBRID SEARCH", code="")
    top_matches = yield from text.top_matches_by_score(hybrid.text_ranking.row_count)
    read = make_row_reader(text.search_context, hybrid.pipeline)
    keys = text.index.keys_by_doc_id
    # The negated score serves as the distance, because merging keeps the lowest distances.
    return [[keys[doc_id], -score, read(doc_id), score] for doc_id, score in top_matches]


def _resolve_vector(arg: bytes, request: SearchRequest) -> bytes:
    if not arg.startswith(b"$"):
        return arg
    vector = request.query_params_by_name.get(decode_lossless(arg[1:]))
    if vector is None:
        raise Error(f"No such parameter `{decode_for_display(arg[1:])}`", code="")
    return vector


def _find_vector_rows(index: Index, hybrid: HybridRequest, metric: bytes) -> Suspendable[list[Any]]:
    request = hybrid.pipeline.request
    vector_search = hybrid.vector_search
    vector_query = VectorQuery(
        field_name=vector_search.field_name,
        vector=_resolve_vector(vector_search.vector_arg, request),
        vector_parameter_name=decode_lossless(vector_search.vector_arg),
        distance_alias=_DISTANCE_FIELD_NAME,
        knn_k=hybrid.vector_ranking.row_count,
        radius=vector_search.radius,
        prefilter=parse_query(index, evolve(request, query=vector_search.prefilter_query)),
    )
    execution = QueryExecution(index, request, vector_query)
    found = yield from execution.find_matching_doc_ids(lambda doc_ids: None)
    # Remove the distances, or the row reader would return them as a field.
    distances = execution.search_context.vector_distances_by_alias.pop(_DISTANCE_FIELD_NAME)
    read = make_row_reader(execution.search_context, hybrid.pipeline)
    return [
        [index.keys_by_doc_id[doc_id], distance, read(doc_id), _distance_to_score(metric, distance)]
        for doc_id, distance in distances.items()
        if doc_id in found
    ]


def _shard_matches_fields(ranking: _Ranking, rows: list[Any]) -> list[Any]:
    """Return the fields of a `ShardMatches` without a total, to be merged like a KNN query."""
    return [0, ranking.row_count, rows]


def _hybrid_search_on_shard(index: Index, args: Sequence[bytes]) -> Suspendable[list[Any]]:
    """Return the results of the text search and of the vector search."""
    hybrid = parse_hybrid_request(args)
    text = QueryExecution(index, hybrid.pipeline.request)
    column = get_vector_column(text.search_context, hybrid.vector_search.field_name)
    text_rows = yield from _find_text_rows(text, hybrid)
    vector_rows = yield from _find_vector_rows(index, hybrid, column.parameters.metric)
    return [
        _shard_matches_fields(hybrid.text_ranking, text_rows),
        _shard_matches_fields(hybrid.vector_ranking, vector_rows),
    ]


SHARD_READ_HANDLERS[b"HYBRID"] = _hybrid_search_on_shard


# --- on the client's node ------------------------------------------------------------------------


def _merge_rankings(hybrid: HybridRequest, shard_results: Sequence[Any]) -> list[Row]:
    """Merge the rows of both searches, ordered by descending combined score."""
    rows: dict[bytes, Row] = {}
    combined_scores: dict[bytes, float] = {}

    def add_ranking(ranking: _Ranking, ranked_rows: list[Any], score_divisor: float) -> None:
        for rank, each in enumerate(ranked_rows):
            key = each[ROW_KEY]
            score = each[ROW_SCORE] / score_divisor
            row = rows.setdefault(key, each[ROW_FIELDS])
            combined_scores[key] = combined_scores.get(key, 0.0) + ranking.contribution(rank, score)
            if ranking.score_alias is not None:
                row[ranking.score_alias] = score

    _, text_rows = merge_shard_rows([ShardMatches(*text) for text, _ in shard_results])
    _, vector_rows = merge_shard_rows([ShardMatches(*vector) for _, vector in shard_results])
    scorer = hybrid.pipeline.request.scorer
    text_score_divisor = scorer.normalization_divisor(each[ROW_SCORE] for each in text_rows)
    add_ranking(hybrid.text_ranking, text_rows, text_score_divisor)
    add_ranking(hybrid.vector_ranking, vector_rows, score_divisor=1)
    for key, row in rows.items():
        _add_key_and_combined_score(hybrid, row, key, combined_scores[key])
    best_first = sort_with_none_last([*rows], combined_scores.__getitem__, is_descending=True)
    return [rows[key] for key in best_first]


def _add_key_and_combined_score(hybrid: HybridRequest, row: Row, key: bytes, score: float) -> None:
    """Add both fields by default. With LOAD, only add the score where the request asks for it."""
    pipeline = hybrid.pipeline
    if not pipeline.has_load_clause:
        row[KEY_FIELD_NAME] = key
    if hybrid.combined_score_alias is not None or not pipeline.has_load_clause:
        row[hybrid.combined_score_alias or SCORE_FIELD_NAME] = score
    for name, path in pipeline.load_paths_by_field.items():
        if path == SCORE_FIELD_NAME:
            row[name] = score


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
