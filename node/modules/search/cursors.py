"""Aggregation cursors. Unread rows are held on the node that answered the query."""

from collections import deque
from typing import Any, Final

from attrs import define

from ....extension import (
    OK,
    Error,
    check_memory,
    command,
    config_get,
    now_ms,
    random_generator,
    resp_version,
    scratch,
    update_memory_usage,
)
from .fanout import check_permissions
from .schema import ArgReader
from .searching import resp3_results_reply

#: A row formatted for the reply.
FormattedRow = dict[bytes, Any]

_CURSORS_SCRATCH_KEY: Final = "ft.cursors"
_DEFAULT_PAGE_ROWS: Final = 1000
_IDLE_MAX_MS: Final = 300_000
#: Limits for all cursors of a database combined.
_CURSOR_COUNT_MAX: Final = 128
_TOTAL_CURSOR_BYTES_MAX: Final = 256 * 1024 * 1024


@define
class CursorOptions:
    """The options of WITHCURSOR."""

    page_size: int = _DEFAULT_PAGE_ROWS
    max_idle_ms: int = _IDLE_MAX_MS


def parse_cursor_options(args: ArgReader) -> CursorOptions:
    """Parse the options of WITHCURSOR. Raise Error if they are invalid."""
    options = CursorOptions()
    while True:
        if args.accept(b"COUNT"):
            options.page_size = args.take_integer("COUNT") or _DEFAULT_PAGE_ROWS
        elif args.accept(b"MAXIDLE"):
            options.max_idle_ms = min(args.take_integer("MAXIDLE") or _IDLE_MAX_MS, _IDLE_MAX_MS)
        else:
            return options


@define
class Cursor:
    """The rows that have not been read yet."""

    index_name: bytes
    index_key_prefixes: list[bytes]
    options: CursorOptions
    unread_rows: deque[FormattedRow]
    total_result_count: int
    size_bytes: int
    warnings: list[str]
    last_used_ms: int = 0


def rows_reply(total: int, rows: list[FormattedRow], warnings: list[str]) -> Any:
    """Format aggregation rows for the client's protocol version."""
    if resp_version() > 2:
        return resp3_results_reply(
            total, [{"extra_attributes": row, "values": []} for row in rows], warnings
        )
    return [len(rows), *([item for pair in row.items() for item in pair] for row in rows)]


class Cursors(dict[int, Cursor]):
    """The cursors of a database, by number."""

    def expire(self, now_ms: int) -> None:
        """Delete cursors that have been idle for too long."""
        for cursor_id, cursor in [*self.items()]:
            if now_ms - cursor.last_used_ms > cursor.options.max_idle_ms:
                del self[cursor_id]

    @property
    def used_bytes(self) -> int:
        return sum(each.size_bytes for each in self.values())


def active_cursors() -> Cursors:
    """Return the unexpired cursors of the client's database."""
    cursors: Cursors = scratch().setdefault(_CURSORS_SCRATCH_KEY, Cursors())
    cursors.expire(now_ms())
    return cursors


def cursor_stats(index_name: bytes) -> dict[str, int]:
    """Return cursor statistics for FT.INFO."""
    names = [each.index_name for each in active_cursors().values()]
    return {
        "cursors": names.count(index_name),
        "all_cursors": len(names),
        "cursors_max": _CURSOR_COUNT_MAX,
    }


def delete_cursors(database_scratch: dict[Any, Any], index_name: bytes | None = None) -> None:
    """Delete the cursors of an index, or all cursors if no index is given."""
    cursors: dict[int, Cursor] = database_scratch.get(_CURSORS_SCRATCH_KEY, {})
    for cursor_id, cursor in [*cursors.items()]:
        if index_name in (None, cursor.index_name):
            del cursors[cursor_id]


def reply_with_first_page(cursor: Cursor) -> list[Any]:
    """Return the first page, keeping the cursor if rows remain.

    Raise Error if that would exceed the limits for cursors.
    """
    cursors = active_cursors()
    if len(cursor.unread_rows) > cursor.options.page_size:
        if len(cursors) >= _CURSOR_COUNT_MAX:
            raise Error(f"Too many cursors allocated: there can be {_CURSOR_COUNT_MAX}", code="")
        # A read-only client must not be able to cause all keys to be evicted.
        limit_bytes = min(
            _TOTAL_CURSOR_BYTES_MAX, config_get("maxmemory") // 2 or _TOTAL_CURSOR_BYTES_MAX
        )
        if cursors.used_bytes + cursor.size_bytes > limit_bytes:
            raise Error(f"the rows of all cursors would take more than {limit_bytes} bytes")
        check_memory(cursor.size_bytes)
    # 52 random bits are unguessable, but still fit in a JavaScript number.
    return _next_page(random_generator().getrandbits(52) + 1, cursor, cursor.options.page_size)


def _next_page(cursor_id: int, cursor: Cursor, count: int) -> list[Any]:
    rows = [cursor.unread_rows.popleft() for _ in range(min(count, len(cursor.unread_rows)))]
    cursor.last_used_ms = now_ms()
    cursors = active_cursors()
    cursors[cursor_id] = cursor
    if not cursor.unread_rows:
        del cursors[cursor_id]
    update_memory_usage()
    return [
        rows_reply(cursor.total_result_count, rows, cursor.warnings),
        cursor_id if cursor.unread_rows else 0,
    ]


@command(
    "FT.CURSOR action:oneof(READ|DEL) index cursor_id:integer [COUNT count:integer]", "readonly"
)
def ft_cursor(*arguments: bytes) -> Any:
    """Read the next rows from an aggregation cursor, or delete the cursor."""
    args = ArgReader(arguments)
    action = args.take("").upper()
    _ = args.take("")
    cursor_id = args.take_integer("FT.CURSOR")
    if action not in (b"READ", b"DEL"):
        raise Error("Unknown subcommand", code="")
    cursor = active_cursors().get(cursor_id)
    if cursor is None:
        is_read = action == b"READ"
        raise Error(
            f"Cursor not found, id: {cursor_id}" if is_read else "Cursor does not exist", code=""
        )
    check_permissions(cursor.index_key_prefixes)
    count = args.take_integer("COUNT") if args.accept(b"COUNT") else 0
    if args:
        raise Error("syntax error")
    if action == b"DEL":
        del active_cursors()[cursor_id]
        update_memory_usage()
        return OK
    return _next_page(cursor_id, cursor, count or cursor.options.page_size)
