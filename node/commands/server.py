"""SHUTDOWN, MODULE and LOLWUT. Loading native modules isn't supported."""

from typing import Final

from ..dispatch.registry import command_group, since
from ..dispatch.session import Session
from ..errors import NOT_AN_INTEGER, SYNTAX_ERROR, CommandError
from ..extensions.declaring import encode_module_list
from ..replication.shutdown import Shutdown, ShutdownOptions
from ..resp.encoder import NO_REPLY, OK
from ..scripting.scripts import ScriptCache
from ..values.numbers import parse_integer
from ..version import CLUSTRIO_VERSION, REDIS_VERSION
from .container_commands import declare_container_command

command = command_group("server")

_SHUTDOWN_CANNOT_BLOCK: Final = CommandError(
    b"ERR SHUTDOWN without NOW or ABORT isn't allowed for DENY BLOCKING client"
)
_SHUTDOWN_OPTIONS: Final = frozenset(
    {b"NOSAVE", b"SAVE", b"NOW", b"FORCE", b"SAFE", b"FAILOVER", b"ABORT"}
)


@command(
    "SHUTDOWN [NOSAVE|SAVE] [NOW] [FORCE] [SAFE] [FAILOVER] [ABORT]",
    "admin noscript loading stale no_multi allow_busy",
)
@since("1.0.0")
def shutdown(
    session: Session, args: list[bytes], scripts: ScriptCache, shutdown: Shutdown
) -> bytes:
    """Shuts down the server; replies only on failure."""
    flags = {arg.upper() for arg in args[1:]}
    if not flags <= _SHUTDOWN_OPTIONS or {b"SAVE", b"NOSAVE"} <= flags:
        raise SYNTAX_ERROR
    if b"ABORT" in flags:
        if len(args) > 2:
            raise SYNTAX_ERROR
        if not shutdown.abort():
            raise CommandError(b"ERR No shutdown in progress.")
        return OK
    hands_over = b"FAILOVER" in flags
    if hands_over and shutdown.cluster_hooks is None:
        raise CommandError(b"ERR SHUTDOWN FAILOVER is only supported in cluster mode.")
    is_now = b"NOW" in flags
    if not is_now and not session.may_block:
        raise _SHUTDOWN_CANNOT_BLOCK
    running = scripts.running_script
    if running.session is not None and b"NOSAVE" not in flags:
        raise running.busy_error
    session.context.log.warning("User requested shutdown...")
    save = None if not flags & {b"SAVE", b"NOSAVE"} else b"SAVE" in flags
    options = ShutdownOptions(save, b"FORCE" in flags, is_now, b"SAFE" in flags, hands_over)
    if not shutdown.begin(options):
        return shutdown.block_client(session)
    # Later commands in the same pipeline must not run.
    session.close(after_reply=True)
    running.abort_for_shutdown()
    return NO_REPLY


# --- modules -------------------------------------------------------------------------------------

declare_container_command(
    "MODULE", "Shows the modules of Redis that are built in.", "4.0.0", "5.0.0", group="server"
)


@command("MODULE LIST", "admin noscript")
@since("4.0.0", "O(N) in the number of modules", tips="nondeterministic_output_order")
def module_list(session: Session, args: list[bytes]) -> bytes:
    """Lists the modules of Redis that are replaced by built-in commands."""
    return encode_module_list(session.encoder)


# --- LOLWUT ---------------------------------------------------------------------------------------

_LOLWUT_COLUMNS_DEFAULT: Final = 48
_LOLWUT_ROWS_DEFAULT: Final = 9
_LOLWUT_SIZE_MAX: Final = 1000
_LOLWUT_LINK_CHARS: Final = ("\\", "/", " ")


@command("LOLWUT [VERSION version:integer] [columns:integer] [rows:integer]", "readonly fast")
@since("5.0.0", "O(N) in the size of the drawing")
def lolwut(session: Session, args: list[bytes]) -> bytes:
    """Draws a random network of nodes, and shows the version."""
    rest = args[1:]
    if len(rest) >= 2 and rest[0].upper() == b"VERSION":
        if parse_integer(rest[1]) is None:
            raise NOT_AN_INTEGER
        rest = rest[2:]
    columns = (
        _parse_lolwut_dimension(rest[0], _LOLWUT_COLUMNS_DEFAULT)
        if rest
        else _LOLWUT_COLUMNS_DEFAULT
    )
    rows = (
        _parse_lolwut_dimension(rest[1], _LOLWUT_ROWS_DEFAULT)
        if len(rest) > 1
        else _LOLWUT_ROWS_DEFAULT
    )
    drawing = _draw_lolwut_network(session, columns, rows)
    closing = f"\nRedis ver. {REDIS_VERSION}, by Clustrio {CLUSTRIO_VERSION}\n"
    return session.encoder.verbatim((drawing + closing).encode())


def _parse_lolwut_dimension(arg: bytes, default: int) -> int:
    """Parse a dimension and clamp it to the allowed range."""
    number = parse_integer(arg)
    return default if number is None else min(max(1, number), _LOLWUT_SIZE_MAX)


def _draw_lolwut_network(session: Session, columns: int, rows: int) -> str:
    """Draw rows of nodes with links between them, some of which are missing."""
    rng = session.context.rng
    lines: list[str] = []
    for row in range(rows):
        nodes = "---".join("o" if rng.randrange(5) else "*" for _ in range(-(-columns // 4)))
        lines.append(("  " if row % 2 else "") + nodes[:columns])
        if row < rows - 1:
            links = "".join(f" {_LOLWUT_LINK_CHARS[rng.randrange(3)]}" for _ in range(columns // 2))
            lines.append(links.rstrip())
    return "\n".join(lines) + "\n"
