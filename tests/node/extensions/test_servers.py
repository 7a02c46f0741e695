"""Extensions on real server processes: the time limit, worker threads, and requests to all
shards.
"""

import time
from collections.abc import Iterator
from contextlib import closing

import pytest

from clustrio.tools.common.wire import CallError
from clustrio.tools.local.cluster import PROCESSES_MODE, LocalCluster
from clustrio.tools.local.node import internals_of

from ...support.waiting import LONG_NODE_TIMEOUT_MS, wait_for

pytestmark = pytest.mark.slow

_EXTENSION_SOURCE = '''
import time

from clustrio.extension import Value, command, call_all_shards, run_in_thread


class Pile(Value, name="test-pile"):
    def __init__(self, numbers=()):
        self.numbers = [*numbers]

    def save(self):
        return self.numbers

    @classmethod
    def load(cls, parts, version):
        return cls(parts)

    def estimate_bytes(self, samples):
        return 8 * len(self.numbers)


@command("PILE.ADD key number", "write")
def add(pile: Pile, number: int) -> int:
    """Add a number; a 13 never ends."""
    pile.numbers.append(number)
    while number == 13:
        pass
    return len(pile.numbers)


@command("SLOW.LOOP seconds", "readonly")
def loop(call, seconds: float) -> int:
    """Block the node."""
    ends = time.monotonic() + seconds
    while time.monotonic() < ends:
        call("PING")
    return 1


@command("SLOW.WORK seconds", "readonly")
def sleep(call, seconds: float):
    """Sleep in a thread."""
    yield run_in_thread(time.sleep, seconds)
    return call("DBSIZE")


@command("COPY.TEXT key target", "write")
def copy(call, key: bytes, target: bytes):
    """Write to a key that the syntax doesn't name as one."""
    return call("SET", target, call("INCR", key))


@command("ALL.KEYS", "readonly")
def count(call):
    """Count the keys of all nodes."""
    return sum((yield call_all_shards("DBSIZE")))


@command("ALL.FAIL", "readonly")
def fail(call):
    """Ask for something that no node knows."""
    yield call_all_shards("NOPE")
'''


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    path = tmp_path_factory.mktemp("extensions") / "pile.py"
    path.write_text(_EXTENSION_SOURCE)
    options = {"extension": str(path), "extension-time-limit": "300"}
    with LocalCluster(
        2, 1, mode=PROCESSES_MODE, node_timeout_ms=LONG_NODE_TIMEOUT_MS, options=options
    ) as running:
        yield running


def test_infinite_loop_in_extension_returns_error_and_node_recovers(cluster: LocalCluster) -> None:
    owner = cluster.primary_of("pile")
    (replica,) = cluster.replicas_of(owner)
    assert owner.call("PILE.ADD", "pile", 1) == 1
    with pytest.raises(CallError, match="stopped after 'extension-time-limit'"):
        owner.call("PILE.ADD", "pile", 13)
    assert "extension-time-limit" in owner.log()
    assert "blocked all clients" in owner.log()
    assert owner.call("PILE.ADD", "pile", 2) == 3
    reader = internals_of(replica).connect()
    reader.call("READONLY")
    wait_for(lambda: reader.call("DUMP", "pile") == owner.call("DUMP", "pile"))
    reader.close()


def test_extension_call_rejects_key_in_different_slot(cluster: LocalCluster) -> None:
    owner = cluster.primary_of("{a}")
    (replica,) = cluster.replicas_of(owner)
    near = next(key for key in map(str, range(99)) if cluster.primary_of(key) is owner)
    assert owner.call("COPY.TEXT", "{a}1", "{a}2") == b"OK"
    with pytest.raises(CallError, match="do not hash to the same slot"):
        owner.call("COPY.TEXT", "{a}1", near)
    with closing(internals_of(replica).connect()) as reader:
        reader.call("READONLY")
        wait_for(lambda: reader.call("MGET", "{a}1", "{a}2") == [b"2", b"1"])


def test_run_in_thread_does_not_block_other_clients(cluster: LocalCluster) -> None:
    node = cluster.nodes[0]
    with node.client() as slow, node.client() as quick:
        connection = slow.connection_pool.get_connection()
        connection.send_command("SLOW.WORK", "0.5")
        started = time.monotonic()
        assert quick.ping()
        assert time.monotonic() - started < 0.4
        assert connection.read_response() == quick.dbsize()
        slow.connection_pool.release(connection)


def test_call_all_shards_collects_replies_and_errors_from_every_shard(
    cluster: LocalCluster,
) -> None:
    client = cluster.client()
    for number in range(20):
        client.set(f"key:{number}", 1)
    primaries = [node for node in cluster.nodes if node.role == "primary"]
    expected = sum(node.call_int("DBSIZE") for node in primaries)
    assert [node.call("ALL.KEYS") for node in primaries] == [expected] * 2
    with pytest.raises(CallError, match=r"unknown command 'NOPE'.*\(from 127"):
        primaries[0].call("ALL.FAIL")


def test_time_series_label_queries_cover_all_shards(cluster: LocalCluster) -> None:
    primaries = [node for node in cluster.nodes if node.role == "primary"]
    for number in range(8):
        owner = cluster.primary_of(f"heat:{number}")
        owner.call("TS.ADD", f"heat:{number}", 5, number, "LABELS", "kind", "heat")
    keys = [b"heat:%d" % number for number in range(8)]
    for node in primaries:
        assert node.call("TS.QUERYINDEX", "kind=heat") == keys
        found = node.call("TS.MRANGE", "-", "+", "FILTER", "kind=heat")
        assert found == [[key, [], [[5, key[-1:]]]] for key in keys]
        args = ("FILTER", "kind=heat", "GROUPBY", "kind", "REDUCE", "sum")
        assert node.call("TS.MREVRANGE", "-", "+", *args) == [[b"kind=heat", [], [[5, b"28"]]]]
