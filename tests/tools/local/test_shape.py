"""Tests for planning a local cluster: slot ranges, seeded node IDs, nodes.conf and node options."""

import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from attrs import evolve

from clustrio.gossip.model.config import Level
from clustrio.gossip.model.nodes_conf import decode_nodes_conf
from clustrio.gossip.protocol.messages import NodeFlag
from clustrio.node import __main__ as server_program
from clustrio.node.cluster.options import gossip_config
from clustrio.node.config import Config
from clustrio.node.dispatch.context import NodeContext
from clustrio.node.runtime.server import Server
from clustrio.node.runtime.system.log import RedisLog
from clustrio.node.safeguards import ALL_SAFEGUARDS, NO_SAFEGUARDS
from clustrio.tools.local.errors import LocalServerError
from clustrio.tools.local.shape import (
    check_shape,
    choose_safeguards,
    initial_nodes_conf,
    node_directives,
    slot_ranges,
)

from ...support.node_plans import make_node_plans


@pytest.mark.parametrize("count", [1, 2, 3, 7, 1000])
def test_slot_ranges_cover_every_slot_once_and_evenly(count: int) -> None:
    ranges = slot_ranges(count)
    assert [slot for each in ranges for slot in each] == list(range(16_384))
    assert len({len(each) for each in ranges}) <= 2


def test_local_cluster_node_ids_are_determined_by_seed() -> None:
    assert make_node_plans(seed=5) == make_node_plans(seed=5)
    ids = {plan.node_id for seed in (5, 6) for plan in make_node_plans(seed=seed)}
    assert len(ids) == 12


def test_generated_nodes_conf_files_agree_except_for_myself_flag() -> None:
    all_plans = make_node_plans(replicas=2)
    for plan in all_plans:
        stored = decode_nodes_conf(initial_nodes_conf(all_plans, plan.index))
        assert stored.myself.node_id == plan.node_id
        assert [node.node_id for node in stored.nodes] == [each.node_id for each in all_plans]
        for node, each in zip(stored.nodes, all_plans, strict=True):
            assert (node.port, node.cport) == (2000 + each.index, 12000 + each.index)
            if each.is_replica:
                assert node.flags & NodeFlag.REPLICA
                assert node.replica_of == all_plans[each.index % 3].node_id
                assert node.shard_id == all_plans[each.index % 3].shard_id
                assert not any(node.slots)
            else:
                assert node.flags & NodeFlag.PRIMARY
                assert int.from_bytes(node.slots, "little").bit_count() == len(each.slots)
    epochs = [plan.config_epoch for plan in all_plans if not plan.is_replica]
    assert sorted(epochs) == [1, 2, 3]


def test_node_options_without_presets_contain_only_essential_directives() -> None:
    options = dict(node_directives(make_node_plans()[0], 700, [], presets=False))
    assert options.pop("appendonly") == "no"
    own = {name for name in options if not name.startswith("cluster-")}
    assert own == {"port", "bind", "dir", "logfile"}


def test_user_supplied_node_options_override_presets() -> None:
    options = node_directives(make_node_plans()[0], 700, [("save", "60 1")])
    assert dict(options)["save"] == "60 1"
    assert dict(options)["cluster-node-timeout"] == "700"
    assert dict(options)["cluster-announce-port"] == "2000"


@pytest.mark.parametrize(("primaries", "replicas"), [(0, 0), (1001, 0), (3, -1)])
def test_invalid_primary_or_replica_count_is_rejected(primaries: int, replicas: int) -> None:
    with pytest.raises(LocalServerError):
        check_shape(primaries, replicas)


@pytest.mark.parametrize(
    ("extra", "like_redis", "has_safeguards"),
    [
        ([], True, False),
        ([], False, True),
        ([("cluster-durable", "no")], True, False),
        ([("cluster-durable", "YES")], True, True),
        ([("cluster-join", "127.0.0.1:7001")], True, True),
    ],
)
def test_only_nodes_that_imitate_redis_have_no_safeguards(
    extra: list[tuple[str, str]], like_redis: bool, has_safeguards: bool
) -> None:
    options = node_directives(make_node_plans()[0], 700, extra, like_redis=like_redis)
    expected = ALL_SAFEGUARDS if has_safeguards else NO_SAFEGUARDS
    assert choose_safeguards(options, like_redis=like_redis) == expected
    assert ("cluster-refuse-stale-primary" not in dict(options)) == has_safeguards


@pytest.mark.parametrize("fast_failover", ["auto", "yes", "no"])
def test_clustrio_server_keeps_its_protections_with_the_directives_of_a_test_cluster(
    fast_failover: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def serve(config: Config, path: str, make_server: Callable[..., Server]) -> int:
        safeguards = make_server(config, RedisLog(), path).machine.parts[NodeContext].safeguards
        assert safeguards == ALL_SAFEGUARDS
        return gossip_config(config, 16_379, safeguards).level

    plan = evolve(make_node_plans()[0], directory=tmp_path)
    extra = [("cluster-fast-failover", fast_failover)]
    directives = node_directives(plan, 700, extra, like_redis=True)
    arguments = [arg for name, value in directives for arg in (f"--{name}", value)]
    monkeypatch.setattr(sys, "argv", ["clustrio-server", *arguments])
    monkeypatch.setattr(server_program, "serve", serve)
    assert server_program.main() == (
        Level.PROTECTIONS if fast_failover == "no" else Level.FAST_FAILOVER
    )
