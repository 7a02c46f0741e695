"""Search on a cluster of real server processes: any node returns results for all shards, also after
a reload.
"""

import struct
from contextlib import closing

import pytest

from clustrio.tools.common.wire import CallError, LocalConnection
from clustrio.tools.local.cluster import PROCESSES_MODE, LocalCluster, without_relay

from ....support.waiting import GENEROUS_TIMEOUT_S, LONG_NODE_TIMEOUT_MS, wait_for

pytestmark = pytest.mark.slow


def test_ft_search_on_any_cluster_node_finds_documents_of_all_shards() -> None:
    pytest.importorskip("numpy")
    vector = "v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2"
    blobs = [struct.pack("<f", number) for number in range(60)]
    options = {"enable-debug-command": "yes"}
    # The node timeout also limits how long nodes wait for each other's search replies.
    with LocalCluster(
        2, 1, mode=PROCESSES_MODE, options=options, node_timeout_ms=LONG_NODE_TIMEOUT_MS
    ) as cluster:
        primaries = [node for node in cluster.nodes if node.role == "primary"]
        client = cluster.client()
        for number in range(30):
            client.hset(f"key:{number}", mapping={"t": "word", "v": blobs[number]})
        assert primaries[0].call("FT.CREATE", "i", "SCHEMA", "t", "TEXT", *vector.split()) == b"OK"
        for number in range(30, 60):
            client.hset(f"key:{number}", mapping={"t": "word", "v": blobs[number]})
        for node in primaries:
            assert node.call("DEBUG", "RELOAD") == b"OK"
        query = ("*=>[KNN 2 @v $q]", "PARAMS", 2, "q", blobs[42], "LIMIT", 0, 1, "NOCONTENT")
        for node in cluster.nodes:
            wait_for(lambda node=node: node.call("FT._LIST") == [b"i"])  # type: ignore[misc]
            assert node.call("FT.SEARCH", "i", "word", "LIMIT", 0, 0) == [60]
            assert node.call("FT.SEARCH", "i", *query) == [2, b"key:42"]
            # The node must compare its local distances with those from other shards, although the
            # client uses RESP2.
            reply = node.call("FT.SEARCH", "i", "*=>[KNN 60 @v $q]", *query[1:5], "NOCONTENT")
            assert isinstance(reply, list)
            assert reply[1:4] == [b"key:42", b"key:41", b"key:43"]
        assert primaries[1].call("FT.DROPINDEX", "i", "DD") == b"OK"
        wait_for(lambda: [node.call("DBSIZE") for node in cluster.nodes] == [0] * 4)


def test_cluster_search_needs_no_acl_permission_for_internal_commands() -> None:
    with without_relay(
        LocalCluster(2, 0, mode=PROCESSES_MODE, node_timeout_ms=LONG_NODE_TIMEOUT_MS)
    ) as cluster:
        node = cluster.nodes[0]
        client = cluster.client()
        for key in ("a", "b"):
            client.hset(key, "t", "word")
        rules = ("~*", "+ft.create", "+ft.search", "+ts.queryindex")
        node.call("ACL", "SETUSER", "ann", "on", "nopass", *rules)
        with closing(LocalConnection(node.port, GENEROUS_TIMEOUT_S)) as ann:
            ann.call("AUTH", "ann", "")
            assert ann.call("FT.CREATE", "i", "SCHEMA", "t", "TEXT") == b"OK"
            assert ann.call("FT.SEARCH", "i", "word", "NOCONTENT") == [2, b"a", b"b"]
            assert ann.call("TS.QUERYINDEX", "a=b") == []
            node.call("ACL", "SETUSER", "ann", "resetkeys", "~a")
            with pytest.raises(CallError, match="NOPERM"):
                ann.call("FT.SEARCH", "i", "word")


def test_ft_search_with_dead_shard_fails_unless_partial_results_enabled() -> None:
    with without_relay(
        LocalCluster(2, 0, mode=PROCESSES_MODE, node_timeout_ms=LONG_NODE_TIMEOUT_MS)
    ) as cluster:
        living = cluster.primary_of("key")
        (dead,) = (node for node in cluster.nodes if node is not living)
        living.call("FT.CREATE", "i", "SCHEMA", "t", "TEXT")
        living.call("HSET", "key", "t", "word")
        # A client that isn't cluster-aware needs no permission for CLUSTER SLOTS.
        living.call("ACL", "SETUSER", "reader", "on", ">secret", "~*", "+@read")
        with closing(LocalConnection(living.port, GENEROUS_TIMEOUT_S)) as reader:
            reader.call("AUTH", "reader", "secret")
            assert reader.call("FT.SEARCH", "i", "word", "NOCONTENT") == [1, b"key"]
        cluster.kill(dead)
        with pytest.raises(CallError, match=f"did not reply.*:{dead.port}"):
            living.call("FT.SEARCH", "i", "word")
        living.call("CONFIG", "SET", "search-partial-results", "yes")
        assert living.call("FT.SEARCH", "i", "word", "NOCONTENT") == [1, b"key"]
        with pytest.raises(CallError, match="Syntax error"):
            living.call("FT.SEARCH", "i", "(word")
