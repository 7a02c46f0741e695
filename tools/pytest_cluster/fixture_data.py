"""Restore the keys that fixtures with a wider scope have stored, on any kind of node.

Client tracking reports the keys that a test has changed, so the time that it takes to restore them
doesn't depend on the size of the fixtures' data.
"""

import contextlib
import re
from collections.abc import Sequence
from typing import Any, Final

from ..common.wire import Argument, CallError, LocalConnection
from ..local.resetting import client_ids

_REPLICATION_TIMEOUT_MS: Final = 10_000


class FixtureData:
    """The state of one node. The methods raise OSError or CallError if the node doesn't work."""

    def __init__(self, port: int, password: str | None, stack: contextlib.ExitStack) -> None:
        self._port = port
        self._password = password
        self._stack = stack
        self._connect()
        role, clients = self._call_all(["ROLE"], ["CLIENT", "LIST"])
        self._is_primary = role[0] == b"master"
        self._replica_count = len(role[2]) if self._is_primary else 0
        #: A fixture may have subscribed to a channel, for example.
        self._fixture_clients = client_ids(clients, only_busy=True)
        #: The TTL in milliseconds (or 0) and the serialized value, by database and key.
        self._databases: dict[int, dict[bytes, tuple[int, bytes]]] = {}
        #: Tracking doesn't report changes to consumer groups, so streams are always restored.
        self._stream_keys: set[bytes] = set()
        for index in self._used_databases():
            _, keys = self._call_all(["SELECT", index], ["KEYS", "*"])
            ttls = self._call_all(*(["PTTL", key] for key in keys))
            values = self._call_all(*(["DUMP", key] for key in keys))
            types = zip(keys, self._call_all(*(["TYPE", key] for key in keys)), strict=True)
            self._stream_keys.update(key for key, kind in types if kind == b"stream")
            self._databases[index] = {
                key: (0 if ttl == -1 else max(ttl, 1), value)
                for key, ttl, value in zip(keys, ttls, values, strict=True)
                if value is not None
            }

    def _connect(self) -> None:
        self._connection = LocalConnection(self._port, password=self._password)
        self._stack.callback(self._connection.close)
        self._changed_keys: set[bytes] = set()
        tracking = ["CLIENT", "TRACKING", "ON", "BCAST", "NOLOOP"]
        self._id = self._call_all(["CLIENT", "ID"], ["HELLO", 3], tracking)[0]

    def _call_all(self, *requests: Sequence[Argument]) -> list[Any]:
        self._connection.send(*requests)
        replies: list[Any] = []
        while len(replies) < len(requests):
            reply: Any = self._connection.read()
            match reply:
                case [b"invalidate", list() | None as keys]:
                    self._changed_keys.update(keys or ())
                case _:
                    replies.append(reply)
        return replies

    def _used_databases(self) -> set[int]:
        info = self._call_all(["INFO", "keyspace"])[0] if self._is_primary else b""
        return {*map(int, re.findall(rb"db(\d+):", info)), *self._databases}

    def restore(self) -> None:
        """Disconnect the busy clients of the last test, and undo its changes to keys."""
        try:
            clients = self._call_all(["CLIENT", "LIST"])[0]
            was_tracking = True
        except OSError:
            # The test has disconnected all clients, so any key may have changed.
            self._connection.close()
            self._connect()
            clients = self._call_all(["CLIENT", "LIST"])[0]
            was_tracking = False
        for each in client_ids(clients, only_busy=True) - self._fixture_clients - {self._id}:
            self._call_all(["CLIENT", "KILL", "ID", each])
        indexes = self._used_databases()
        changed = self._changed_keys | self._stream_keys
        self._changed_keys = set()
        for index in indexes if changed or not was_tracking else ():
            saved = self._databases.get(index, {})
            if not was_tracking:
                changed = {*saved, *self._call_all(["SELECT", index], ["KEYS", "*"])[1]}
            *_, replica_count = self._call_all(
                ["SELECT", index],
                *(("DEL", key) for key in changed if key not in saved),
                *(("RESTORE", key, *saved[key], "REPLACE") for key in changed if key in saved),
                ["WAIT", self._replica_count, _REPLICATION_TIMEOUT_MS],
            )
            if replica_count < self._replica_count:
                raise CallError("the replicas haven't received the restored keys")
