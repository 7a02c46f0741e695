"""FT.SEARCH. Each shard finds its top matches, and the client's node merges them."""

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from heapq import nsmallest
from itertools import chain
from operator import itemgetter
from typing import Any, Final, NamedTuple

from ....extension import budget, command, is_clustered, resp_version
from .columns import NumericColumn
from .execution import QueryExecution, sort_with_none_last
from .fanout import SHARD_READ_HANDLERS, search_all_shards
from .index import Index, is_hash
from .pacing import Suspendable
from .query_nodes import SearchContext
from .requests import SearchRequest, parse_search_request
from .tokenizing import decode_lossless, encode_lossless, format_number

#: Positions in a row, which is a shard's result for one document. Rows are plain lists, because
#: nodes send them to each other. FT.AGGREGATE's rows end after the fields, and FT.HYBRID's after
#: the score. A part that the request doesn't need is None.
ROW_KEY, ROW_DISTANCE, ROW_FIELDS, ROW_SCORE, ROW_SORT_KEY = range(5)
#: The `knn_k` of a query without a KNN clause.
NO_KNN: Final = -1


class ShardMatches(NamedTuple):
    """The results from one shard."""

    total_match_count: int
    #: Unless this is `NO_KNN`, merging only keeps this many rows, those with the lowest distance.
    knn_k: int
    rows: list[Any]
    #: Only sent for FT.SEARCH. See `_find_best_score`.
    best_score: float = 0.0


def knn_k_of(execution: QueryExecution) -> int:
    """Return the K of the query's KNN clause, or `NO_KNN`."""
    clause = execution.knn_clause
    return NO_KNN if clause is None or clause.knn_k is None else clause.knn_k


def _search_on_shard(index: Index, args: Sequence[bytes]) -> Suspendable[ShardMatches]:
    request = parse_search_request(args)
    execution = QueryExecution(index, request)
    knn_k = knn_k_of(execution)
    best_score = 0.0
    needs_best_score = request.scorer.is_normalized and request.returns_scores
    if needs_best_score and request.sort_by and knn_k == NO_KNN:
        best_score = yield from _find_best_score(index, request)
    total, top_matches = yield from execution.top_matches(
        partial(_sort_keys, execution, request),
        _row_count_per_shard(request, knn_k),
        is_descending=_is_sorted_descending(request, knn_k),
    )
    return ShardMatches(total, knn_k, _read_rows(execution, request, top_matches), best_score)


SHARD_READ_HANDLERS[b"SEARCH"] = _search_on_shard


def _find_best_score(index: Index, request: SearchRequest) -> Suspendable[float]:
    """Return the highest score of all matches, which SORTBY may leave out of the rows."""
    top_matches = yield from QueryExecution(index, request).top_matches_by_score(1)
    return max((score for _, score in top_matches), default=0.0)


def _row_count_per_shard(request: SearchRequest, knn_k: int) -> int:
    if knn_k != NO_KNN:
        return knn_k
    # All rows up to the end of the page may come from the same shard.
    return request.offset + request.limit_count if request.limit_count else 0


def _is_sorted_descending(request: SearchRequest, knn_k: int) -> bool:
    is_sorted_by_score = request.sort_by is None and knn_k == NO_KNN
    return request.is_descending or is_sorted_by_score


def _sort_keys(
    execution: QueryExecution, request: SearchRequest, doc_ids: list[int]
) -> Iterable[Any]:
    """Return each document's SORTBY field, or else its KNN distance, or else its score."""
    if request.sort_by:
        return map(_make_sort_key_reader(execution.search_context, request.sort_by), doc_ids)
    if (clause := execution.knn_clause) is not None:
        return map(_make_sort_key_reader(execution.search_context, clause.distance_alias), doc_ids)
    return execution.scores_of(doc_ids).values()


def _read_rows(
    execution: QueryExecution, request: SearchRequest, top_matches: list[tuple[int, Any]]
) -> list[list[Any]]:
    """Return the row of each document, given with its sort key."""
    scores = {}
    if request.returns_scores:
        scores = execution.scores_of([doc_id for doc_id, _ in top_matches])
    distances = execution.knn_distances()
    read_fields = _make_fields_reader(execution.search_context, request)
    # A standalone node doesn't need to read the rows before the offset.
    first_rank_to_read = 0 if is_clustered() else request.offset
    keys = execution.index.keys_by_doc_id
    rows: list[list[Any]] = []
    for rank, (doc_id, sort_key) in enumerate(top_matches):
        fields = read_fields(doc_id) if rank >= first_rank_to_read else None
        rows.append([keys[doc_id], distances.get(doc_id), fields, scores.get(doc_id), sort_key])
    return rows


def _make_sort_key_reader(search: SearchContext, name: bytes) -> Callable[[int], Any]:
    """Return a function that gives a document's sort key: a distance, number or string.

    Strings are lowercased unless the field has the UNF option.
    """
    if name in search.vector_distances_by_alias:
        return search.vector_distances_by_alias[name].get
    column = search.index.column_of(name)
    if isinstance(column, NumericColumn):
        values_by_doc = column.values_by_doc
        return lambda doc_id: next(iter(values_by_doc.get(doc_id, ())), None)
    read = search.index.make_field_reader(name)
    is_exact = column is not None and column.field.sorts_unnormalized

    def text(doc_id: int) -> bytes | None:
        value = read(search.load_document(doc_id))
        return (
            value if value is None or is_exact else encode_lossless(decode_lossless(value).lower())
        )

    return text


def _make_fields_reader(
    search: SearchContext, request: SearchRequest
) -> Callable[[int], list[bytes] | None]:
    """Return a function that reads a document's field names and values for the reply."""
    index = search.index
    distances = search.vector_distances_by_alias
    if not request.returns_content:
        return lambda doc_id: None
    returned = request.return_fields or []
    if request.return_fields is None and index.schema.document_type == b"JSON":
        first = request.sort_by
        names = [b"$"] if first is None or first in distances else [first, b"$"]
        returned = [(name, name) for name in names]
    readers = [
        (
            name,
            alias,
            index.make_field_reader(name, returns_all_matches=request.returns_all_json_matches),
        )
        for name, alias in returned
    ]

    def read(doc_id: int) -> list[bytes]:
        value = search.load_document(doc_id)
        spend = budget().spend
        fields: list[bytes] = []
        if request.return_fields is None:
            for name, found in distances.items():
                if doc_id in found:
                    fields += (name, format_number(found[doc_id]))
            if is_hash(value):
                fields += chain.from_iterable(value.items())
        spend(len(readers), sum(map(len, fields)))
        for name, alias, read_field in readers:
            if name in distances:
                if doc_id in distances[name]:
                    fields += (alias, format_number(distances[name][doc_id]))
            elif (text := read_field(value)) is not None:
                spend(0, len(alias) + len(text))
                fields += (alias, text)
        return fields

    return read


# --- the reply -----------------------------------------------------------------------------------


def merge_shard_rows(shards: Sequence[ShardMatches]) -> tuple[int, list[Any]]:
    """Merge the shards' results into a total and rows. For KNN, keep only the nearest K."""
    if len(shards) == 1:
        return shards[0].total_match_count, shards[0].rows
    # A key that is being migrated may be on two nodes.
    by_key = {row[ROW_KEY]: row for shard in shards for row in shard.rows}
    rows = [by_key[key] for key in sorted(by_key)]
    if (knn_k := shards[0].knn_k) != NO_KNN:
        rows = nsmallest(knn_k, rows, key=itemgetter(ROW_DISTANCE))
        return len(rows), rows
    unsent_count = sum(shard.total_match_count - len(shard.rows) for shard in shards)
    return unsent_count + len(rows), rows


def search_reply(request: SearchRequest, shard_results: Sequence[Any], warnings: list[str]) -> Any:
    """Build the FT.SEARCH reply from the shards' results."""
    shards = [ShardMatches(*answer) for answer in shard_results]
    total, rows = merge_shard_rows(shards)
    if len(shards) > 1:
        rows = sort_with_none_last(
            rows, itemgetter(ROW_SORT_KEY), _is_sorted_descending(request, shards[0].knn_k)
        )
    scores = chain((row[ROW_SCORE] or 0 for row in rows), (shard.best_score for shard in shards))
    score_divisor = request.scorer.normalization_divisor(scores)
    rows = rows[request.offset : request.offset + request.limit_count]
    if request.returns_scores:
        for row in rows:
            row[ROW_SCORE] /= score_divisor
    if resp_version() > 2:
        return resp3_results_reply(total, [_row_to_map(row, request) for row in rows], warnings)
    reply: list[Any] = [total]
    for row in rows:
        reply.append(row[ROW_KEY])
        if request.returns_scores:
            reply.append(row[ROW_SCORE])
        if request.returns_content:
            reply.append(row[ROW_FIELDS])
    return reply


def resp3_results_reply(total: int, results: list[Any], warnings: list[str]) -> dict[str, Any]:
    """Build a RESP3 reply."""
    return {
        "attributes": [],
        "format": "STRING",
        "results": results,
        "total_results": total,
        "warning": warnings,
    }


def _row_to_map(row: Sequence[Any], request: SearchRequest) -> dict[str, Any]:
    result: dict[str, Any] = {"id": row[ROW_KEY]}
    if request.returns_scores:
        result["score"] = row[ROW_SCORE]
    if request.returns_content:
        fields = iter(row[ROW_FIELDS])
        result["extra_attributes"] = dict(zip(fields, fields, strict=True))
    result["values"] = []
    return result


@command(
    "FT.SEARCH index query [NOCONTENT] [VERBATIM] [WITHSCORES] [SORTBY sortby] "
    "[LIMIT (offset:integer num:integer)] [DIALECT dialect:integer]",
    "readonly",
)
def ft_search(name: bytes, *args: bytes):  # type: ignore[no-untyped-def]
    """Find documents by text, tags, numbers, geographic positions and vectors."""
    request = parse_search_request(args)
    shard_results, warnings = yield from search_all_shards(b"SEARCH", name, *args)
    return search_reply(request, shard_results, warnings)
