"""The clients of the soak test, which check every reply.

Times are taken from the wall clock, because the nodes use it to expire keys.
"""

import ssl
import threading
import time
import traceback
from collections import Counter
from collections.abc import Sequence
from itertools import count
from math import inf
from random import Random
from typing import Final

import trio
from attrs import evolve, frozen

from clustrio.node.runtime.clients.link import Link
from clustrio.node.runtime.system.tls import TlsContexts
from clustrio.slots.address import Address
from clustrio.tools.chaos.allowed_loss import Failure, allowed_loss
from clustrio.tools.chaos.client import (
    NotExecutedError,
    OutcomeReportingClient,
    UnknownOutcomeError,
)
from clustrio.tools.common.wire import Argument, Reply

from ..production.cluster import APP_LOGIN
from ..production.dataset import compressible_text
from ..report import print_progress
from .history import ABSENT, KeyHistory, Write

_CLIENT_COUNT: Final = 8
#: The mean pause of each client between two steps. A step is a read, and usually a write.
_PAUSE_S: Final = 0.1
_WRITE_SHARE: Final = 0.7
_DELETE_SHARE: Final = 0.05
_TTL_SHARE: Final = 0.1
_WAIT_SHARE: Final = 0.2
_RECONNECT_SHARE: Final = 0.005
#: A share of the steps goes to the first few keys of each client.
_HOT_SHARE: Final = 0.3
_HOT_KEY_COUNT: Final = 16
_REQUEST_TIMEOUT_S: Final = 2.0
_WAIT_TIMEOUT_MS: Final = 200
_FINAL_READS_TIMEOUT_S: Final = 300.0
_EXPIRY_TOLERANCE_S: Final = 1.0
_PRINTED_PROBLEMS_MAX: Final = 20
#: No fault of this test explains these errors.
UNEXPECTED_ERRORS: Final = ("ERR", "OOM", "MISCONF", "WRONGTYPE", "CROSSSLOT", "NOAUTH", "NOPERM")
#: The name of a key starts with its type.
_KEY_TYPES: Final = ("hash", "list", "set", "zset", *["string"] * 12)
_READ_COMMANDS: Final[dict[str, tuple[Argument, ...]]] = {
    "string": ("GET",),
    "hash": ("HVALS",),
    "list": ("LRANGE", 0, -1),
    "set": ("SMEMBERS",),
    "zset": ("ZRANGE", 0, -1),
}
_WRITE_COMMANDS: Final = {"hash": "HSET", "list": "RPUSH", "set": "SADD", "zset": "ZADD"}


@frozen
class FailingPrimary:
    """A primary that has failed or is about to, and that will be replaced."""

    address: Address
    #: Its start is infinite until the fault has been injected.
    failure: Failure

    def allows_loss(self, address: Address, time_s: float, *, is_confirmed: bool = False) -> bool:
        """Return whether a reply at this time falls within a loss window."""
        time_ms = 1000 * time_s
        failure = evolve(self.failure, start_ms=min(self.failure.start_ms, time_ms))
        window = allowed_loss(failure, time_ms, is_confirmed=is_confirmed)
        return address == self.address and window is not None


class Tally:
    """The counts of one cluster."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.counts = Counter[str]()

    def report(self, metric: str, details: str, amount: int = 1) -> None:
        """Count a problem, and print the first few of each kind."""
        if self.counts[metric] < _PRINTED_PROBLEMS_MAX:
            print_progress(f"{time.strftime('%X')} {self._name}: {metric}: {details}")
        self.counts[metric] += amount


def elements_of(key: str, version: int) -> list[bytes]:
    """Return the elements of a version of a key. A string has one, of 2 to 14 KB."""
    text = compressible_text()
    start = version * 7919 % 100_000
    prefix = b"%d %s " % (version, key.encode())
    if key.startswith("string"):
        return [prefix + text[start : start + 2000 + version * 613 % 12_000]]
    # Some collections are too large for the compact encodings.
    size = 150 if version % 17 == 0 else 3 + version % 8
    return [prefix + b"%03d " % index + text[start : start + 30] for index in range(size)]


def version_of(key: str, reply: Reply) -> int | None:
    """Return the version that a read returned, or None if the value is corrupt."""
    if reply is None or reply == []:
        return ABSENT
    found = reply if isinstance(reply, list) else [reply]
    elements = [each if isinstance(each, bytes) else b"" for each in found]
    if not key.startswith(("list", "zset")):
        elements.sort()
    number = elements[0].partition(b" ")[0]
    return int(number) if number.isdigit() and elements == elements_of(key, int(number)) else None


def _write_commands(key: str, version: int, ttl_s: int) -> list[Sequence[Argument]]:
    if version == ABSENT:
        return [("DEL", key)]
    kind = key.partition(":")[0]
    elements = elements_of(key, version)
    if kind == "string":
        return [("SET", key, *elements, *(("EX", ttl_s) if ttl_s else ()))]
    args: list[Argument] = []
    for index, element in enumerate(elements):
        args += (index, element) if kind in ("hash", "zset") else (element,)
    expire = [("EXPIRE", key, ttl_s)] if ttl_s else []
    return [("MULTI",), ("DEL", key), (_WRITE_COMMANDS[kind], key, *args), *expire, ("EXEC",)]


class Load:
    """A thread that writes all keys, keeps changing them until `finish`, and then reads them."""

    def __init__(
        self, addresses: Sequence[Address], context: ssl.SSLContext, key_count: int, tally: Tally
    ) -> None:
        self._tls_contexts = TlsContexts(context, context, context, lambda host: host)
        self._addresses = addresses
        self._tally = tally
        self._histories = {
            f"{_KEY_TYPES[number // _CLIENT_COUNT % len(_KEY_TYPES)]}:{number}": KeyHistory()
            for number in range(key_count)
        }
        self._versions = count(1)
        self._filled_client_count = 0
        self._should_stop = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self.failing: FailingPrimary | None = None
        tally.counts["unread_keys"] = key_count

    @property
    def has_filled(self) -> bool:
        """Whether each key has been written once."""
        return self._filled_client_count == _CLIENT_COUNT

    def start(self) -> None:
        """Start the clients."""
        self._thread.start()

    def record_fault_start(self) -> None:
        """Record that the failing primary, if there is one, has just received its fault."""
        if failing := self.failing:
            failure = evolve(failing.failure, start_ms=1000 * time.time())
            self.failing = evolve(failing, failure=failure)

    def record_fault_end(self) -> None:
        """Record that the fault of the failing primary, if there is one, is about to end."""
        if failing := self.failing:
            failure = evolve(failing.failure, end_ms=1000 * time.time())
            self.failing = evolve(failing, failure=failure)

    def _is_in_window(self, address: Address, time_s: float, *, is_confirmed: bool = False) -> bool:
        failing = self.failing
        return bool(failing and failing.allows_loss(address, time_s, is_confirmed=is_confirmed))

    def finish(self) -> None:
        """Stop writing, and wait for the final read of each key."""
        self._should_stop.set()
        self._thread.join(2 * _FINAL_READS_TIMEOUT_S)

    def _run(self) -> None:
        async def run_clients() -> None:
            async with trio.open_nursery() as nursery:
                for number in range(_CLIENT_COUNT):
                    nursery.start_soon(self._run_client, number)

        try:
            trio.run(run_clients)
        except Exception:
            self._tally.report("failed_steps", traceback.format_exc())

    async def _connect(self, host: str, port: int) -> Link:
        link = await Link.connect(host, port, self._tls_contexts)
        try:
            await link.call([APP_LOGIN])
        except BaseException:
            link.close()
            raise
        return link

    async def _run_client(self, number: int) -> None:
        rng = Random(number)
        keys = list(self._histories)[number::_CLIENT_COUNT]
        client = OutcomeReportingClient(
            self._addresses,
            _REQUEST_TIMEOUT_S,
            str(number),
            sticks_to_node=number % 2 == 0,
            connect=self._connect,
        )
        for key in keys:
            await self._write(client, key, rng)
        self._filled_client_count += 1
        while not self._should_stop.is_set():
            await trio.sleep(rng.uniform(0, 2 * _PAUSE_S))
            key = rng.choice(keys[:_HOT_KEY_COUNT] if rng.random() < _HOT_SHARE else keys)
            if await self._read(client, key) and rng.random() < _WRITE_SHARE:
                await self._write(client, key, rng)
            if rng.random() < _RECONNECT_SHARE:
                await client.aclose()
        with trio.move_on_after(_FINAL_READS_TIMEOUT_S):
            for key in keys:
                while not await self._read(client, key):  # noqa: ASYNC110
                    await trio.sleep(_PAUSE_S)
                self._tally.counts["unread_keys"] -= 1
        await client.aclose()

    def _count_rejection(self, key: str, error: NotExecutedError) -> None:
        self._tally.counts["failed_requests"] += 1
        if str(error).startswith(UNEXPECTED_ERRORS):
            self._tally.report("wrong_replies", f"{key}: {error}")

    async def _read(self, client: OutcomeReportingClient, key: str) -> bool:
        """Read and check a key, and return whether a node answered."""
        name, *args = _READ_COMMANDS[key.partition(":")[0]]
        sent_s = time.time()
        history = self._histories[key]
        try:
            (reply,), address = await client.execute(key, [(name, key, *args)])
        except NotExecutedError as error:
            self._count_rejection(key, error)
            return False
        except UnknownOutcomeError:
            self._tally.counts["failed_requests"] += 1
            return False
        self._tally.counts["reads"] += 1
        if (version := version_of(key, reply)) is None:
            self._tally.report("wrong_replies", f"{key} on {address} is {reply!r:.300}")
        # Inside a window, a node may return stale data, or writes that are about to be lost.
        elif not any(self._is_in_window(address, time_s) for time_s in (sent_s, time.time())):
            before = evolve(history)
            for metric, amount in history.check_read(version, sent_s, time.time()).items():
                if metric == "lost_in_windows":
                    self._tally.counts[metric] += amount
                else:
                    details = f"{key} on {address} has version {version} after {before}"
                    self._tally.report(metric, details, amount)
        return True

    async def _write(self, client: OutcomeReportingClient, key: str, rng: Random) -> None:
        version = ABSENT if rng.random() < _DELETE_SHARE else next(self._versions)
        ttl_s = rng.randint(2, 60) if version != ABSENT and rng.random() < _TTL_SHARE else 0
        uses_wait = self.has_filled and rng.random() < _WAIT_SHARE
        waits = [("WAIT", 1, _WAIT_TIMEOUT_MS)] if uses_wait else []
        commands = _write_commands(key, version, ttl_s)
        history = self._histories[key]
        sent_s = time.time()
        write = Write(version, sent_s, sent_s + (ttl_s or inf) - _EXPIRY_TOLERANCE_S)
        try:
            replies, address = await client.execute(key, commands, *waits)
        except NotExecutedError as error:
            self._count_rejection(key, error)
            return
        except UnknownOutcomeError:
            self._tally.counts["failed_requests"] += 1
            history.unanswered.append(write)
            return
        is_confirmed = uses_wait and isinstance(replies[-1], int) and replies[-1] > 0
        history.acknowledged.append(
            evolve(
                write,
                expires_by_s=time.time() + (ttl_s or inf) + _EXPIRY_TOLERANCE_S,
                may_be_lost=self._is_in_window(address, time.time(), is_confirmed=is_confirmed),
            )
        )
        self._tally.counts["acknowledged_writes"] += 1
