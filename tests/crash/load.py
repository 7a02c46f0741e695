"""Clients that write to a server until it is killed, and checks of the data that must survive.

Each write uses its own keys, so a later write can't hide a lost one. Multi-key writes (MSET,
scripts and transactions) must be atomic.
"""

import threading
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from typing import Final

from attrs import frozen

from ..support.platforms import kill_process
from ..support.raw import RawClient, Reply
from ..support.servers import ServerProcess, client_of

CLIENT_COUNT: Final = 30
_SCRIPT: Final = "for _, key in ipairs(KEYS) do redis.call('SET', key, ARGV[1]) end return 1"
_MGET_BATCH_SIZE: Final = 1000

Keys = Sequence[bytes]


def _set(client: RawClient, keys: Keys) -> Reply:
    return client.call("SET", keys[0], "1")


def _set_many(client: RawClient, keys: Keys) -> Reply:
    return client.call("MSET", *(arg for key in keys for arg in (key, b"1")))


def _run_script(client: RawClient, keys: Keys) -> Reply:
    return client.call("EVAL", _SCRIPT, len(keys), *keys, "1")


def _run_transaction(client: RawClient, keys: Keys) -> Reply:
    client.send_raw(b"MULTI\r\n" + b"".join(b"SET %b 1\r\n" % key for key in keys) + b"EXEC\r\n")
    return [client.read() for _ in range(len(keys) + 2)][-1]


#: How to write, and how many keys at a time.
_WRITE_KINDS: Final[Sequence[tuple[Callable[[RawClient, Keys], Reply], int]]] = (
    (_set, 1),
    (_set_many, 3),
    (_run_script, 2),
    (_run_transaction, 2),
)


@frozen
class WriteLog:
    """The writes that clients sent to a server before it was killed."""

    acknowledged: tuple[Keys, ...]
    unanswered: tuple[Keys, ...]

    @property
    def acknowledged_keys(self) -> list[bytes]:
        """The keys of all acknowledged writes."""
        return [key for write in self.acknowledged for key in write]

    def find_violations(self, client: RawClient) -> list[str]:
        """Return a message for each lost key and each partially applied write."""
        keys = self.acknowledged_keys
        present = existing_keys(client, keys)
        lost = [f"lost {key!r}" for key in keys if key not in present]
        present = existing_keys(client, [key for write in self.unanswered for key in write])
        torn = [
            f"half done {write!r}"
            for write in self.unanswered
            if 0 < sum(key in present for key in write) < len(write)
        ]
        return lost + torn


def existing_keys(client: RawClient, keys: Iterable[bytes]) -> set[bytes]:
    """Return those of the keys that exist on the server."""
    present = set()
    everything = list(keys)
    for start in range(0, len(everything), _MGET_BATCH_SIZE):
        batch = everything[start : start + _MGET_BATCH_SIZE]
        replies = client.call("MGET", *batch).items
        present |= {key for key, reply in zip(batch, replies, strict=True) if reply.value}
    return present


def slow_fsync_warning_count(server: ServerProcess) -> int:
    """Return how often the server has warned that a crash may lose writes because fsync is slow."""
    return server.log().count("a crash may lose the last")


def write_until_killed(server: ServerProcess, name: str, write_count: int) -> WriteLog:
    """Write from all clients concurrently, and kill the server after `write_count` acknowledged
    writes.
    """
    acknowledged: list[Keys] = []
    unanswered: list[Keys] = []
    should_kill = threading.Event()

    def write(number: int, client: RawClient) -> None:
        try:
            for turn in count():
                call, size = _WRITE_KINDS[(number + turn) % len(_WRITE_KINDS)]
                keys = [b"%b:%d:%d:%d" % (name.encode(), number, turn, i) for i in range(size)]
                unanswered.append(keys)
                reply = call(client, keys)
                assert reply.type_byte != b"-", reply
                acknowledged.append(keys)
                unanswered.remove(keys)
                if len(acknowledged) >= write_count:
                    should_kill.set()
        except ConnectionError:
            should_kill.set()

    clients = [client_of(server) for _ in range(CLIENT_COUNT)]
    with ThreadPoolExecutor(CLIENT_COUNT) as pool:
        tasks = [pool.submit(write, *pair) for pair in enumerate(clients)]
        should_kill.wait()
        kill_process(server.pid)
    for client, task in zip(clients, tasks, strict=True):
        client.close()
        task.result()
    return WriteLog(tuple(acknowledged), tuple(unanswered))
