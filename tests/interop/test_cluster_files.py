"""A cluster node starts from an RDB file that contains keys of slots that it doesn't own."""

from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from clustrio.node.cluster_client.nodes import parse_nodes
from clustrio.node.data.clock import Clock
from clustrio.node.data.keyspace import Keyspace
from clustrio.node.formats.rdb import RdbMetadata
from clustrio.slots.hashing import key_slot

from ..support.rdb.datasets import encode_snapshot_chunks
from ..support.servers import ServerProcess, client_of, start_clustrio, start_redis

pytestmark = [pytest.mark.slow, pytest.mark.redis_server]

MINE = "a" * 40
OTHER = "b" * 40
FREE = b"free"
OWN = b"own"
FOREIGN = b"foreign"


def write_startup_files(directory: Path) -> None:
    """Write the nodes.conf of a two-node cluster and an RDB file, for either kind of server."""
    (directory / "nodes.conf").write_text(
        f"{MINE} 127.0.0.1:7000@17000 myself,master - 0 0 1 connected {key_slot(OWN)}\n"
        f"{OTHER} 127.0.0.1:1@2 master - 0 0 2 connected {key_slot(FOREIGN)}\n"
        "vars currentEpoch 2 lastVoteEpoch 0\n"
    )
    keyspace = Keyspace(1, False, Clock(0), Random(1))
    for key in (FREE, OWN, FOREIGN):
        keyspace.database(0).set(key, b"value")
    (directory / "dump.rdb").write_bytes(b"".join(encode_snapshot_chunks(keyspace, RdbMetadata(1))))


def state_after_startup(start: Callable[..., ServerProcess], directory: Path) -> list[object]:
    """Start a node, and return its slots, importing slots and key counts."""
    directory.mkdir()
    write_startup_files(directory)
    options = ("--cluster-enabled", "yes", "--dir", str(directory))
    with start(*options) as node, client_of(node) as client:
        line = parse_nodes(client.call("CLUSTER", "NODES").text.decode())[MINE]
        counts = [
            client.call("CLUSTER", "COUNTKEYSINSLOT", key_slot(key)) for key in (FREE, FOREIGN)
        ]
        sizes = [reply.number for reply in (client.call("DBSIZE"), *counts)]
        return [line.slots, line.importing, *sizes]


def test_loaded_keys_of_foreign_slots_are_kept_and_slots_marked_importing(tmp_path: Path) -> None:
    theirs = state_after_startup(start_redis, tmp_path / "redis")
    assert theirs == state_after_startup(start_clustrio, tmp_path / "clustrio")
    assert theirs[1:] == [{key_slot(FOREIGN): OTHER}, 3, 1, 1]
