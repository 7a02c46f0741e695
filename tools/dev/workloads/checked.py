"""A workload whose clients check that a cluster doesn't lose their writes.

`CheckedWorkload` runs the client threads. Its `WorkloadModel` chooses the requests, and knows which
replies are correct. Its clients, from `clients.py` or `redis_py.py`, decide which requests are
retried.
"""

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from functools import partial
from itertools import count
from random import Random
from typing import Final, Protocol, Self

from clustrio.slots.hashing import key_slot
from clustrio.tools.common.wire import Reply
from clustrio.tools.local.views import wait_while_pending

from .clients import Client, RequestFailedError

_TIMEOUT_S: Final = 120.0
_ERROR_PAUSE_S: Final = 0.01
_STRING_BYTES: Final = 100
_NEW_KEY_VALUE_BYTES: Final = 1_000
#: New keys only use a few slots of each shard.
_HASH_TAG_COUNT: Final = 32

#: Runs a command whose first argument is a key, like `Client.execute`.
CommandExecutor = Callable[..., Reply]


class WorkloadModel(Protocol):
    """The requests of a workload, and the data that the cluster must have as a result."""

    @property
    def expected_item_count(self) -> int:
        """The number of keys or list elements that must exist."""

    def send_next_request(
        self, execute: CommandExecutor, thread: int, rng: Random
    ) -> Iterator[str]:
        """Send a thread's next request, and yield a description of each wrong reply."""

    def check_all(self, execute: CommandExecutor) -> Iterator[str]:
        """Read all data, and yield a description of each difference from the model."""


class PerThreadStringsModel:
    """Each thread sets, deletes, appends to and reads its own keys, so every reply is predictable.

    Detects lost writes, resurrected keys and duplicated APPENDs. No request may fail.
    """

    def __init__(self, prefixes: Sequence[str] = ("load",), keys_per_prefix: int = 300) -> None:
        self._prefixes = prefixes
        self._keys_per_prefix = keys_per_prefix
        self._values: dict[str, bytes] = {}

    @property
    def expected_item_count(self) -> int:
        return len(self._values)

    def send_next_request(
        self, execute: CommandExecutor, thread: int, rng: Random
    ) -> Iterator[str]:
        key = f"{rng.choice(self._prefixes)}{thread}:{rng.randrange(self._keys_per_prefix)}"
        values = self._values
        choice = rng.random()
        if choice < 0.4:
            values[key] = str(rng.random()).ljust(_STRING_BYTES).encode()
            yield from _execute_and_check_reply(execute, b"OK", "SET", key, values[key])
        elif choice < 0.5:
            yield from _execute_and_check_reply(
                execute, int(values.pop(key, None) is not None), "DEL", key
            )
        elif choice < 0.6:
            values[key] = values.get(key, b"") + b"x"
            yield from _execute_and_check_reply(execute, len(values[key]), "APPEND", key, "x")
        else:
            yield from _execute_and_check_reply(execute, values.get(key), "GET", key)

    def check_all(self, execute: CommandExecutor) -> Iterator[str]:
        for key, value in self._values.items():
            yield from _execute_and_check_reply(execute, value, "GET", key)


def _execute_and_check_reply(
    execute: CommandExecutor, expected: Reply, name: str, key: str, *args: object
) -> Iterator[str]:
    if (reply := execute(name, key, *args)) != expected:
        yield f"{name} {key} returned {reply!r} instead of {expected!r}"


class SharedListsModel:
    """All threads append unique numbers to the same lists, and read them.

    A read must return every number that was acknowledged to any thread before the read started, and
    no number twice. Requests may fail, but the client must not retry them.
    """

    def __init__(self, key_count: int = 24) -> None:
        self._keys = [f"list:{number}" for number in range(key_count)]
        self._acknowledged_elements_by_key: dict[str, set[bytes]] = {
            key: set() for key in self._keys
        }
        self._element_counter = count(1)

    @property
    def expected_item_count(self) -> int:
        return sum(map(len, self._acknowledged_elements_by_key.values()))

    def send_next_request(
        self, execute: CommandExecutor, thread: int, rng: Random
    ) -> Iterator[str]:
        key = rng.choice(self._keys)
        if rng.random() < 0.5:
            number = b"%d" % next(self._element_counter)
            execute("RPUSH", key, number)
            self._acknowledged_elements_by_key[key].add(number)
        else:
            yield from self._check_list(execute, key)

    def check_all(self, execute: CommandExecutor) -> Iterator[str]:
        for key in self._keys:
            yield from self._check_list(execute, key)

    def _check_list(self, execute: CommandExecutor, key: str) -> Iterator[str]:
        expected = self._acknowledged_elements_by_key[key].copy()
        elements = execute("LRANGE", key, 0, -1)
        assert isinstance(elements, list)
        if missing := expected.difference(elements):
            yield f"{key} is missing {sorted(missing)[:5]}"
        if len(set(elements)) < len(elements):
            yield f"{key} has duplicate elements"


class NewKeyPerWriteModel:
    """Each write creates a key, so that lost writes can be counted. Requests may be retried."""

    def __init__(self, name: int = 0, *, allows_lost_writes: bool = True) -> None:
        """Workloads on the same cluster need different names."""
        self._name = name
        #: The valid replies to a STRLEN that follows a write.
        self._valid_lengths = (
            (_NEW_KEY_VALUE_BYTES, 0) if allows_lost_writes else (_NEW_KEY_VALUE_BYTES,)
        )
        self._key_counter = count()
        self.acknowledged_keys: list[str] = []
        #: For each thread, the longest time from a write's first attempt to its reply.
        self._longest_writes_s: dict[int, float] = {}

    @property
    def expected_item_count(self) -> int:
        return len(self.acknowledged_keys)

    @property
    def longest_write_s(self) -> float:
        """The longest time that any write has taken so far."""
        return max(self._longest_writes_s.copy().values(), default=0.0)

    def send_next_request(
        self, execute: CommandExecutor, thread: int, rng: Random
    ) -> Iterator[str]:
        number = next(self._key_counter)
        started_s = time.monotonic()
        key = f"{{{number % _HASH_TAG_COUNT}}}:{self._name}:{number}"
        try:
            yield from _execute_and_check_reply(
                execute, b"OK", "SET", key, key.ljust(_NEW_KEY_VALUE_BYTES)
            )
        finally:
            longest_s = self._longest_writes_s.get(thread, 0.0)
            self._longest_writes_s[thread] = max(longest_s, time.monotonic() - started_s)
        self.acknowledged_keys.append(key)
        if (length := execute("STRLEN", key)) not in self._valid_lengths:
            yield f"STRLEN {key} returned {length!r} instead of {_NEW_KEY_VALUE_BYTES}"

    def check_all(self, execute: CommandExecutor) -> Iterator[str]:
        """Yield one description for each lost write."""
        by_slot: dict[int, list[str]] = {}
        for key in self.acknowledged_keys:
            by_slot.setdefault(key_slot(key.encode()), []).append(key)
        for keys in by_slot.values():
            if execute("EXISTS", *keys) != len(keys):
                yield from (f"{key} is missing" for key in keys if not execute("EXISTS", key))


class CheckedWorkload:
    """Threads that send the requests of a model until the `with` block exits."""

    def __init__(
        self,
        model: WorkloadModel,
        connect: Callable[[], Client],
        *,
        threads: int,
        pause_s: float = 0.0,
        allows_failed_requests: bool = False,
    ) -> None:
        """Each thread gets a client from `connect`, and waits `pause_s` after each step."""
        self._model = model
        self._connect = connect
        self._thread_count = threads
        self._pause_s = pause_s
        self._allows_failed_requests = allows_failed_requests
        self._should_stop = threading.Event()
        self._pool = ThreadPoolExecutor(threads)
        self._jobs: list[Future[None]] = []
        #: Wrong replies, and failed requests unless they are allowed.
        self.failures: list[str] = []
        #: The duration of each step that was answered.
        self.latencies_s: list[float] = []

    def __enter__(self) -> Self:
        self._jobs = [self._pool.submit(self._run, thread) for thread in range(self._thread_count)]
        return self

    def __exit__(self, *_: object) -> None:
        """Stop the threads, and re-raise any exception from them."""
        self._should_stop.set()
        self._pool.shutdown()
        for job in self._jobs:
            job.result()

    def _run(self, thread: int) -> None:
        rng = Random(thread)
        with closing(self._connect()) as client:
            while not self._should_stop.wait(self._pause_s):
                started_s = time.perf_counter()
                try:
                    self.failures.extend(
                        list(self._model.send_next_request(client.execute, thread, rng))
                    )
                except RequestFailedError as failure:
                    if not self._allows_failed_requests:
                        self.failures.append(str(failure))
                    self._should_stop.wait(_ERROR_PAUSE_S)
                else:
                    self.latencies_s.append(time.perf_counter() - started_s)

    @property
    def completed_step_count(self) -> int:
        """The number of steps that have been answered."""
        return len(self.latencies_s)

    def wait_for_more_steps(self, steps: int = 25) -> None:
        """Wait until this many more steps have been answered, or the workload has failed."""
        target = self.completed_step_count + steps

        def pending() -> str:
            has_failed = self.failures or any(job.done() for job in self._jobs)
            return (
                ""
                if has_failed or self.completed_step_count > target
                else f"{self.completed_step_count} of {target} steps"
            )

        wait_while_pending("the workload makes progress", pending, [], _TIMEOUT_S)

    def find_differences(self) -> list[str]:
        """Read all data with a new client, and describe each difference from the model."""
        deadline_s = time.monotonic() + _TIMEOUT_S

        def read(client: Client, name: str, key: str, *args: str | int) -> Reply:
            while True:
                try:
                    return client.execute(name, key, *args)
                except RequestFailedError:
                    if not self._allows_failed_requests or time.monotonic() > deadline_s:
                        raise
                    time.sleep(_ERROR_PAUSE_S)

        with closing(self._connect()) as client:
            return list(self._model.check_all(partial(read, client)))

    def verify(self) -> int:
        """Assert that all replies and the final data were correct, and return the model's size."""
        problems = self.failures or self.find_differences()
        assert not problems, problems[:5]
        return self._model.expected_item_count
