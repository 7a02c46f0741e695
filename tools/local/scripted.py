"""Scripted replies: the rules behind `inject_error()` and `lose_reply()`.

Each node has a `RuleSet` with its own copy of a rule. A Clustrio node applies it itself (see
`interception.py`), and the relay applies it for other servers (see `relayed_replies.py`).

The copies record what happened as empty files in a shared directory. That way, `times=1` means once
in the whole cluster even if the nodes are processes, and the record is still available after a node
has been paused or killed.
"""

import contextlib
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from attrs import Factory, define

from ...node.errors import CommandError
from ...slots.hashing import SLOT_COUNT, key_slot
from ..discovery.directories import ClusterDirectory
from .errors import LocalServerError

if TYPE_CHECKING:
    from ...node.dispatch.registry import Command

REDIRECTS: Final = ("ASK", "MOVED")
_ERROR_MESSAGES: Final = {
    "TRYAGAIN": "TRYAGAIN Multiple keys request during rehashing of slot",
    "CLUSTERDOWN": "CLUSTERDOWN The cluster is down",
    "LOADING": "LOADING Clustrio is loading the dataset in memory",
    "MASTERDOWN": "MASTERDOWN Link with MASTER is down and replica-serve-stale-data is no.",
    "OOM": "OOM command not allowed when used memory > 'maxmemory'.",
    "READONLY": "READONLY You can't write against a read only replica.",
}
#: Keeps the names of the files short enough for Windows.
_ARRIVAL_BYTES_MAX: Final = 50


def scripted_error_message(kind: str, slot: int | None, address: str) -> str:
    """Return the error message for `kind`, which is an error code or a complete message."""
    if kind in REDIRECTS:
        return f"{kind} {slot or 0} {address}"
    if kind in _ERROR_MESSAGES:
        return _ERROR_MESSAGES[kind]
    if "\r" in kind or "\n" in kind:
        raise LocalServerError(f"the reply {kind!r} must be a single line: remove the line breaks")
    if kind.isupper() and " " not in kind:
        # Imported lazily, to avoid loading argparse when a server starts.
        from ..common.argument_parsing import did_you_mean

        # A single uppercase word is probably a misspelled error code, not a message.
        names = [*REDIRECTS, *_ERROR_MESSAGES]
        hint = did_you_mean(kind, names)
        raise LocalServerError(
            f"unknown reply {kind!r}.{hint} Use one of {', '.join(names)}, or a full error "
            "text such as 'ERR no'"
        )
    return kind


@define(eq=False)
class ScriptedReply:
    """A rule that replaces replies. It is sent to the process of a node as JSON."""

    #: The error to send instead of running the command, or None to run it and lose its reply.
    error_text: str | None
    #: The command name in lowercase, or None to match any command.
    command: str | None
    #: The key, decoded as Latin-1, or None to match any key.
    key: str | None
    #: The slot, or None to match any slot.
    slot: int | None
    #: The number of uses that this copy hasn't tried to claim yet.
    remaining_count: int
    #: The directory that all copies share, which also identifies the rule.
    directory: str
    recorded_commands: list[str] = Factory(list)

    @property
    def selecting_error_code(self) -> str | None:
        """The code of the error, unless the rule names a command.

        A server only rejects some commands with OOM or READONLY. If a GET could use up such a rule,
        code that tolerates failed reads would pass its test without ever seeing a failed write.
        """
        if self.error_text is None or self.command is not None:
            return None
        return self.error_text.partition(" ")[0]

    def matches(self, command: str, keys: Sequence[bytes]) -> bool:
        """Return whether this rule applies to a request."""
        if self.command not in (None, command, command.partition("|")[0]):
            return False
        if self.key is not None:
            return self.key.encode("latin-1") in keys
        if self.slot is not None:
            return self.slot in map(key_slot, keys)
        # Commands without keys must be named, or a client's handshake would use up the rule.
        return bool(keys) or self.command is not None

    def claim(self) -> bool:
        """Use the rule once. Return False if other nodes have used it up."""
        while self.remaining_count:
            self.remaining_count -= 1
            if self._create_file(f"{self.remaining_count}.fired"):
                return True
        return False

    def record_arrival(self, command: str, keys: Sequence[bytes]) -> None:
        """Record the first request for each command, for the message of `check_fired`."""
        if command not in self.recorded_commands:
            self.recorded_commands.append(command)
            text = b" ".join([display_name(command).encode(), *keys[:1]])
            self._create_file(f"{text[:_ARRIVAL_BYTES_MAX].hex()}.arrived")

    def _create_file(self, name: str) -> bool:
        """Return whether a file was created, rather than existing or having lost its directory."""
        try:
            Path(self.directory, name).touch(exist_ok=False)
        except FileExistsError, FileNotFoundError:
            return False
        return True

    def check_fired(self) -> None:
        """Raise LocalServerError if the rule was never used, unless its server has been closed."""
        directory = Path(self.directory)
        if not directory.exists() or any(directory.glob("*.fired")):
            return
        arrived = sorted(printable(bytes.fromhex(each.stem)) for each in directory.iterdir())
        wanted = display_name(self.command) if self.command else "command"
        if self.selecting_error_code in ("OOM", "READONLY"):
            wanted = f"write that can fail with {self.selecting_error_code}"
        if self.key is not None:
            wanted += f" for the key '{printable(self.key.encode('latin-1'))}'"
        elif self.slot is not None:
            wanted += f" for slot {self.slot}"
        elif wanted == "command":
            wanted += " with a key"
        method, verb = (
            ("lose_reply", "succeeded") if self.error_text is None else ("inject_error", "arrived")
        )
        raise LocalServerError(
            f"{method}() never fired, so nothing was tested: no {wanted} {verb}. "
            + (
                f"These commands arrived: {', '.join(arrived)}"
                if arrived
                else "No commands arrived at all: check which server the client connects to"
            )
        )


def resolve_command(command: Command, args: list[bytes]) -> Command | None:
    """Return the command or subcommand of a request, or None if it has the wrong arity."""
    if len(args) > 1 and command.subcommands:
        command = command.subcommands.get(args[1].upper(), command)
    return command if command.spec.accepts_arg_count(len(args)) else None


class Call(NamedTuple):
    """A command with its arguments."""

    name: str
    args: list[bytes]
    keys: list[bytes]
    #: Whether a replica may reject the command.
    may_write: bool = False
    #: Whether a server that has reached `maxmemory` may reject it. Deletions always work.
    may_need_memory: bool = False

    @classmethod
    def from_request(cls, command: Command, args: list[bytes]) -> Call:
        """Copy a request's arguments, and find its keys."""
        # Imported lazily, because a test of another server doesn't need the commands.
        from ...node.dispatch.registry import Flag, Trait

        keys = command.key_finder(args) if command.key_finder else ()
        # Only running a script would show what it does, unless it is called with EVAL_RO.
        is_script = Trait.RUNS_NESTED_COMMANDS in command.traits
        is_writable_script = is_script and Flag.MAY_REPLICATE in command.flags
        return cls(
            command.full_name,
            list(args),
            list(keys),
            may_write=is_writable_script or command.is_write,
            may_need_memory=is_writable_script or Flag.DENYOOM in command.flags,
        )


class MatchableRequest:
    """The parts of a client's request that rules match."""

    def __init__(self, name: str, calls: list[Call]) -> None:
        self.name = name
        #: The commands that the request runs: the request itself, or the transaction of an EXEC.
        self.calls = calls
        self.keys = [key for call in calls for key in call.keys]

    def matches(self, rule: ScriptedReply) -> bool:
        """Return whether a rule applies to the request, or to a command in its transaction."""
        if rule.selecting_error_code == "OOM" and not any(c.may_need_memory for c in self.calls):
            return False
        if rule.selecting_error_code == "READONLY" and not any(c.may_write for c in self.calls):
            return False
        return rule.matches(self.name, self.keys) or any(
            rule.matches(call.name, call.keys) for call in self.calls
        )


class RuleSet:
    """The rules of one node. If several rules match a request, the oldest wins."""

    def __init__(self) -> None:
        self._rules: list[ScriptedReply] = []

    def __bool__(self) -> bool:
        return bool(self._rules)

    def add(self, rule: ScriptedReply) -> None:
        """Add a rule."""
        self._rules = [*self._rules, rule]

    def discard(self, rule: ScriptedReply) -> None:
        """Remove a rule, unless it has already been used up."""
        self._rules = [each for each in self._rules if each.directory != rule.directory]

    def clear(self) -> None:
        """Remove all rules."""
        self._rules = []

    def claim_error(self, request: MatchableRequest) -> CommandError | None:
        """Record that a request has arrived, and return the error to reject it with, if any."""
        for rule in self._rules:
            rule.record_arrival(request.name, request.keys)
        for rule in self._rules:
            if rule.error_text is not None and self._fires(rule, request):
                return CommandError(rule.error_text.encode())
        return None

    def may_lose_reply(self, request: MatchableRequest) -> bool:
        """Return whether `claim_lost_reply` could succeed for a request."""
        return any(rule.error_text is None and request.matches(rule) for rule in self._rules)

    def claim_lost_reply(self, request: MatchableRequest, reply: bytes) -> bool:
        """Return whether to close the connection instead of sending a reply."""
        # After an error such as MOVED or NOSCRIPT, it is the next attempt that runs the command.
        return not reply.startswith(b"-") and any(
            rule.error_text is None and self._fires(rule, request) for rule in self._rules
        )

    def _fires(self, rule: ScriptedReply, request: MatchableRequest) -> bool:
        has_fired = request.matches(rule) and rule.claim()
        if not rule.remaining_count:
            self.discard(rule)
        return has_fired


class RuleFactory:
    """Creates the rules of a server or a cluster. Their files last until `exit_stack` closes."""

    def __init__(
        self, exit_stack: contextlib.ExitStack, command_names: Callable[[], list[str]]
    ) -> None:
        self._exit_stack = exit_stack
        self._command_names = command_names
        self._directory: Path | None = None

    def create(
        self,
        error_text: str | None,
        command: str | None,
        key: str | bytes | None,
        times: int,
        slot: int | None = None,
    ) -> ScriptedReply:
        """Return a rule, or raise LocalServerError if it could never fire."""
        # With infinity or NaN, `claim()` would loop forever.
        if not isinstance(times, int) or times < 1:
            raise LocalServerError(f"times must be an integer of at least 1, not {times!r}")
        if slot is not None and not (isinstance(slot, int) and 0 <= slot < SLOT_COUNT):
            raise LocalServerError(
                f"slot must be an integer from 0 to {SLOT_COUNT - 1}, not {slot!r}"
            )
        if command is not None:
            command = command.lower().replace(" ", "|")
            if command not in (known := self._command_names()):
                from ..common.argument_parsing import did_you_mean

                raise LocalServerError(
                    f"unknown command {command!r}.{did_you_mean(command, known)}"
                )
        if key is not None:
            key = (key.encode() if isinstance(key, str) else key).decode("latin-1")
        if self._directory is None or not self._directory.exists():
            temporary = self._exit_stack.enter_context(contextlib.closing(ClusterDirectory(None)))
            self._directory = temporary.path
        directory = tempfile.mkdtemp(dir=self._directory)
        return ScriptedReply(error_text, command, key, slot, times, directory)


def display_name(command: str) -> str:
    """Return a name such as `config|get` as users write it."""
    return command.upper().replace("|", " ")


def printable(data: bytes) -> str:
    """Decode bytes for a message, and escape control characters."""
    return repr(data)[2:-1]
