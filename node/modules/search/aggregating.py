"""FT.AGGREGATE. The shards find the rows, and the client's node runs the pipeline."""

from collections import deque
from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import Any, Final

from ....extension import budget, command
from .catalog import find_index
from .columns import NumericColumn
from .cursors import Cursor, FormattedRow, reply_with_first_page, rows_reply
from .execution import QueryExecution
from .fanout import SHARD_READ_HANDLERS, search_all_shards
from .functions import RowValue, as_text
from .index import Index, is_hash
from .pacing import (
    RESULT_ENTRY_OVERHEAD_BYTES,
    Suspendable,
    charge_for_result_entries,
    map_in_batches,
)
from .pipeline import Pipeline, Row, estimate_values_bytes
from .query_nodes import SearchContext
from .requests import SearchRequest
from .schema import ArgReader
from .searching import ROW_FIELDS, ShardMatches, knn_k_of, merge_shard_rows

KEY_FIELD_NAME: Final = b"__key"
SCORE_FIELD_NAME: Final = b"__score"


def parse_aggregate_request(arguments: Sequence[bytes]) -> Pipeline:
    """Parse an FT.AGGREGATE request. Raise Error if it is invalid."""
    args = ArgReader(arguments)
    plan = Pipeline(SearchRequest(args.take("FT.AGGREGATE")))
    while args:
        plan.parse_next_option(args)
    return plan


def _aggregate_on_shard(index: Index, args: Sequence[bytes]) -> Suspendable[list[Any]]:
    """Return all matching rows on this shard, as the fields of `ShardMatches`."""
    plan = parse_aggregate_request(args)
    finder = QueryExecution(index, plan.request)
    search = finder.search_context
    rows: dict[int, list[Any]] = {}

    def describe(doc_ids: list[int]) -> None:
        read = make_row_reader(search, plan)
        distances = finder.knn_distances()
        for doc_id in doc_ids:
            rows[doc_id] = [index.keys_by_doc_id[doc_id], distances.get(doc_id), read(doc_id)]
        if plan.request.returns_scores:
            for doc_id, score in finder.scores_of(doc_ids).items():
                rows[doc_id][ROW_FIELDS][SCORE_FIELD_NAME] = score

    found = yield from finder.find_matching_doc_ids(describe)
    for doc_id in rows.keys() - found if len(rows) > len(found) else ():
        del rows[doc_id]
    return [len(rows), knn_k_of(finder), [*rows.values()]]


SHARD_READ_HANDLERS[b"AGGREGATE"] = _aggregate_on_shard


def make_row_reader(search: SearchContext, plan: Pipeline) -> Callable[[int], Row]:
    """Return a function that reads a document's distances and the fields the plan needs."""
    loads_all = plan.loads_all_fields
    returns_all_matches = plan.request.returns_all_json_matches
    paths = {name: name for name in search.vector_distances_by_alias} | plan.load_paths_by_field
    if loads_all and search.index.schema.document_type == b"JSON":
        paths = {b"$": b"$"} | paths
    readers = [
        (name, _make_field_reader(search, path, returns_all_matches))
        for name, path in paths.items()
    ]

    def read_row(doc_id: int) -> Row:
        document = search.load_document(doc_id) if loads_all or plan.load_paths_by_field else None
        row: Row = {**document} if loads_all and is_hash(document) else {}
        charge_for_result_entries(1, estimate_values_bytes(row.values()))
        budget().spend(len(readers))
        for name, read in readers:
            value = read(doc_id, document)
            if value is not None:
                charge_for_result_entries(0, estimate_values_bytes((value,)))
                row[name] = value
        return row

    return read_row


def _make_field_reader(
    search: SearchContext, name: bytes, returns_all_matches: bool
) -> Callable[[int, Any], RowValue]:
    """Return a function that reads a field, as a number if numeric and otherwise a string."""
    if name in search.vector_distances_by_alias:
        distances = search.vector_distances_by_alias[name]
        return lambda doc_id, document: distances.get(doc_id)
    index = search.index
    if name == KEY_FIELD_NAME:
        return lambda doc_id, document: index.keys_by_doc_id[doc_id]
    column = index.column_of(name)
    if isinstance(column, NumericColumn):
        values_by_doc = column.values_by_doc
        return lambda doc_id, document: next(iter(values_by_doc.get(doc_id, ())), None)
    read = index.make_field_reader(name, returns_all_matches=returns_all_matches)
    return lambda doc_id, document: read(document)


# --- the reply -----------------------------------------------------------------------------------


def format_row(row: Row) -> FormattedRow:
    """Format a row for the reply by converting numbers to strings."""
    return {name: as_text(value) if type(value) is float else value for name, value in row.items()}


def _estimate_row_bytes(row: FormattedRow) -> int:
    return RESULT_ENTRY_OVERHEAD_BYTES + sum(map(len, row)) + estimate_values_bytes(row.values())


def run_pipeline_and_reply(
    name: bytes, plan: Pipeline, shard_results: Sequence[Any], warnings: list[str]
) -> Suspendable[Any]:
    """Run the pipeline on the shards' rows and build the reply."""
    _, found = merge_shard_rows([ShardMatches(*answer) for answer in shard_results])
    rows = [row[ROW_FIELDS] for row in found]
    scorer = plan.request.scorer
    if scorer.is_normalized and plan.request.returns_scores:
        score_divisor = scorer.normalization_divisor(
            (yield from map_in_batches(rows, itemgetter(SCORE_FIELD_NAME)))
        )
        rows = yield from map_in_batches(
            rows, lambda row: row | {SCORE_FIELD_NAME: row[SCORE_FIELD_NAME] / score_divisor}
        )
    total, rows = yield from plan.run(rows)
    rows = yield from map_in_batches(rows, format_row)
    if plan.cursor_options is None:
        return rows_reply(total, rows, warnings)
    size_bytes = sum((yield from map_in_batches(rows, _estimate_row_bytes)))
    # If this replica doesn't have the index yet, require access to all keys to read the cursor.
    index = find_index(name)
    name, prefixes = (name, [b""]) if index is None else (index.name, [*index.schema.prefixes])
    return reply_with_first_page(
        Cursor(name, prefixes, plan.cursor_options, deque(rows), total, size_bytes, warnings)
    )


@command(
    "FT.AGGREGATE index query [LOAD count:integer field...] [GROUPBY count:integer property...] "
    "[SORTBY count:integer property...] [LIMIT (offset:integer num:integer)] [WITHCURSOR]",
    "readonly",
)
def ft_aggregate(name: bytes, *args: bytes):  # type: ignore[no-untyped-def]
    """Group, sort and transform the fields of matching documents."""
    plan = parse_aggregate_request(args)
    shard_results, warnings = yield from search_all_shards(b"AGGREGATE", name, *args)
    return (yield from run_pipeline_and_reply(name, plan, shard_results, warnings))
