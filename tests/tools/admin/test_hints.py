"""The commands in the admin CLI's hints are run as printed, and must solve the problem."""

import ast
import re
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
from attrs import evolve

from clustrio.node.platforms import shell
from clustrio.slots.address import Address
from clustrio.tools import admin as admin_package
from clustrio.tools.admin import cli
from clustrio.tools.admin.connection import Connection, ConnectionOptions
from clustrio.tools.admin.failures import AdminError
from clustrio.tools.admin.moving import SlotMover
from clustrio.tools.admin.options import command_line_with_overrides, parse_connection_options
from clustrio.tools.cli.cli import make_parser
from clustrio.tools.common.tls import TlsSettings
from clustrio.tools.local.cluster import LocalCluster
from clustrio.tools.local.node import Node, cluster_nodes_of, myself_of
from clustrio.tools.local.shape import NO_FAST_FAILOVER

from ...support.admin_commands import assert_keys_intact, new_cluster, slot_of, write_keys
from ...support.servers import start_clustrio
from ...support.waiting import wait_for
from .hints import HINT_COMMAND_PATTERN, HintRunner, make_cluster


@pytest.fixture(scope="module")
def shared_cluster() -> Iterator[LocalCluster]:
    """A cluster whose members don't change."""
    with make_cluster(3, 1) as cluster:
        yield cluster


@pytest.fixture
def new_node() -> Iterator[Node]:
    with make_cluster(1, formed=False) as cluster:
        yield cluster.node(1)


# --- building commands ----------------------------------------------------------------------------


def test_admin_cli_hints_contain_no_hardcoded_command_lines() -> None:
    fixed = []
    for path in Path(admin_package.__file__).parent.rglob("*.py"):
        tree = ast.parse(path.read_text("utf-8"))
        docstrings = {node.value for node in ast.walk(tree) if isinstance(node, ast.Expr)}
        fixed += [
            path.name
            for node in ast.walk(tree)
            if isinstance(node, ast.Constant) and node not in docstrings
            if re.search(r"clustrio (cluster [a-z]|cli )", str(node.value))
        ]
    # This one is a status line in `top`, which has no room for a complete command.
    assert fixed == ["dashboard.py"]


@pytest.mark.parametrize(
    "options",
    [
        [],
        ["--user", "the admin", "-a", "secret"],
        ["--askpass", "--tls", "--insecure"],
        ["--tls", "--sni", "cache.example", "--cacertdir", "my certificates"],
    ],
)
@pytest.mark.usefixtures("operator")
def test_hint_commands_keep_host_and_options_but_omit_password(options: list[str]) -> None:
    given = cli.make_subcommand_parser("check").parse_args(["[::2]:7000", *options])
    access = parse_connection_options(given)
    for line in (
        access.hint_command_line("check", Address("::2", 7000)),
        command_line_with_overrides(given),
    ):
        assert "secret" not in line
        parsed = cli.make_subcommand_parser("check").parse_args(shell.split(line)[3:])
        assert (parsed.address, parse_connection_options(parsed)) == (["[::2]:7000"], access)
    line = Connection(Address("::2", 7000), access).hint_cli_command_line("PING")
    parsed = make_parser().parse_args(shell.split(line)[2:])
    assert (parsed.seed_host, parsed.seed_port, parsed.command) == ("::2", 7000, ["PING"])
    assert parse_connection_options(parsed) == access


def test_hint_command_for_ip_address_passes_seed_hostname_as_sni() -> None:
    access = ConnectionOptions(tls=TlsSettings()).with_seed_tls_hostname(
        Address("cache.example", 7000)
    )
    assert access.cli_options("10.0.0.1") == ["--tls", "--sni", "cache.example"]
    assert access.cli_options("cache.example") == ["--tls"]
    assert evolve(access, password="from the environment", tls=None).cli_options() == []


def test_missing_or_ambiguous_node_argument_is_usage_error(operator: HintRunner) -> None:
    for name in ("del-node", "meet"):
        assert "an argument is missing" in operator.run(name, "127.0.0.1:1").assert_exit_code(2).err
    assert (
        "ambiguous"
        in operator.run("failover", "127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3")
        .assert_exit_code(2)
        .err
    )


def test_address_and_slots_in_the_wrong_form_get_a_suggestion(
    operator: HintRunner, capsys: pytest.CaptureFixture[str]
) -> None:
    assert "as 127.0.0.1:7009" in operator.run("meet", "127.0.0.1", 7009).assert_exit_code(2).err
    with pytest.raises(SystemExit):
        operator.run("reshard", "--slots", "0-99")
    assert "use --slot-ranges 0-99" in capsys.readouterr().err


def test_port_that_accepts_but_never_answers_may_be_the_bus_port(operator: HintRunner) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        port = silent.getsockname()[1]
        result = operator.run("check", f"127.0.0.1:{port}", "--connect-timeout", 0.1)
    assert f"the client port is probably {port - 10_000}" in result.assert_exit_code(1).err


@pytest.mark.slow
def test_reshard_hint_for_a_replica_never_moves_slots_to_their_source(
    operator: HintRunner, shared_cluster: LocalCluster
) -> None:
    source = shared_cluster.current_primaries()[0]
    (replica,) = shared_cluster.replicas_of(source)
    options = ("--from", source.address, "--to", replica.address, "--slots", 1, "--dry-run")
    refused = operator.run("reshard", source.address, *options).assert_exit_code(1)
    assert f"{source.address} -> " in operator.follow(refused).out


# --- following hints ------------------------------------------------------------------------------


@pytest.mark.slow
def test_add_node_hints_fix_swapped_addresses_and_rebalance_cluster(
    operator: HintRunner, new_node: Node
) -> None:
    with make_cluster(2) as cluster:
        seed = f"localhost:{cluster.node(1).port}"
        swapped = operator.run("add-node", seed, new_node.address).assert_exit_code(1)
        assert "the addresses are swapped" in swapped.err
        added = operator.follow(swapped)
        assert len(cluster_nodes_of(new_node)) == 3
        unbalanced = operator.run("rebalance", seed, "--weight", f"localhost:{new_node.port}=0.01")
        assert "already balanced" not in unbalanced.assert_exit_code().out
        assert not myself_of(new_node).slots
        operator.follow(unbalanced)
        assert 0 < len(myself_of(new_node).slots) < 100
        operator.follow(added)
        assert len(myself_of(new_node).slots) in (5461, 5462)


@pytest.mark.slow
def test_check_suggests_creating_cluster_for_unconfigured_node(operator: HintRunner) -> None:
    with make_cluster(2, formed=False) as cluster:
        first, second = cluster.nodes
        found = operator.run("check", first.address).assert_exit_code(1)
        assert f"{first.address} is not in a cluster yet" in found.out
        operator.follow(found, second)
        assert len(myself_of(first).slots) == len(myself_of(second).slots) == 8192


@pytest.mark.slow
def test_command_suggested_by_check_forgets_dead_replica(operator: HintRunner) -> None:
    with make_cluster(1, 1) as cluster:
        seed = cluster.node(1).address
        lost = cluster.kill(2).node
        found = operator.run("check", seed).assert_exit_code(1)
        assert f"start {lost.address} again; if it is permanently lost" in found.out
        forgotten = (
            operator.run_line(HINT_COMMAND_PATTERN.findall(found.out)[0]).assert_exit_code().out
        )
        assert f"{lost.address} was forgotten by 1 node\n" in forgotten
        operator.run("check", seed).assert_exit_code()


@pytest.mark.slow
def test_rebalance_and_fix_describe_their_plans_briefly(operator: HintRunner) -> None:
    with make_cluster(2) as cluster:
        first, second = cluster.addresses
        plan = ("rebalance", first, "--dry-run", "--threshold", 0)
        assert f"{first}: exactly its share" in operator.run(*plan).assert_exit_code().out
        cluster.migrate(0, to=2)
        assert f"{second}: 1 slot more than its share" in operator.run(*plan).assert_exit_code().out

        for node in cluster:
            node.call("CLUSTER", "DELSLOTSRANGE", 100, 199)
        *lines, _ = operator.run("fix", first).assert_exit_code().out.splitlines()
        assert lines == [
            "100 slots without an owner or keys: 100-199",
            f"  assign 100 slots to {first}: 100-199",
        ]


@pytest.mark.slow
def test_cli_hints_reset_node_of_other_cluster_and_add_missing_replica(
    operator: HintRunner, new_node: Node
) -> None:
    with make_cluster(2, 1) as cluster:
        seed, primary, replica = (cluster.node(number) for number in (1, 2, 4))
        new_node.call("CLUSTER", "ADDSLOTS", 1)
        foreign = operator.run(
            "add-node", replica.address, new_node.address, "--replica"
        ).assert_exit_code(1)
        assert "RESET" not in foreign.err
        operator.follow(
            operator.run("add-node", new_node.address, seed.address).assert_exit_code(1)
        )
        assert not myself_of(new_node).slots

        foreign = operator.run("create", replica.address).assert_exit_code(1)
        assert (
            primary.address
            in operator.run_line(HINT_COMMAND_PATTERN.findall(foreign.err)[0])
            .assert_exit_code()
            .out
        )
        leave = HINT_COMMAND_PATTERN.findall(foreign.err)[-1]
        assert "--allow-no-replica" in operator.run_line(leave).assert_exit_code(1).err
        operator.run_line(f"{leave} --allow-no-replica").assert_exit_code()
        assert len(cluster_nodes_of(replica)) == 1

        advised = operator.run("check", seed.address).assert_exit_code()
        assert "no problems found, but " in advised.out
        assert f"no-replica: {primary.address} has no replica" in advised.out
        refused = operator.run("failover", primary.address).assert_exit_code(1)
        assert "--replica-of" in refused.err
        line = next(
            line for line in HINT_COMMAND_PATTERN.findall(advised.out) if "--replica" in line
        )
        operator.run_line(line, new_node).assert_exit_code()
        assert myself_of(new_node).primary_id == primary.node_id
        assert "no-replica" not in operator.run("check", seed.address).assert_exit_code().out
        # This hint adds the same replica, which is then already there.
        operator.follow(refused, new_node)


@pytest.mark.slow
def test_check_hint_ends_the_wait_of_a_restarted_replica(operator: HintRunner) -> None:
    options = {**NO_FAST_FAILOVER, "appendonly": "yes"}
    with LocalCluster(3, 1, mode="processes", like_redis=False, options=options) as cluster:
        primary = cluster.primary_of("key")
        (replica,) = cluster.replicas_of(primary)
        seed = next(node for node in cluster.current_primaries() if node is not primary)
        primary.call("SET", "key", "value")
        wait_for(lambda: replica.call("DBSIZE"))
        for node in (replica, primary):
            cluster.stop(node)
        cluster.restart(replica, wait=False)
        wait = f"{replica.address} has restarted, and waits until {primary.address}, which may"
        wait_for(lambda: wait in operator.run("check", seed.address).out)
        hint = operator.run("check", seed.address).assert_exit_code(1).out.partition("next:")[2]
        command = HINT_COMMAND_PATTERN.findall(hint)[0]
        assert command.endswith("--force")
        operator.run_line(command).assert_exit_code()
        assert myself_of(replica).slots


@pytest.mark.slow
def test_check_warns_about_a_bus_that_other_machines_can_join(operator: HintRunner) -> None:
    with start_clustrio("--cluster-enabled", "yes") as server:
        address = f"127.0.0.1:{server.port}"
        operator.run("call", address, "CONFIG", "SET", "bind", "0.0.0.0").assert_exit_code()
        assert "open-bus" not in operator.run("check", address).out
        operator.run("call", address, "CONFIG", "SET", "protected-mode", "no").assert_exit_code()
        assert "warning: open-bus" in operator.run("check", address).out


@pytest.mark.slow
def test_check_hint_promotes_replica_of_wiped_primary_without_losing_keys(
    operator: HintRunner,
) -> None:
    with make_cluster(3, 1) as cluster:
        primary = cluster.primary_of("key")
        (replica,) = cluster.replicas_of(primary)
        seed = next(node for node in cluster.current_primaries() if node is not primary)
        primary.call("SET", "key", "value")
        wait_for(lambda: replica.call("DBSIZE"))
        old_id = primary.node_id
        # Otherwise, the replica takes over by itself if the wiped node is slow to restart.
        replica.call("CONFIG", "SET", "cluster-replica-no-failover", "yes")
        cluster.wipe(primary)
        wait_for(lambda: "orphan" in operator.run("check", seed.address).out)
        hint = operator.run("check", seed.address).assert_exit_code(1).out.partition("next:")[2]
        assert "cluster fix" not in hint
        for args in (("fix",), ("del-node", replica.address), ("del-node", old_id)):
            refused = operator.run(args[0], seed.address, *args[1:], "--yes").assert_exit_code(1)
            assert "--allow-data-loss" in refused.err
        operator.run_line(HINT_COMMAND_PATTERN.findall(hint)[0]).assert_exit_code()
        wait_for(lambda: myself_of(replica).slots)
        assert replica.call("DBSIZE") == 1


@pytest.mark.slow
def test_add_node_reports_existing_members_role_without_changing_it(
    operator: HintRunner, shared_cluster: LocalCluster
) -> None:
    seed, other, replica = (shared_cluster.node(number).address for number in (1, 2, 6))
    for args in ([], ["--replica", "--primary-id", other]):
        refused = operator.run("add-node", replica, seed, *args).assert_exit_code(1)
        assert f"already a member, as a replica of {shared_cluster.node(3).address}" in refused.err
        assert replica in operator.follow(refused).out
    assert "a primary with 5," in operator.run("add-node", other, seed).assert_exit_code(1).err
    operator.run("add-node", replica, seed, "--replica").assert_exit_code()
    assert myself_of(shared_cluster.node(6)).primary_id == shared_cluster.node(3).node_id


@pytest.mark.slow
@pytest.mark.parametrize("failure", [KeyboardInterrupt(), AdminError("stopped", "try again")])
def test_hint_of_interrupted_reshard_moves_only_remaining_slots(
    operator: HintRunner,
    shared_cluster: LocalCluster,
    monkeypatch: pytest.MonkeyPatch,
    failure: Exception,
) -> None:
    move_slot = SlotMover.move_slot
    target = shared_cluster.node(2)
    before = len(myself_of(target).slots)

    def move_three(mover: SlotMover, *arguments: object) -> None:
        if mover.stats.moved_slot_count == 3:
            raise failure
        move_slot(mover, *arguments)  # type: ignore[arg-type]

    args = (shared_cluster.node(1).address, "--to", f"localhost:{target.port}", "--method=keys")
    with monkeypatch.context() as patch:
        patch.setattr(SlotMover, "move_slot", move_three)
        stopped = operator.run("reshard", *args, "--slots=5", "--quiet").assert_exit_code(1)
    shared_cluster.wait_for_ok()
    operator.follow(stopped)
    assert len(myself_of(target).slots) == before + 5


@pytest.mark.slow
def test_command_suggested_by_check_closes_open_slot(
    operator: HintRunner, shared_cluster: LocalCluster
) -> None:
    written = write_keys(shared_cluster, 1)
    shared_cluster.open_slot(slot_of("key:0"), to=3)
    for node in shared_cluster:
        node.call("ACL", "SETUSER", "admin", "on", ">secret", "~*", "+@all")
    login = ("--user", "admin", "-a", "secret")
    found = operator.run("check", shared_cluster.node(1).address, *login).assert_exit_code(1)
    hint = HINT_COMMAND_PATTERN.findall(found.out.partition("next:")[2])[0]
    assert hint == f"cluster fix {shared_cluster.node(1).address} --user admin --askpass", found.out
    operator.run_line(hint).assert_exit_code()
    operator.run("check", shared_cluster.node(1).address).assert_exit_code()
    assert_keys_intact(shared_cluster, written)


@pytest.mark.slow
def test_check_hints_for_settings_leave_unrelated_settings_unchanged(
    operator: HintRunner, shared_cluster: LocalCluster
) -> None:
    seed, replica, other = (shared_cluster.node(number) for number in (1, 4, 5))

    def setting(node: Node, name: str) -> object:
        return node.call_list("CONFIG", "GET", name)[1]

    for node in (replica, other):
        node.call("CONFIG", "SET", "cluster-replica-no-failover", "yes")
    lines = HINT_COMMAND_PATTERN.findall(operator.run("check", seed.address).assert_exit_code().out)
    (line,) = (line for line in lines if f" -p {replica.port} " in line)
    operator.run_line(line).assert_exit_code()
    assert [setting(n, "cluster-replica-no-failover") for n in (replica, other)] == [b"no", b"yes"]

    other.call("ACL", "SETUSER", "extra")
    compared = operator.run_line(
        HINT_COMMAND_PATTERN.findall(operator.run("check", seed.address).out)[0]
    )
    operator.follow(compared.assert_exit_code(1))
    assert b"extra" not in other.call_list("ACL", "USERS")
    assert setting(other, "cluster-replica-no-failover") == b"yes"
    other.call("CONFIG", "SET", "cluster-replica-no-failover", "no")

    other.call("CONFIG", "SET", "cluster-node-timeout", 100_000)
    operator.follow(operator.run("check", seed.address).assert_exit_code())
    assert "slow-failover" not in operator.run("check", seed.address).assert_exit_code().out


@pytest.mark.slow
def test_failover_and_reshard_hints_target_intended_node(
    operator: HintRunner, shared_cluster: LocalCluster
) -> None:
    seed, primary, replica = (shared_cluster.node(number).address for number in (1, 2, 5))
    forced = operator.run("failover", seed, replica, "--force", "--dry-run").assert_exit_code(1)
    assert f"{replica} takes over from {primary}" in operator.follow(forced).out
    refused = operator.run(
        "reshard", seed, "--to", replica, "--slots", 1, "--dry-run"
    ).assert_exit_code(1)
    assert f"-> {primary}: 1 slot" in operator.follow(refused).out


@pytest.mark.slow
def test_cli_hints_replace_dead_primaries_with_and_without_replica(operator: HintRunner) -> None:
    with make_cluster(3, 1) as cluster:
        seed = cluster.node(1).address
        cluster.node(5).call("CONFIG", "SET", "cluster-replica-no-failover", "yes")
        lost = cluster.kill(2).node
        refused = operator.run("del-node", seed, lost.address).assert_exit_code(1)
        assert (
            HINT_COMMAND_PATTERN.findall(refused.err)[0]
            in operator.run("check", seed).assert_exit_code(1).out
        )
        operator.follow(refused)
        assert myself_of(cluster.node(5)).slots
        # Following the hint a second time must not start another failover.
        operator.run_line(HINT_COMMAND_PATTERN.findall(refused.err)[0]).assert_exit_code(1)
        operator.run("del-node", seed, lost.address).assert_exit_code()

        cluster.kill(6)
        lost = cluster.kill(3).node
        refused = operator.run("del-node", seed, lost.address).assert_exit_code(1)
        assert "--allow-data-loss" in refused.err
        refused = operator.run("failover", seed, lost.address).assert_exit_code(1)
        # The exit code is 1, because the lost nodes are still members.
        assert (
            "slots repaired" in operator.run_line(HINT_COMMAND_PATTERN.findall(refused.err)[0]).out
        )
        operator.run("del-node", seed, lost.address).assert_exit_code()


@pytest.mark.slow
def test_replicate_hint_drains_primary_without_losing_keys(operator: HintRunner) -> None:
    with make_cluster(2) as cluster:
        written = write_keys(cluster, 20)
        seed, owner = cluster.addresses
        operator.follow(operator.run("replicate", seed, owner, seed).assert_exit_code(1))
        assert len(myself_of(cluster.node(1)).slots) == 16_384
        assert cluster.node(1).call("DBSIZE") == len(written)


@pytest.mark.slow
def test_commands_suggested_by_backup_repair_open_and_unassigned_slots(
    operator: HintRunner, tmp_path: Path
) -> None:
    with make_cluster(2) as cluster:
        backup = ("backup", cluster.node(1).address, tmp_path / "backup")
        cluster.open_slot(0, to=2)
        operator.follow(operator.run(*backup, "--timeout", 0.1).assert_exit_code(1))
        for node in cluster:
            node.call("CLUSTER", "DELSLOTS", 1)
        operator.follow(operator.run(*backup, "--timeout", 0.1).assert_exit_code(1))
        cluster.wait_for_ok()
        operator.run(*backup).assert_exit_code()


@pytest.mark.slow
@pytest.mark.redis_server
def test_command_suggested_by_hotkeys_enables_access_counting_on_redis(
    operator: HintRunner,
) -> None:
    with new_cluster("redis", 1) as cluster:
        write_keys(cluster, 1)
        operator.follow(operator.run("hotkeys", cluster.node(1).address).assert_exit_code(1))
        operator.run("hotkeys", cluster.node(1).address).assert_exit_code()
