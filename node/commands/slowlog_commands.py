"""SLOWLOG: slow commands. COMMANDLOG: slow commands, large requests and large replies."""

from typing import Final

from ..dispatch.registry import command, since
from ..dispatch.request_stats import CommandLog
from ..dispatch.session import Session
from ..errors import CommandError, subcommand_syntax_error
from ..resp.encoder import OK, integer
from ..values.numbers import parse_integer
from .container_commands import declare_container_command

_SUBCOMMAND_FLAGS = "admin loading stale"
_ENTRY_COUNT_DEFAULT: Final = 10

_BAD_LOG_TYPE_ERROR: Final = CommandError(
    b"ERR type should be one of the following: slow, large-request, large-reply"
)

declare_container_command(
    "SLOWLOG", "Manages the log of slow commands.", "2.2.12", "6.2.0", group="server"
)


@command("SLOWLOG GET [count]", _SUBCOMMAND_FLAGS)
@since(
    "2.2.12",
    "O(N) in the number of entries returned",
    tips="request_policy:all_nodes nondeterministic_output",
)
def slowlog_get(session: Session, args: list[bytes]) -> bytes:
    """Returns the latest entries: ID, time, microseconds, request, client and its name."""
    if len(args) > 3:
        raise subcommand_syntax_error("SLOWLOG", args[1])
    count = _parse_count(args[2]) if len(args) == 3 else _ENTRY_COUNT_DEFAULT
    return _encode_entries(session, session.context.request_stats.slow_log, count)


def _parse_count(arg: bytes) -> int:
    number = parse_integer(arg)
    if number is None or number < -1:
        raise CommandError(b"ERR count should be greater than or equal to -1")
    return number


def _encode_entries(session: Session, log: CommandLog, count: int) -> bytes:
    return session.encoder.encode(
        [
            (e.id, e.unix_time_s, e.duration_or_size, e.args, e.address, e.client_name)
            for e in log.newest(count)
        ]
    )


@command("SLOWLOG LEN", _SUBCOMMAND_FLAGS)
@since("2.2.12", tips="request_policy:all_nodes response_policy:agg_sum nondeterministic_output")
def slowlog_len(session: Session, args: list[bytes]) -> bytes:
    """Returns the number of entries."""
    return integer(len(session.context.request_stats.slow_log))


@command("SLOWLOG RESET", _SUBCOMMAND_FLAGS)
@since(
    "2.2.12",
    "O(N) in the number of entries",
    tips="request_policy:all_nodes response_policy:all_succeeded",
)
def slowlog_reset(session: Session, args: list[bytes]) -> bytes:
    """Deletes all entries."""
    session.context.request_stats.slow_log.clear()
    return OK


# --- COMMANDLOG ----------------------------------------------------------------------------------

declare_container_command(
    "COMMANDLOG",
    "Manages the logs of slow commands, large requests and large replies.",
    "8.1.0",
    "8.1.0",
    group="server",
)


def _command_log_for_type(session: Session, arg: bytes) -> CommandLog:
    logs = session.context.request_stats
    match arg.lower():
        case b"slow":
            return logs.slow_log
        case b"large-request":
            return logs.large_request_log
        case b"large-reply":
            return logs.large_reply_log
    raise _BAD_LOG_TYPE_ERROR


@command("COMMANDLOG GET count type:oneof(SLOW|LARGE-REQUEST|LARGE-REPLY)", _SUBCOMMAND_FLAGS)
@since(
    "8.1.0",
    "O(N) in the number of entries returned",
    tips="request_policy:all_nodes nondeterministic_output",
)
def commandlog_get(session: Session, args: list[bytes]) -> bytes:
    """Returns the latest entries of a log, like SLOWLOG GET."""
    count = _parse_count(args[2])
    return _encode_entries(session, _command_log_for_type(session, args[3]), count)


@command("COMMANDLOG LEN type:oneof(SLOW|LARGE-REQUEST|LARGE-REPLY)", _SUBCOMMAND_FLAGS)
@since("8.1.0", tips="request_policy:all_nodes response_policy:agg_sum nondeterministic_output")
def commandlog_len(session: Session, args: list[bytes]) -> bytes:
    """Returns the number of entries in a log."""
    return integer(len(_command_log_for_type(session, args[2])))


@command("COMMANDLOG RESET type:oneof(SLOW|LARGE-REQUEST|LARGE-REPLY)", _SUBCOMMAND_FLAGS)
@since(
    "8.1.0",
    "O(N) in the number of entries",
    tips="request_policy:all_nodes response_policy:all_succeeded",
)
def commandlog_reset(session: Session, args: list[bytes]) -> bytes:
    """Deletes all entries of a log."""
    _command_log_for_type(session, args[2]).clear()
    return OK
