"""Heartbeats under heavy client load: a node that is merely busy isn't suspected of failing."""

import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

import pytest

from clustrio.slots.hashing import hash_tag_for_slot
from clustrio.tools.common.wire import LocalConnection
from clustrio.tools.dev.bootstrap import running_node_processes, wait_until_ready
from clustrio.tools.local.node import Node, cluster_nodes_of, myself_of

from .threads import WorkerThreads

pytestmark = [pytest.mark.slow, pytest.mark.redis_server]

LOAD_DURATION_S: Final = 8.0
TIMEOUT_MS: Final = 1000


@contextmanager
def pipelined_load(node: Node, tag: str) -> Iterator[None]:
    """Run redis-benchmark against a key of this node until the block ends."""
    command = (
        "redis-benchmark",
        "-p", str(node.port),
        "-q",
        "-n", "100000000",
        "-c", "20",
        "-P", "50",
        "-d", "100",
        "SET",
        f"{{{tag}}}key",
        "value",
    )  # fmt: skip
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    ) as process:
        try:
            yield
            assert process.poll() is None, "the load generator gave up"
        finally:
            process.kill()


class LargeReplyReaders(WorkerThreads):
    """Readers that fetch megabytes at a time from each node."""

    def __init__(self, nodes: Sequence[Node], tags: Sequence[str]) -> None:
        super().__init__(len(nodes))
        self.fetched_bytes = 0
        self._failures: list[Exception] = []
        self._sources = [*zip(nodes, tags, strict=True)]
        for node, tag in self._sources:
            node.call("RPUSH", f"{{{tag}}}long", *["x" * 50] * 20_000)
            node.call("SET", f"{{{tag}}}big", "y" * 4_000_000)

    def _work(self, number: int) -> None:
        node, tag = self._sources[number]
        caller = LocalConnection(node.port)
        try:
            while not self._stop_event.is_set():
                for args in (("LRANGE", f"{{{tag}}}long", 0, -1), ("GET", f"{{{tag}}}big")):
                    reply = caller.call(*args)
                    assert isinstance(reply, list | bytes)
                    self.fetched_bytes += len(reply)
        except Exception as failure:
            self._failures.append(failure)
        finally:
            caller.close()

    def __exit__(self, *_: object) -> None:
        super().__exit__()
        assert not self._failures


@pytest.mark.nightly
def test_no_node_is_suspected_under_saturating_client_load() -> None:
    with running_node_processes(clustrio_count=3, timeout_ms=TIMEOUT_MS) as nodes:
        tags = [hash_tag_for_slot(next(iter(myself_of(node).slots))).decode() for node in nodes]
        suspicions: list[str] = []
        poll_count = 0
        with (
            pipelined_load(nodes[0], tags[0]),
            pipelined_load(nodes[1], tags[1]),
            LargeReplyReaders(nodes, tags) as readers,
        ):
            deadline_s = time.monotonic() + LOAD_DURATION_S
            while time.monotonic() < deadline_s:
                for node in nodes:
                    poll_count += 1
                    suspicions += [
                        f"{node.port} says {line.address} {line.failure_flag}"
                        for line in cluster_nodes_of(node).values()
                        if line.failure_flag
                    ]
        assert not suspicions
        # Check that the load was real, and that the nodes still answered our polls.
        assert readers.fetched_bytes > 10_000_000
        assert poll_count > 20
        pong_counts = [
            int(node.cluster_info()["cluster_stats_messages_pong_received"]) for node in nodes
        ]
        assert min(pong_counts) > 2 * LOAD_DURATION_S
        wait_until_ready(nodes)
        assert all("fail" not in node.log().partition("state changed: ok")[2] for node in nodes)
