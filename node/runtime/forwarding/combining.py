"""Multi-key commands whose keys are spread over several nodes.

The values are copied into a `ScratchServer`, which runs the command. If the command stores its
result, the result is sent to the node that owns the destination key. Pop commands query one node at
a time.

Like split requests, these operations aren't atomic. Commands that could lose data are therefore not
supported: a key or element is never removed on one node and added on another.
"""

from collections.abc import Callable, Sequence
from typing import Final

from ....slots.hashing import key_slot
from ....slots.randomness import RandomGenerator
from ...cluster_client.channel import encode
from ...config import Config
from ...data.clock import Clock
from ...dispatch.context import Log
from ...dispatch.registry import Command
from ...machine import Machine
from ...resp.encoder import Resp2, integer
from ...values.timeouts import parse_seconds_timeout_as_ms
from .splitting import NULL_REPLY_PREFIXES, Args, RequestPart, RequestPlan, merger_with_error_check

_MULTI_KEY_READ_COMMANDS: Final = frozenset(
    {
        "lcs", "pfcount",
        "sdiff", "sdiffcard", "sinter", "sintercard", "sunion", "sunioncard",
        "zdiff", "zinter", "zintercard", "zunion",
    }
)  # fmt: skip
#: Commands that store their result, mapped to the index of the destination among their keys.
_DESTINATION_INDEX_BY_COMMAND: Final = {
    **dict.fromkeys(("bitop", "geosearchstore", "sdiffstore", "sinterstore", "sunionstore"), 0),
    **dict.fromkeys(("zdiffstore", "zinterstore", "zrangestore", "zunionstore"), 0),
    **dict.fromkeys(("georadius", "georadiusbymember"), -1),
}
#: Commands that pop elements, mapped to the positions of their timeout and numkeys arguments.
_POP_COMMAND_ARG_POSITIONS: Final[dict[str, tuple[int | None, int | None]]] = {
    "lmpop": (None, 1),
    "zmpop": (None, 1),
    "blmpop": (1, 2),
    "bzmpop": (1, 2),
    "blpop": (-1, None),
    "brpop": (-1, None),
    "bzpopmin": (-1, None),
    "bzpopmax": (-1, None),
}
#: The timeout sent to the node that has elements. It is short because another client may pop them
#: first.
_SHORT_BLOCKING_POP_TIMEOUT: Final = b"0.001"
#: The bounds of the polling interval while all keys are empty.
_POLL_INTERVAL_MIN_MS: Final = 10
_POLL_INTERVAL_MAX_MS: Final = 100


class ScratchServer:
    """A server without clients, which runs single commands on copies of values."""

    def __init__(
        self, log: Log, rng: RandomGenerator, timer: Callable[[], int], clock: Clock
    ) -> None:
        self.clock = clock
        config = Config()
        config.load('save ""\n')
        self._machine = Machine(config, log, rng, timer, clock)
        self._session = self._machine.connect_client("", "")

    def run(self, *commands: Args) -> list[bytes]:
        """Run commands in order, and return their replies."""
        return [self._machine.process_input(self._session, encode(each)) for each in commands]

    def clear(self, protocol: int) -> None:
        """Delete all values, and switch to the given protocol version."""
        self.run([b"FLUSHALL", b"SYNC"])
        self._machine.chores.run_until(lambda: False)
        self._session.use_protocol(protocol)


def plan_cross_node_command(
    command: Command, args: Args, scratch_server: Callable[[], ScratchServer], encoder: Resp2
) -> RequestPlan | None:
    """Return the first step of the request, or None if its keys must be on one node."""
    name = command.full_name
    if name == "copy":
        return _plan_copy(args)
    if name in _POP_COMMAND_ARG_POSITIONS:
        return _CrossNodePop(command, args, scratch_server().clock, encoder).plan_existence_check()
    if name in _MULTI_KEY_READ_COMMANDS or name in _DESTINATION_INDEX_BY_COMMAND:
        return _plan_on_scratch_server(command, args, scratch_server(), encoder.protocol)
    return None


def _single_key_read_part(name: bytes, key: bytes) -> RequestPart:
    return RequestPart(key_slot(key), [(name, key)], is_read_only=True)


def _bulk_string_content(reply: bytes) -> bytes:
    """Return the content of a bulk string reply."""
    return reply.partition(b"\r\n")[2][:-2]


def _plan_on_scratch_server(
    command: Command, args: Args, scratch_server: ScratchServer, protocol: int
) -> RequestPlan:
    assert command.key_finder is not None
    keys = [*command.key_finder(args)]
    position = _DESTINATION_INDEX_BY_COMMAND.get(command.full_name)
    target = None if position is None else keys.pop(position)
    keys = list(dict.fromkeys(keys))

    def work(payloads: list[bytes]) -> bytes | RequestPlan:
        copies = [
            (b"RESTORE", key, b"0", _bulk_string_content(payload))
            for key, payload in zip(keys, payloads, strict=True)
            if not payload.startswith(NULL_REPLY_PREFIXES)
        ]
        scratch_server.clear(protocol)
        *restored, reply = scratch_server.run(*copies, args)
        failure = next((each for each in (*restored, reply) if each.startswith(b"-")), None)
        if failure is not None or target is None:
            return failure or reply
        (result,) = scratch_server.run((b"DUMP", target))
        storing = (b"RESTORE", target, b"0", _bulk_string_content(result), b"REPLACE")
        request = (b"DEL", target) if result.startswith(NULL_REPLY_PREFIXES) else storing
        return RequestPlan(
            [RequestPart(key_slot(target), [request])], merger_with_error_check(lambda _: reply)
        )

    return RequestPlan(
        [_single_key_read_part(b"DUMP", key) for key in keys], merger_with_error_check(work)
    )


def _plan_copy(args: Args) -> RequestPlan | None:
    """Plan `COPY source destination [REPLACE]`."""
    _, source, target, *options = args
    if [option.upper() for option in options] not in ([], [b"REPLACE"]):
        return None

    def copy(replies: list[bytes]) -> bytes | RequestPlan:
        payload, ttl_reply = replies
        remaining_ms = int(ttl_reply[1:])
        # The key may have expired since DUMP.
        if payload.startswith(NULL_REPLY_PREFIXES) or remaining_ms == -2:
            return integer(0)
        # A TTL of 0 means no expiration for RESTORE, but less than a millisecond for PTTL.
        ttl_ms = b"0" if remaining_ms == -1 else b"%d" % max(1, remaining_ms)
        request = (b"RESTORE", target, ttl_ms, _bulk_string_content(payload), *options)
        return RequestPlan([RequestPart(key_slot(target), [request])], is_copied)

    def is_copied(replies: list[bytes]) -> bytes:
        (reply,) = replies
        if reply.startswith(b"-BUSYKEY"):
            return integer(0)
        return reply if reply.startswith(b"-") else integer(1)

    return RequestPlan(
        [_single_key_read_part(b"DUMP", source), _single_key_read_part(b"PTTL", source)],
        merger_with_error_check(copy),
    )


class _CrossNodePop:
    """Pops from the first non-empty key, polling while all keys are empty.

    Only one node may pop at a time, because elements can't be put back.
    """

    def __init__(self, command: Command, args: Args, clock: Clock, encoder: Resp2) -> None:
        """Raise CommandError if the timeout is invalid."""
        assert command.key_finder is not None
        self._args = [*args]
        timeout, self._numkeys_index = _POP_COMMAND_ARG_POSITIONS[command.full_name]
        self._keys: Sequence[bytes] = command.key_finder(args)
        self._clock = clock
        self._null_reply = encoder.null_array
        self._poll_interval_ms = _POLL_INTERVAL_MIN_MS
        #: The deadline, or None to wait indefinitely.
        self._deadline_ms: int | None = 0
        if timeout is not None:
            timeout_ms = parse_seconds_timeout_as_ms(args[timeout], clock.now_ms)
            self._deadline_ms = clock.unfrozen_now_ms + timeout_ms if timeout_ms else None
            self._args[timeout] = _SHORT_BLOCKING_POP_TIMEOUT

    def plan_existence_check(self, pause_ms: int = 0) -> RequestPlan:
        """Return the step that checks which keys exist."""
        parts = [_single_key_read_part(b"EXISTS", key) for key in self._keys]
        return RequestPlan(
            parts, merger_with_error_check(self._plan_pop_from_existing_key), pause_ms
        )

    def _plan_pop_from_existing_key(self, counts: list[bytes]) -> bytes | RequestPlan:
        for key, count in zip(self._keys, counts, strict=True):
            if count != integer(0):
                return RequestPlan(
                    [RequestPart(key_slot(key), [self._single_key_request(key)])],
                    self._on_pop_reply,
                )
        return self._poll_again()

    def _single_key_request(self, key: bytes) -> Args:
        """Return the original request, reduced to a single key."""
        args = self._args
        numkeys_index = self._numkeys_index
        count = len(self._keys)
        if numkeys_index is None:
            return [args[0], key, *args[1 + count :]]
        return [*args[:numkeys_index], b"1", key, *args[numkeys_index + 1 + count :]]

    def _on_pop_reply(self, replies: list[bytes]) -> bytes | RequestPlan:
        """Return the reply, or poll again if another client popped the elements first."""
        return self._poll_again() if replies[0].startswith(NULL_REPLY_PREFIXES) else replies[0]

    def _poll_again(self) -> bytes | RequestPlan:
        pause_ms = self._poll_interval_ms
        if self._deadline_ms is not None:
            pause_ms = min(pause_ms, self._deadline_ms - self._clock.unfrozen_now_ms)
            if pause_ms <= 0:
                return self._null_reply
        self._poll_interval_ms = min(2 * self._poll_interval_ms, _POLL_INTERVAL_MAX_MS)
        return self.plan_existence_check(pause_ms)
