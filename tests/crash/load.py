"""Many clients that write to one server until it is killed, and what must be left of that.

Each write has keys of its own, so that a lost one cannot hide behind a later one. Writes of several
keys are atomic: MSET, a script, a transaction.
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

CLIENTS: Final = 30
_SCRIPT: Final = "for _, key in ipairs(KEYS) do redis.call('SET', key, ARGV[1]) end return 1"
_ASKED_AT_ONCE: Final = 1000

Keys = Sequence[bytes]


def _set(client: RawClient, keys: Keys) -> Reply:
    return client.call("SET", keys[0], "1")


def _set_many(client: RawClient, keys: Keys) -> Reply:
    return client.call("MSET", *(word for key in keys for word in (key, b"1")))


def _run_script(client: RawClient, keys: Keys) -> Reply:
    return client.call("EVAL", _SCRIPT, len(keys), *keys, "1")


def _run_transaction(client: RawClient, keys: Keys) -> Reply:
    client.send_raw(b"MULTI\r\n" + b"".join(b"SET %b 1\r\n" % key for key in keys) + b"EXEC\r\n")
    return [client.read() for _ in range(len(keys) + 2)][-1]


#: How to write, and how many keys at a time.
_KINDS: Final[Sequence[tuple[Callable[[RawClient, Keys], Reply], int]]] = (
    (_set, 1),
    (_set_many, 3),
    (_run_script, 2),
    (_run_transaction, 2),
)


@frozen
class Written:
    """What clients have sent to a server that was killed then."""

    acknowledged: tuple[Keys, ...]
    unanswered: tuple[Keys, ...]

    @property
    def acknowledged_keys(self) -> list[bytes]:
        """All keys that must be there."""
        return [key for write in self.acknowledged for key in write]

    def damage(self, client: RawClient) -> list[str]:
        """What a server must not have lost or half done; empty if all is well."""
        keys = self.acknowledged_keys
        present = found(client, keys)
        lost = [f"lost {key!r}" for key in keys if key not in present]
        present = found(client, [key for write in self.unanswered for key in write])
        torn = [
            f"half done {write!r}"
            for write in self.unanswered
            if 0 < sum(key in present for key in write) < len(write)
        ]
        return lost + torn


def found(client: RawClient, keys: Iterable[bytes]) -> set[bytes]:
    """Which of these keys a server has."""
    present = set()
    everything = list(keys)
    for start in range(0, len(everything), _ASKED_AT_ONCE):
        some = everything[start : start + _ASKED_AT_ONCE]
        replies = client.call("MGET", *some).items
        present |= {key for key, reply in zip(some, replies, strict=True) if reply.value}
    return present


def kept_from_disk(server: ServerProcess) -> int:
    """How often the server has said that a crash may lose writes, as its disk is slow to sync."""
    return server.log().count("a crash may lose the last")


def write_until_killed(server: ServerProcess, name: str, wanted: int) -> Written:
    """Have all clients write at once; the server is killed after `wanted` acknowledged writes."""
    acknowledged: list[Keys] = []
    unanswered: list[Keys] = []
    is_enough = threading.Event()

    def write(number: int, client: RawClient) -> None:
        try:
            for turn in count():
                call, size = _KINDS[(number + turn) % len(_KINDS)]
                keys = [b"%b:%d:%d:%d" % (name.encode(), number, turn, i) for i in range(size)]
                unanswered.append(keys)
                reply = call(client, keys)
                assert reply.kind != b"-", reply
                acknowledged.append(keys)
                unanswered.remove(keys)
                if len(acknowledged) >= wanted:
                    is_enough.set()
        except ConnectionError:
            is_enough.set()

    clients = [client_of(server) for _ in range(CLIENTS)]
    with ThreadPoolExecutor(CLIENTS) as pool:
        tasks = [pool.submit(write, *pair) for pair in enumerate(clients)]
        is_enough.wait()
        kill_process(server.pid)
    for client, task in zip(clients, tasks, strict=True):
        client.close()
        task.result()
    return Written(tuple(acknowledged), tuple(unanswered))
