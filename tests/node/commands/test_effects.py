"""Check that a replica which applies only the propagated commands ends up with the same data as its
primary.

As in Redis, a stream consumer rereading its own pending entries is not propagated, so delivery
counts and times may differ. Consumers' seen times may differ too. Keyspace events are compared with
a real server in `tests/differential`.
"""

from random import Random

import pytest

from ...support.generation.grammars import COMMON_RULES, GRAMMARS
from ...support.generation.requests import draw_steps
from ...support.memory_node import DecodedReply, MemoryNode

STEP_COUNT = 1000
#: The replica applies each command this much later, which exposes any relative time that is
#: propagated.
REPLICATION_DELAY_MS = 700
DATA_COMMAND_GROUPS = GRAMMARS.keys() - {"server", "users", "connection", "mixed"}


def _pending_without_delivery_stats(entries: DecodedReply) -> DecodedReply:
    return [[part for part in entry if isinstance(part, bytes)] for entry in entries]


def _replicated_stream_state(node: MemoryNode, key: bytes) -> DecodedReply:
    """Return the parts of a stream's state that must be identical on replicas."""
    stream_info = node.call("XINFO", "STREAM", key, "FULL", "COUNT", 0)
    if not isinstance(stream_info, dict):
        return stream_info
    for name in (b"pids-tracked", b"iids-tracked", b"iids-added"):
        stream_info.pop(name, None)  # Names of entries that were trimmed at once are not sent on.
    stream_info.pop(b"iids-duplicates", None)  # A duplicate changes nothing, so it isn't sent on.
    for group in stream_info[b"groups"]:
        group[b"pending"] = _pending_without_delivery_stats(group[b"pending"])
        for consumer in group[b"consumers"]:
            del consumer[b"seen-time"], consumer[b"active-time"]
            consumer[b"pending"] = _pending_without_delivery_stats(consumer[b"pending"])
    return stream_info


def _replicated_state(node: MemoryNode) -> DecodedReply:
    """Return the state of all keys that must be identical on replicas."""
    found = {}
    for database in (0, 1, 2, 15):
        node.call("SELECT", database)
        for key in node.call("KEYS", "*"):
            kind = node.call("TYPE", key)
            content = (
                _replicated_stream_state(node, key)
                if kind == "stream"
                else node.call("DEBUG", "DIGEST-VALUE", key)
            )
            found[database, key] = kind, node.call("PTTL", key), content
    return found


@pytest.mark.parametrize("group", sorted(DATA_COMMAND_GROUPS))
@pytest.mark.parametrize("protocol", [2, 3])
def test_replica_matches_primary_after_random_commands(
    seed: int, protocol: int, group: str
) -> None:
    random = Random(f"effects {group} {seed} {protocol}")
    node = MemoryNode(stream_node_max_entries=4)
    replica = MemoryNode(stream_node_max_entries=4)
    node.call("HELLO", protocol)
    writer = node.connect()
    for step in draw_steps(GRAMMARS[group] + COMMON_RULES, random, STEP_COUNT):
        node.advance(random.randrange(3))
        replica.machine.clock.now_ms = node.machine.clock.now_ms + REPLICATION_DELAY_MS
        node.send(step.command)
        if node.session.current_wait is not None:
            writer.call("XADD", "s", "*", "wakes", "you")
            node.advance(1)
            node.tick()
            if node.session.current_wait is not None:  # A write may be waiting to be saved.
                node.machine.clients.unpark(node.session, b"+OK\r\n")
            node.take_pushed()
        for args in node.take_propagated():
            reply = replica.send(args)[0]
            assert not isinstance(reply, str) or reply == "OK", (step.command, args, reply)
    replica.machine.clock.now_ms = node.machine.clock.now_ms
    node.call("HELLO", 3)
    replica.call("HELLO", 3)
    assert _replicated_state(replica) == _replicated_state(node)
