"""No mistyped argument loses keys or replicas, even with --yes."""

import re
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import combinations
from pathlib import Path

import pytest

from clustrio import Server
from clustrio.slots.address import Address
from clustrio.slots.plan_fix import NodeView, unreachable_key_holders
from clustrio.slots.slotset import SlotSet
from clustrio.tools.admin import cli
from clustrio.tools.admin.options import command_line_with_overrides
from clustrio.tools.common.urls import ServerUrl, parse_url
from clustrio.tools.discovery.node_names import is_target
from clustrio.tools.local.cluster import LocalCluster
from clustrio.tools.local.node import cluster_nodes_of, myself_of

from ...support.admin_commands import run_admin, write_keys
from ...support.waiting import wait_for
from .hints import HintRunner, make_cluster

_READ_ONLY = {"check", "nodes", "info", "slots", "top", "watch", "bigkeys", "hotkeys", "diff"}
#: A command line for every other subcommand. The test makes mistakes in the capitalized arguments.
_ARGUMENTS = {
    "add-node": "EMPTY PRIMARY",
    "backup": "PRIMARY PATH",
    "call": "PRIMARY ping",
    "create": "EMPTY PRIMARY",
    "del-node": "PRIMARY REPLICA",
    "failover": "PRIMARY REPLICA --takeover",
    "fix": "PRIMARY --no-search",
    "import": "PRIMARY --from STANDALONE",
    "meet": "PRIMARY EMPTY",
    "rebalance": "PRIMARY",
    "replicate": "PRIMARY REPLICA SECOND",
    "reshard": "PRIMARY --from PRIMARY --to SECOND --slots 1",
    "restore": "PRIMARY PATH",
    "retire": "PRIMARY REPLICA",
    "set-timeout": "PRIMARY 9000",
    "shape": "PRIMARY --replicas=0",
    "sync": "PRIMARY --from SECOND --only user",
}
_KEY_COUNT = 20


@pytest.fixture(scope="module")
def foreign() -> Iterator[LocalCluster]:
    with make_cluster(1) as cluster:
        write_keys(cluster, _KEY_COUNT)
        yield cluster


@pytest.fixture(scope="module")
def shared() -> Iterator[LocalCluster]:
    with make_cluster(2, 1) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared: LocalCluster) -> LocalCluster:
    """Two shards with replicas and keys. Node 5 is a dead member."""
    if len(shared.nodes) != 5 or {*cluster_nodes_of(shared.node(1))} != {n.node_id for n in shared}:
        shared.reset()
        write_keys(shared, _KEY_COUNT)
        shared.add_node().kill()
    return shared


def _mistakes(template: str, values: dict[str, str]) -> Iterator[list[str]]:
    parts = template.split()
    args = [values.get(part, part) for part in parts]
    places = [at for at, part in enumerate(parts) if part in values]
    for at in (at for at in places if parts[at] != "PATH"):
        for wrong in (values["FOREIGN"], values["DEAD"], "2"):
            yield [*args[:at], wrong, *args[at + 1 :]]
    yield [arg.replace("127.0.0.1", "localhost") for arg in args]
    for one, other in combinations(places if places[1:] else range(len(args[:2])), 2):
        yield [args[{one: other, other: one}.get(at, at)] for at in range(len(args))]


def _has_all_keys_twice(cluster: LocalCluster) -> bool:
    owners = cluster.current_primaries()
    replicas = [node for node in cluster if node.is_up and node.role == "replica"]
    copies = {myself_of(node).primary_id: node.info("keyspace") for node in replicas}
    return sum(node.call_int("DBSIZE") for node in owners) == _KEY_COUNT and all(
        copies.get(node.node_id) == node.info("keyspace") for node in owners
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted({*cli.SUBCOMMANDS, *cli.ALIASES} - _READ_ONLY))
def test_mistaken_arguments_lose_nothing_and_refusals_suggest_a_next_step(
    name: str, cluster: LocalCluster, foreign: LocalCluster, operator: HintRunner, tmp_path: Path
) -> None:
    yes = ["--yes"] if "--yes" in cli.make_subcommand_parser(name).format_help() else []
    roles = "PRIMARY", "SECOND", "REPLICA", "UNUSED", "DEAD"
    values = dict(zip(roles, cluster.addresses, strict=True))
    values |= {"FOREIGN": foreign.addresses[0], "PATH": str(tmp_path / "backup")}
    if name == "restore":
        run_admin("backup", values["FOREIGN"], values["PATH"]).assert_exit_code()
    with ExitStack() as stack:
        if "EMPTY" in _ARGUMENTS[name]:
            empty = stack.enter_context(make_cluster(1, formed=False))
            values["EMPTY"] = empty.addresses[0]
        if "STANDALONE" in _ARGUMENTS[name]:
            values["STANDALONE"] = stack.enter_context(Server()).url
        for args in _mistakes(_ARGUMENTS[name], values):
            if values.get("EMPTY") in args and values["FOREIGN"] in args:
                args.append("--dry-run")  # This is valid, and would use up the empty node.
            result = operator.run(name, *args, *yes, *["--timeout=0.1"] * (name == "retire"))
            output = result.out + result.err
            assert not result.code or re.search(r"next: |: (expected|give|start|use) ", output), (
                output
            )
            assert len(cluster_nodes_of(foreign.node(1))) == 1, args
            assert foreign.node(1).call("DBSIZE") == _KEY_COUNT, args
            wait_for(lambda: _has_all_keys_twice(cluster))


@pytest.mark.slow
def test_number_does_not_select_node_whose_id_starts_with_it(
    cluster: LocalCluster, operator: HintRunner
) -> None:
    seed = cluster.addresses[0]
    node_id = cluster.node(3).node_id
    assert "no node matches" in operator.run("failover", seed, node_id[:5], "--dry-run").err
    operator.run("failover", seed, node_id[:6], "--dry-run").assert_exit_code()


@pytest.mark.slow
def test_key_names_its_primary_in_any_cluster(cluster: LocalCluster, operator: HintRunner) -> None:
    seed = cluster.addresses[0]
    owner = cluster.primary_of("cart:1")
    other = next(node for node in cluster.current_primaries() if node is not owner)
    move = ("--from", "key:cart:1", "--to", other.address, "--slots", "1", "--dry-run")
    planned = operator.run("reshard", seed, *move).assert_exit_code()
    assert f"{owner.address} -> {other.address}" in planned.out
    assert "in a local cluster" in operator.run("failover", seed, "--from", "primary:1").err


def test_host_that_is_named_like_a_role_is_an_address() -> None:
    assert is_target("primary:1")
    assert not is_target("primary:6379")


@pytest.mark.slow
def test_del_node_refuses_to_move_keys_that_the_target_would_evict(operator: HintRunner) -> None:
    with make_cluster(2) as cluster:
        target, source = cluster.nodes
        source.call("SET", "key", "x" * 4_000_000)
        limit = int(target.info("memory")["used_memory"]) + 1_000_000
        target.call("CONFIG", "SET", "maxmemory", limit, "maxmemory-policy", "allkeys-lru")
        refused = operator.run("del-node", *cluster.addresses, "--yes").assert_exit_code(1)
        assert "would evict keys" in refused.err
        assert len(myself_of(source).slots) == 8192


@pytest.mark.slow
def test_meet_reports_different_cluster_secret(foreign: LocalCluster, operator: HintRunner) -> None:
    with make_cluster(1, formed=False) as empty:
        empty.node(1).call("CONFIG", "SET", "cluster-secret", "0123456789abcdef" * 2)
        refused = operator.run("meet", *foreign.addresses, *empty.addresses).assert_exit_code(1)
    assert "the same cluster-secret" in refused.err


def test_create_explains_protected_mode(operator: HintRunner) -> None:
    def reject(listener: socket.socket) -> None:
        with listener.accept()[0] as client:
            client.recv(1024)
            client.sendall(b"-DENIED Clustrio is in protected mode\r\n")

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
        pool.submit(reject, listener)
        refused = operator.run("create", f"127.0.0.1:{listener.getsockname()[1]}")
    assert "--cluster-secret" in refused.assert_exit_code(1).err


def test_create_rejects_mix_of_loopback_and_remote_addresses(operator: HintRunner) -> None:
    refused = operator.run("create", "localhost:1", "node.invalid:1").assert_exit_code(2)
    assert "external address" in refused.err


def test_dead_import_target_blocks_repairs_unless_it_was_replaced() -> None:
    source = NodeView("source", SlotSet().complement(), migrating={1: "dead"})
    views = [source, NodeView("dead", is_reachable=False)]
    assert unreachable_key_holders(views) == ["dead"]
    assert unreachable_key_holders([*views, NodeView("new", key_count_by_slot={1: 5})]) == []


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (":7000", ServerUrl(Address("127.0.0.1", 7000))),
        ("::1:7000", ServerUrl(Address("::1", 7000))),
        ("host:7000@17000", ServerUrl(Address("host", 7000))),
        ("redis://host", ServerUrl(Address("host", 6379))),
        ("rediss://ann:p%40ss@[::1]:1/2", ServerUrl(Address("::1", 1), "ann", "p@ss", True, 2)),
    ],
)
def test_parse_url_accepts_addresses_and_urls(text: str, expected: ServerUrl) -> None:
    assert parse_url(text) == expected


def test_hint_replaces_credentials_in_url_with_options() -> None:
    options = cli.make_subcommand_parser("check").parse_args(["redis://ann:secret@host:1"])
    assert command_line_with_overrides(options).endswith(" redis://host:1 --user ann --askpass")
