"""Clients that append numbers to lists and check that no acknowledged write is missing.

Each client has its own connection. It follows redirects and tries other nodes after an error, but
never retries a write whose outcome is unknown.
"""

from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from random import Random
from typing import Final

from clustrio.slots.hashing import key_slot
from clustrio.tools.local.node import Node

from ..support.raw import RawClient, Reply
from ..support.waiting import wait_for
from .threads import WorkerThreads

_KEYS: Final = [f"list:{number}" for number in range(24)]
_TIMEOUT_S: Final = 2.0


class ListAppendClients(WorkerThreads):
    """Clients that write and read until the `with` block exits."""

    def __init__(self, nodes: Sequence[Node], clients: int = 16) -> None:
        super().__init__(clients)
        self._nodes = nodes
        self._numbers = count(1)
        self.acknowledged: dict[str, set[int]] = {key: set() for key in _KEYS}
        self.reply_count = 0
        self.failures: list[str] = []

    def wait_for_more_replies(self, answers: int = 200) -> None:
        """Wait until this many more requests have succeeded, or a client has found a missing
        write.
        """
        target_count = self.reply_count + answers
        wait_for(lambda: self.failures or self.reply_count > target_count)

    def _work(self, number: int) -> None:
        rng = Random(number)
        node, client = self._nodes[number % len(self._nodes)], None
        while not self._stop_event.is_set():
            try:
                client = client or RawClient("127.0.0.1", node.port, timeout_s=_TIMEOUT_S)
                moved_to = self._send_random_request(client, rng)
            except (OSError, EOFError):
                moved_to = 0
            if moved_to is not None:
                if client is not None:
                    client.close()
                client = None
                others = [each for each in self._nodes if each.port == moved_to]
                node = others[0] if others else rng.choice(self._nodes)
                self._stop_event.wait(0.01)
        if client is not None:
            client.close()

    def _send_random_request(self, client: RawClient, rng: Random) -> int | None:
        """Send one random request. Return the port of the next node to use, 0 for any node, or None
        to stay connected.
        """
        key = rng.choice(_KEYS)
        if rng.random() < 0.5:
            number = next(self._numbers)
            reply = client.call("RPUSH", key, number)
            if reply.kind == b":":
                self.acknowledged[key].add(number)
        else:
            known = set(self.acknowledged[key])
            reply = client.call("LRANGE", key, 0, -1)
            if reply.kind == b"*":
                self._record_missing_writes(key, known, reply)
        if reply.kind != b"-":
            self.reply_count += 1
            return None
        fields = reply.text.split()
        return int(fields[2].rpartition(b":")[2]) if fields[0] == b"MOVED" else 0

    def _record_missing_writes(self, key: str, known: set[int], reply: Reply) -> None:
        missing = known - {int(item.text) for item in reply.items}
        if missing:
            self.failures.append(f"{key} lacks {sorted(missing)[:5]}")

    def assert_no_lost_writes(self) -> int:
        """Assert that every acknowledged write is stored exactly once, and return the number of
        such writes.
        """
        assert not self.failures, self.failures[:5]
        for key, numbers in self.acknowledged.items():
            found: list[int] = []

            def is_read(key: str = key, found: list[int] = found) -> bool:
                for node in self._nodes:
                    with suppress(Exception):
                        if node.is_running and node.serves(key_slot(key.encode())):
                            items = node.call_list("LRANGE", key, 0, -1)
                            found[:] = [int(item) for item in items if isinstance(item, bytes)]
                            return True
                return False

            wait_for(is_read)
            assert numbers <= set(found), (key, sorted(numbers - set(found))[:5])
            assert len(found) == len(set(found)), key
        return sum(map(len, self.acknowledged.values()))
