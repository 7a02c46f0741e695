"""The inputs and outputs of the sentinel core.

The fields of `Outputs` must be executed in order. **Our epochs and votes must be persisted before
any other process can observe them.** If `config_lines_to_save` fails, commands marked with
`requires_saved_state` must not be sent, and are reported back with a reply of None.
"""

import enum
from collections.abc import Sequence
from typing import Final, TypeAlias

from attrs import frozen

from .state import Instance


class InstanceReplyError(Exception):
    """An error reply from an instance."""


Reply: TypeAlias = bytes | int | float | bool | list["Reply"] | InstanceReplyError | None


class CommandKind(enum.Enum):
    """The purpose of a command, which is passed back with its reply."""

    PING = "ping"
    INFO = "info"
    HELLO = "hello"
    IS_MASTER_DOWN = "is-master-down-by-addr"
    SUBSCRIBE = "subscribe"
    PROMOTE = "promote"
    OTHER = "other"


# ---- inputs --------------------------------------------------------------------------------------


@frozen
class ConnectionOpened:
    """A connection was established. `local_host` is the address of our end."""

    connection: int
    local_host: str


@frozen
class ConnectionClosed:
    """A connection was closed or could not be established."""

    connection: int


@frozen
class ReplyReceived:
    """The reply to a command. `reply` is None if the command was never sent."""

    connection: int
    command_kind: CommandKind
    instance: Instance
    reply: Reply


@frozen
class HelloReceived:
    """A hello message arrived, either via a subscription or as a direct PUBLISH."""

    text: str
    connection: int | None = None


@frozen
class ScriptStarted:
    """A script has started."""

    job_id: int
    process_id: int


@frozen
class ScriptEnded:
    """A script has exited. `signal` is 0 for a normal exit, and 99 if it failed to start."""

    job_id: int
    exit_status: int
    signal: int = 0


@frozen
class HostResolved:
    """A host name was resolved to an IP address."""

    host: str
    ip: str


Input: TypeAlias = (
    ConnectionOpened
    | ConnectionClosed
    | ReplyReceived
    | HelloReceived
    | ScriptStarted
    | ScriptEnded
    | HostResolved
)

# ---- outputs -------------------------------------------------------------------------------------


@frozen
class Connect:
    """Open a connection, and report `ConnectionOpened` or `ConnectionClosed`."""

    connection: int
    host: str
    port: int


@frozen
class SendCommand:
    """Send a command, and report `ReplyReceived`."""

    connection: int
    args: tuple[str, ...]
    command_kind: CommandKind
    instance: Instance
    #: Whether the command exposes state that must be persisted first.
    requires_saved_state: bool = False


@frozen
class RunScript:
    """Run a program, and report `ScriptStarted` and `ScriptEnded`."""

    job_id: int
    args: tuple[str, ...]


class LogLevel(enum.IntEnum):
    """The log level of an event. Events above DEBUG are also published."""

    DEBUG = 0
    VERBOSE = 1
    NOTICE = 2
    WARNING = 3


@frozen
class Event:
    """An event to log, and to publish on the channel `name`."""

    level: LogLevel
    name: str
    text: str


@frozen
class Outputs:
    """The effects of one step, which must be executed in field order."""

    #: The `sentinel ...` lines to write to the configuration file and fsync.
    config_lines_to_save: tuple[str, ...] | None = None
    connections_to_close: Sequence[int] = ()
    connections_to_open: Sequence[Connect] = ()
    commands_to_send: Sequence[SendCommand] = ()
    events: Sequence[Event] = ()
    scripts_to_run: Sequence[RunScript] = ()
    scripts_to_kill: Sequence[int] = ()
    #: Host names to resolve.
    hosts_to_resolve: Sequence[str] = ()
    #: Exit immediately (SENTINEL SIMULATE-FAILURE).
    must_crash: bool = False


#: The empty result, which most steps produce.
EMPTY_OUTPUTS: Final = Outputs()
