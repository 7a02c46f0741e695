"""A constructed gossip state, for tables that test one rule without running a cluster.

The primaries `a`, `b` and `c` have the config epochs 1, 2 and 3. `a` owns slots 0 and 1, `b` owns 2
and 3, and `c` owns the rest. `a1` and `a2` are replicas of `a`, and `b1` is a replica of `b`. All
nodes are healthy and connected, the current epoch is 5, and every replication offset is 100.

Each row of a table lists its changes to that state, as in `{"a.config_epoch": 4}`. A path starts
with a node, `config`, `data` (the results of `LocalData`) or a field of `ClusterState`.
"""

from collections.abc import Callable, Mapping
from copy import deepcopy
from functools import reduce
from random import Random
from typing import Any, Final, TypeAlias, cast

import pytest
from attrs import evolve

from clustrio.gossip.model.config import Config
from clustrio.gossip.model.failover_state import Phase
from clustrio.gossip.model.inputs import LocalData
from clustrio.gossip.model.state import ALL_SLOTS, ClusterState, Link, Node
from clustrio.gossip.model.turn import GossipTurn
from clustrio.gossip.protocol.messages import Header, NodeFlag, Placement, ShardMessage
from clustrio.slots.history import BranchTip

from .gossip_world import header, id_of

Changes: TypeAlias = Mapping[str, Any]

NOW: Final = 10_000_000
#: The node timeout, which is also the rejoin delay.
TIMEOUT_MS: Final = 2_000
NAMES: Final = "a", "b", "c", "a1", "a2", "b1"
A, B, C, A1, A2, B1 = map(id_of, NAMES)


def cases(*rows: tuple[Changes, object]) -> pytest.MarkDecorator:
    """Run a test for each pair of `changes` and `expected`."""
    ids = [",".join(changes) or "unchanged" for changes, _ in rows]
    return pytest.mark.parametrize(("changes", "expected"), rows, ids=ids)


def failed(name: str) -> dict[str, Any]:
    """Return the changes that flag a node as FAIL."""
    role = NodeFlag.PRIMARY if len(name) == 1 else NodeFlag.REPLICA
    return {f"{name}.flags": role | NodeFlag.FAIL, f"{name}.failed_at": NOW}


def promoted(name: str) -> dict[str, Any]:
    """Return the changes that make a replica a primary without slots."""
    return {f"{name}.flags": NodeFlag.PRIMARY, f"{name}.replica_of": None}


class _FixedData:
    """A `LocalData` whose methods return fixed results."""

    def __init__(self) -> None:
        self.results: dict[str, object] = {
            "replication_offset": 100,
            "history_tip": BranchTip(1, 0, 100, "1" * 16),
            "may_primary_have_other_data": False,
            "primary_link_down_or_idle_ms": 0,
            "current_primary_silence_ms": 0,
            "connected_replica_ids": [],
            "count_keys_in_slot": 0,
            "total_key_count": 1,
            "has_slot_migration_jobs": False,
            "is_migrating_keys": False,
            "is_ready_for_promotion": True,
            "is_loaded": True,
        }

    def __getattr__(self, name: str) -> Callable[..., object]:
        return lambda *_: self.results[name]


def _healthy_node(name: str, number: int) -> Node:
    node = Node(id_of(name), NodeFlag.PRIMARY, 0, f"10.0.0.{number}", port=6379, cport=16_379)
    if len(name) == 1:
        node.config_epoch = number
    else:
        node.flags = NodeFlag.REPLICA
        node.replica_of = id_of(name[0])
    node.shard_id = id_of(f"{name[0]}0")
    node.placement = Placement(0, 0)
    node.supports_data_history = True
    node.allows_fast_failover = True
    node.replication_offset = 100
    node.data_received_at = NOW
    return node


class Turn(GossipTurn):
    """One step of the node called `myself`, after applying some changes in order."""

    def __init__(self, myself: str, *all_changes: Changes) -> None:
        self._nodes = {name: _healthy_node(name, at) for at, name in enumerate(NAMES, 1)}
        self.a, self.b, self.c, self.a1, self.a2, self.b1 = self._nodes.values()
        self._data = _FixedData()
        state = ClusterState(self._nodes[myself], current_epoch=5, has_slot_coverage=True)
        config = Config(6379, 16_379, node_timeout_ms=TIMEOUT_MS)
        super().__init__(state, config, Random(0), cast("LocalData", self._data), NOW)
        for number, node in enumerate(self._nodes.values(), 1):
            if node is not state.myself:
                state.add_node(node, self.rng)
                node.outbound_link = Link(number, 0, is_inbound=False, is_up=True, node=node)
                node.inbound_link = Link(-number, 0, is_inbound=True, is_up=True, node=node)
        for owner, mask in (self.a, 0b11), (self.b, 0b1100), (self.c, ALL_SLOTS & ~0b1111):
            state.assign_slots(mask, owner)
        state.availability.phase = Phase.SERVING
        state.availability.started_at = 0
        state.elections.voter_since = 0
        state.actions.epoch_limit = 100
        state.actions.replicating_from = state.myself.replica_of
        for changes in all_changes:
            for path, value in changes.items():
                self._change(path, deepcopy(value))

    def __repr__(self) -> str:
        return f"Turn({self.events})"

    def _change(self, path: str, value: Any) -> None:
        *parents, field = path.split(".")
        if parents == ["config"]:
            self.config = evolve(self.config, **{field: value})
        elif parents == ["data"]:
            assert field in self._data.results
            self._data.results[field] = value
        elif field == "slot_mask":
            node = self._nodes[parents[0]]
            self.state.assign_slots(node.slot_mask, None)
            self.state.assign_slots(value, node)
        elif field == "ping_sent_at":
            self.state.start_awaiting_pong(self._nodes[parents[0]], value)
        else:
            root: object = self if parents and parents[0] in NAMES else self.state
            setattr(reduce(getattr, parents, root), field, value)

    def header_from(self, name: str, **fields: object) -> Header:
        """Return a header that matches this node's view of the sender, apart from `fields`."""
        node = self._nodes[name]
        primary = self.state.shard_primary(node) or node
        known = {
            "current_epoch": 5,
            "config_epoch": primary.config_epoch,
            "slots": primary.slots,
            "replica_of": node.replica_of,
            "replication_offset": node.replication_offset,
        }
        return header(name, **(known | fields))

    def receivers(self, kind: type) -> str:
        """Return the names of the nodes that were sent this kind of message, as in `a1 b`."""
        links = [each.link_id for each in self.packets_to_send if isinstance(each.message, kind)]
        return " ".join(sorted(NAMES[abs(link_id) - 1] for link_id in links))

    def payloads(self) -> list[str]:
        """Return the contents of the shard messages that were sent."""
        messages = [each.message for each in self.packets_to_send]
        return [each.payload.decode() for each in messages if isinstance(each, ShardMessage)]

    def emitted[T](self, kind: type[T]) -> list[T]:
        """Return the events and local actions of one kind."""
        return [each for each in (*self.events, *self.node_state_changes) if isinstance(each, kind)]
