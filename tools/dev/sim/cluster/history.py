"""A workload that records its operations, and the check that they are linearizable.

Clients APPEND unique tokens to a few strings, and GET them. The final value of a string is the
order in which its writes took effect, so the check needs no search.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from .clients import SimCoroutine
from .cluster import Cluster


class OperationRecord(NamedTuple):
    """An operation that succeeded."""

    key: str
    #: What a write appended, or the whole value that a read returned.
    appended_or_read_bytes: bytes
    #: The length of the value after the operation.
    value_length_after: int
    is_write: bool
    started_s: float
    ended_s: float
    #: The name of the node that replied.
    node_name: str

    def agrees_with_later_value(self, value: bytes) -> bool:
        """Return whether a later value of the key agrees with this operation."""
        return (
            value[
                self.value_length_after - len(self.appended_or_read_bytes) : self.value_length_after
            ]
            == self.appended_or_read_bytes
        )

    def __str__(self) -> str:
        action = (
            f"APPEND {self.key} {self.appended_or_read_bytes.decode()}"
            if self.is_write
            else f"GET {self.key}"
        )
        return (
            f"{action} (length {self.value_length_after}, "
            f"from {self.node_name} at {self.ended_s:.3f} s)"
        )


class Workload:
    """Starts clients that write to some keys, and optionally read them, until `stop`."""

    def __init__(
        self,
        cluster: Cluster,
        keys: Sequence[str],
        per_second: float = 20,
        clients: int = 1,
        read_share: float = 0.0,
    ) -> None:
        self._cluster = cluster
        self.keys = keys
        self._pause_s = clients / per_second
        self._read_fraction = read_share
        self._token_count = 0
        self._is_stopped = False
        self.records: list[OperationRecord] = []
        self._tasks = [cluster.spawn(self._run()) for _ in range(clients)]

    def _run(self) -> SimCoroutine[None]:
        cluster = self._cluster
        rng = self._cluster.rng
        client = cluster.new_client()
        while not self._is_stopped:
            key = rng.choice(self.keys)
            started_s = cluster.now
            is_write = rng.random() >= self._read_fraction
            if is_write:
                self._token_count += 1
                text = b"%d," % self._token_count
                reply = yield from client.call("APPEND", key, text)
                length = reply
            else:
                reply = yield from client.call("GET", key)
                text = reply if isinstance(reply, bytes) else b""
                length = len(text)
            if not isinstance(reply, Exception):
                node = str(cluster.hosts.get(client.last_contacted_ip))
                self.records.append(
                    OperationRecord(key, text, length, is_write, started_s, cluster.now, node)
                )
            yield self._pause_s

    @property
    def acknowledged_writes(self) -> list[OperationRecord]:
        """The writes that succeeded."""
        return [record for record in self.records if record.is_write]

    def stop(self) -> None:
        """Stop the clients, and run until their last operations are complete."""
        self._is_stopped = True
        self._cluster.run_until(lambda: all(task.is_done for task in self._tasks))

    def final_values(self) -> dict[str, bytes]:
        """Stop the clients, and read all keys from the cluster."""
        self.stop()
        values = {key: self._cluster.call("GET", key) or b"" for key in self.keys}
        failed = {key: reply for key, reply in values.items() if isinstance(reply, Exception)}
        assert not failed, f"some keys can't be read: {failed}"
        return values

    def lost_writes(self) -> list[OperationRecord]:
        """Stop the clients, and return the acknowledged writes that the cluster no longer has."""
        values = self.final_values()
        return [
            write
            for write in self.acknowledged_writes
            if not write.agrees_with_later_value(values[write.key])
        ]


def linearizability_violations(
    records: Sequence[OperationRecord], values: Mapping[str, bytes]
) -> Iterator[str]:
    """Describe each way in which a history isn't linearizable, given the final values."""
    for key, value in values.items():
        tokens = value.split(b",")
        if len(set(tokens)) < len(tokens):
            yield f"a write to {key} was applied twice"
        own = sorted((each for each in records if each.key == key), key=lambda each: each.ended_s)
        for record in own:
            if not record.agrees_with_later_value(value):
                kind = "was lost" if record.is_write else "returned a write that was undone"
                yield f"{record} {kind}"
        yield from _stale_operations(own)


def _stale_operations(by_end: Sequence[OperationRecord]) -> Iterator[str]:
    """Find operations that took effect before one that had ended when they started."""
    newest: OperationRecord | None = None
    ended = 0
    for record in sorted(by_end, key=lambda each: each.started_s):
        while by_end[ended].ended_s < record.started_s:
            if newest is None or by_end[ended].value_length_after > newest.value_length_after:
                newest = by_end[ended]
            ended += 1
        seen = (
            record.value_length_after - len(record.appended_or_read_bytes)
            if record.is_write
            else record.value_length_after
        )
        if newest is not None and seen < newest.value_length_after:
            yield f"{record} is stale: it started after {newest}"
