"""A copy whose files are corrupt, edited or restored never silently replaces an intact one."""

import re
from copy import deepcopy
from random import Random

import pytest

from clustrio.tools.dev.sim.cluster.cluster import Node

from .conftest import SimulatedClusterFactory
from .steps import (
    FAST,
    STANDALONE,
    aof_files,
    durable,
    edit_aof,
    recover,
    set_aside_data,
    shard_of,
    start_pair,
    stop,
)

FLUSHALL = b"*1\r\n$8\r\nFLUSHALL\r\n"
AUTHORITATIVE_STEP = "--cluster-refuse-stale-primary no"

both_kinds = pytest.mark.parametrize(
    "kind", ["classic", pytest.param("managed", marks=pytest.mark.nightly)]
)


def assert_set_aside_data_is_reported(node: Node) -> None:
    fields = node.info("cluster")
    assert int(fields["cluster_set_aside_files"]) == len(node.disk.list_directory("set-aside"))
    assert int(fields["cluster_set_aside_bytes"]) == len(set_aside_data(node))


@pytest.mark.ci_cases("value-*-classic", "syntax-replica-classic")
@both_kinds
@pytest.mark.parametrize("role", ["primary", "replica"])
@pytest.mark.parametrize("damage", [b"balance=900", b"balance=9000"], ids=["value", "syntax"])
def test_corrupt_copy_is_set_aside_and_repaired(
    simulate: SimulatedClusterFactory, kind: str, role: str, damage: bytes
) -> None:
    cluster, primary, replica = start_pair(simulate, kind)
    cluster.call("SET", "key", "balance=100")
    victim = primary if role == "primary" else replica
    stop(cluster, victim)
    edit_aof(victim, b"balance=100", damage)
    recover(cluster)
    assert primary.string_values() == replica.string_values() == {"key": b"balance=100"}
    assert damage in set_aside_data(victim)
    assert_set_aside_data_is_reported(victim)


def test_delayed_snapshot_of_corrupt_copy_finishes(simulate: SimulatedClusterFactory) -> None:
    cluster, primary, replica = start_pair(simulate, "classic", rdb_key_save_delay=8000)
    cluster.write_keys(5)
    cluster.call("SET", "key", "balance=100")
    stop(cluster, replica)
    edit_aof(replica, b"balance=100", b"balance=9000")
    recover(cluster)
    assert replica.string_values() == primary.string_values()


@pytest.mark.parametrize("is_in_base", [False, True])
def test_only_copy_loads_with_one_warning_and_outranks_empty_replica(
    simulate: SimulatedClusterFactory, is_in_base: bool
) -> None:
    cluster, primary, replica = start_pair(simulate, "classic", aof_use_rdb_preamble="no")
    cluster.call("SET", "key", "balance=100")
    if is_in_base:
        primary.call("BGREWRITEAOF")
        assert cluster.run_until_logged("rewrite finished successfully")
    stop(cluster, replica, primary)
    replica.rename_aof_directory()
    edit_aof(primary, b"balance=100", b"balance=900")
    for _ in range(2):
        recover(cluster)
        assert primary.string_values() == replica.string_values() == {"key": b"balance=900"}
        assert len(cluster.log_lines_containing("Wrong checksum")) == 1
        stop(cluster, replica, primary)


@both_kinds
@pytest.mark.parametrize("is_authoritative", [False, True])
def test_undone_flushall_only_counts_after_the_documented_step(
    simulate: SimulatedClusterFactory, kind: str, is_authoritative: bool
) -> None:
    cluster, primary, replica = start_pair(simulate, kind)
    cluster.call("SET", "key", "precious")
    primary.call("FLUSHALL")
    stop(cluster, replica, primary)
    edit_aof(primary, FLUSHALL, b"")
    primary.start(cluster_refuse_stale_primary="no" if is_authoritative else "yes")
    recover(cluster)
    expected = {"key": b"precious"} if is_authoritative else {}
    assert primary.string_values() == replica.string_values() == expected
    assert cluster.log_lines_containing(AUTHORITATIVE_STEP)
    assert is_authoritative or b"precious" in set_aside_data(primary)


@pytest.mark.parametrize("keeps_checksums", [True, False])
def test_undone_flushall_reaches_replica_of_standalone_primary(
    simulate: SimulatedClusterFactory, keeps_checksums: bool
) -> None:
    cluster = simulate(formed=False, shards=1, replicas=1, **STANDALONE)
    primary, replica = cluster.nodes
    cluster.run(0.5)
    replica.call("REPLICAOF", primary.ip, 6379)
    cluster.run(1)
    primary.call("SET", "key", "precious")
    primary.call("FLUSHALL")
    stop(cluster, primary)
    edit_aof(primary, FLUSHALL, b"")
    for data in () if keeps_checksums else aof_files(primary).values():
        data[:] = b"".join(line for line in data.splitlines(True) if not line.startswith(b"#CRC"))
    primary.start()
    assert cluster.run_until(lambda: replica.string_values() == {"key": b"precious"}, 5)


@pytest.mark.ci_cases("False-no-*", "False-yes-managed", "True-no-managed", "True-yes-classic")
@pytest.mark.parametrize("kind", ["classic", "managed"])
@pytest.mark.parametrize("appendonly", ["no", "yes"])
@pytest.mark.parametrize("is_authoritative", [False, True])
def test_restored_backup_is_set_aside_unless_it_is_made_authoritative(
    simulate: SimulatedClusterFactory, kind: str, appendonly: str, is_authoritative: bool
) -> None:
    cluster, primary, replica = start_pair(simulate, kind, appendonly=appendonly, save="3600 1")
    cluster.call("SET", "key", "precious")
    primary.call("SAVE")
    backup = primary.disk.copy_data_files()
    cluster.call("SET", "key", "mistake")
    stop(cluster, replica, primary)
    primary.disk.restore_data_files(backup)
    primary.start(cluster_refuse_stale_primary="no" if is_authoritative else "yes")
    recover(cluster)
    expected = {"key": b"precious" if is_authoritative else b"mistake"}
    assert primary.string_values() == replica.string_values() == expected
    loser, value = (replica, b"mistake") if is_authoritative else (primary, b"precious")
    assert value in set_aside_data(loser)
    assert cluster.log_lines_containing(AUTHORITATIVE_STEP)


def test_only_copy_with_corrupt_length_starts_and_keeps_the_rest_of_the_file(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = simulate.classic(0, **FAST)
    (node,) = cluster.nodes
    cluster.call("SET", "key", "value")
    cluster.call("SET", "large", "x" * 1000)
    cluster.call("SET", "last", "precious")
    stop(cluster, node)
    edit_aof(node, b"$1000", b"$9000")
    node.start()
    assert cluster.run_until_logged("rewrite finished successfully", 5)
    assert node.string_values() == {"key": b"value"}
    assert b"precious" in set_aside_data(node)
    assert_set_aside_data_is_reported(node)


def test_node_answers_and_can_stop_while_it_sets_unreadable_files_aside(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster, primary, replica = start_pair(simulate, "classic")
    cluster.write_keys(5)
    cluster.call("SET", "key", "precious")
    stop(cluster, replica)
    edit_aof(replica, b"SET\r\n$3", b"SAT\r\n$3")
    replica.start(rdb_key_save_delay=1_000_000)
    assert cluster.run_until(lambda: "/data/set-aside/partial.tmp" in replica.disk.files, 2)
    assert replica.info("persistence")["loading"] == "1"
    stop(cluster, replica)
    assert replica.process.exit_code == 0
    replica.start(rdb_key_save_delay=0)
    recover(cluster)
    assert replica.string_values() == primary.string_values()
    assert b"precious" in set_aside_data(replica)


@both_kinds
def test_replica_keeps_unreadable_files_while_its_primary_is_down(
    simulate: SimulatedClusterFactory, kind: str
) -> None:
    cluster, primary, replica = start_pair(simulate, kind)
    cluster.call("SET", "key", "precious")
    stop(cluster, replica, primary)
    edit_aof(replica, b"SET", b"SAT")
    replica.start()
    assert cluster.run_until(lambda: replica.process.exit_code == 1, 5)
    edit_aof(replica, b"SAT", b"SET")
    replica.start()
    assert cluster.run_until(lambda: replica.string_values() == {"key": b"precious"}, 5)


def replace_aof_as_redis(node: Node, commands: bytes) -> None:
    for path, data in aof_files(node).items():
        if path.endswith(".aof"):
            data[:] = commands if "incr" in path else b""
        elif path.endswith(".manifest"):
            del data[data.index(b"#") :]


@pytest.mark.parametrize("is_rewritten", [True, False])
def test_stale_replica_does_not_take_over_after_redis_wrote_the_aofs(
    simulate: SimulatedClusterFactory, is_rewritten: bool
) -> None:
    cluster, primary, replica = start_pair(simulate, "classic", aof_use_rdb_preamble="no")
    cluster.call("SET", "key", "old")
    replica.call("BGREWRITEAOF")
    assert cluster.run_until_logged("rewrite finished successfully")
    stop(cluster, replica, primary)
    command = b"*3\r\n$3\r\nSET\r\n$3\r\nkey\r\n$3\r\n%b\r\n"
    (log,) = [bytes(data) for path, data in aof_files(primary).items() if "incr" in path]
    replace_aof_as_redis(primary, (b"" if is_rewritten else log) + command % b"new")
    replace_aof_as_redis(replica, command % b"old" * 100)
    for node in cluster.nodes:  # Redis gives the shard a new ID.
        data = node.disk.files["/data/nodes.conf"]
        data[:], count = re.subn(rb"(shard-id:\w+) \w+", rb"\1 " + b"a" * 40, data)
        assert count == 2
    recover(cluster)
    assert primary.string_values() == replica.string_values() == {"key": b"new"}


@pytest.mark.parametrize(
    ("is_from_redis", "is_renamed"), [(True, False), (True, True), (False, False)]
)
def test_commands_after_the_history_only_outrank_a_replica_if_redis_wrote_them(
    simulate: SimulatedClusterFactory, is_from_redis: bool, is_renamed: bool
) -> None:
    cluster, primary, replica = start_pair(simulate, "classic")
    for _ in range(2):  # Each start raises the term.
        stop(cluster, replica, primary)
        recover(cluster)
    cluster.call("SET", "key", "first")
    ((path, log),) = [(p, bytes(data)) for p, data in aof_files(primary).items() if "incr" in p]
    # Redis's pings also advance the offset of a replica, but aren't in any AOF.
    cluster.call("SET", "key", "x" * 100)
    stop(cluster, replica)
    primary.kill()
    if is_renamed:  # Only the replica has recorded the ID that Redis gave the shard.
        record = re.findall(rb"#HISTORY:\w+(:.*\n)", log)[-1]
        log += b"#HISTORY:" + b"a" * 40 + record
    primary.disk.files[path][:] = log + b"*3\r\n$3\r\nSET\r\n$3\r\nkey\r\n$3\r\nnew\r\n"
    if is_from_redis:
        data = primary.disk.files["/data/nodes.conf"]
        data[:] = re.sub(rb"vars history-.*\n", b"", data)
    recover(cluster)
    expected = {"key": b"new" if is_from_redis else b"x" * 100}
    assert primary.string_values() == replica.string_values() == expected


@both_kinds
@pytest.mark.parametrize("does_primary_save", [False, True])
def test_manual_snapshot_of_a_cache_replica_never_outranks_its_primary(
    simulate: SimulatedClusterFactory, kind: str, does_primary_save: bool
) -> None:
    cluster, primary, replica = start_pair(simulate, kind, appendonly="no")
    cluster.call("SET", "key", "value")
    cluster.run(0.1)
    replica.call("SAVE")
    primary.call(*("SAVE",) if does_primary_save else ("DEL", "key"))
    stop(cluster, replica, primary)
    recover(cluster)
    expected = {"key": b"value"} if does_primary_save else {}
    assert primary.string_values() == replica.string_values() == expected
    assert primary.info("stats")["sync_full"] == ("0" if does_primary_save else "1")
    assert (b"value" in set_aside_data(replica)) != does_primary_save


@pytest.mark.parametrize("is_from_redis", [True, False])
def test_primary_without_history_only_outranks_its_replica_if_its_aof_is_intact(
    simulate: SimulatedClusterFactory, is_from_redis: bool
) -> None:
    cluster, primary, replica = start_pair(simulate, "classic", aof_use_rdb_preamble="no")
    cluster.call("SET", "key", "first")
    stop(cluster, replica)
    primary.kill()
    if is_from_redis:
        replace_aof_as_redis(primary, b"*3\r\n$3\r\nSET\r\n$3\r\nkey\r\n$5\r\nother\r\n")
    else:
        edit_aof(primary, b"first", b"other")
    recover(cluster)
    expected = {"key": b"other" if is_from_redis else b"first"}
    assert primary.string_values() == replica.string_values() == expected
    assert (b"first" in set_aside_data(replica)) == is_from_redis


def test_replica_that_ran_standalone_does_not_outrank_its_primary(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster, primary, replica = start_pair(simulate, "classic")
    cluster.call("SET", "key", "precious")
    stop(cluster, replica, primary)
    replica.start(cluster_enabled="no")
    cluster.run(0.2)
    assert replica.call("FLUSHALL") == b"OK"
    stop(cluster, replica)
    replica.start(cluster_enabled="yes")
    recover(cluster)
    assert primary.string_values() == replica.string_values() == {"key": b"precious"}


@pytest.mark.parametrize("is_authoritative", [False, True])
def test_backup_copied_over_the_aof_base_counts_as_an_edit(
    simulate: SimulatedClusterFactory, is_authoritative: bool
) -> None:
    cluster, primary, replica = start_pair(simulate, "classic")
    cluster.call("SET", "key", "old")
    primary.call("SAVE")
    cluster.call("SET", "key", "new")
    primary.call("BGREWRITEAOF")
    assert cluster.run_until_logged("rewrite finished successfully")
    stop(cluster, replica, primary)
    (base,) = [data for path, data in aof_files(primary).items() if ".base." in path]
    base[:] = primary.disk.read("dump.rdb")
    primary.start(cluster_refuse_stale_primary="no" if is_authoritative else "yes")
    recover(cluster)
    expected = {"key": b"old" if is_authoritative else b"new"}
    assert primary.string_values() == replica.string_values() == expected
    assert cluster.log_lines_containing(AUTHORITATIVE_STEP)


def test_first_start_with_appendonly_loads_the_snapshot(simulate: SimulatedClusterFactory) -> None:
    cluster = simulate.classic(0, appendonly="no", save="3600 1", **FAST)
    (node,) = cluster.nodes
    for count in (1, 2, 3):
        assert cluster.call("INCR", "key") == count
        stop(cluster, node)
        node.start(appendonly="yes")
        recover(cluster)


@pytest.mark.parametrize("is_promoted", [False, True])
def test_old_aof_survives_an_unfinished_full_sync(
    simulate: SimulatedClusterFactory, is_promoted: bool
) -> None:
    cluster = simulate(formed=False, shards=1, replicas=1, **STANDALONE)
    primary, replica = cluster.nodes
    cluster.run(0.5)
    replica.call("SET", "key", "precious")
    primary.call("SET", "key", "other")
    # The snapshot can't be loaded, because the replica doesn't have all of its databases.
    primary.restart(databases=32)
    cluster.run(0.5)
    primary.call("PING")
    assert primary.call("MOVE", "key", 20) == 1
    primary.call("SET", "large", Random(1).randbytes(100_000))
    replica.call("REPLICAOF", primary.ip, 6379)
    assert cluster.run_until_logged("Failed trying to load", 5)
    primary.kill()
    assert replica.string_values() == {}
    replica.call(*("REPLICAOF", "NO", "ONE") if is_promoted else ("BGREWRITEAOF",))
    cluster.run(1)
    replica.restart()
    cluster.run(0.5)
    assert replica.string_values() == ({} if is_promoted else {"key": b"precious"})
    assert (b"precious" in set_aside_data(replica)) == is_promoted


def test_durable_member_with_inflated_offset_is_not_elected(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = durable(simulate, 1, 2, appendfsync="always", **FAST)
    primary, victim, other = shard_of(cluster, "key")
    victim.kill()
    keys = cluster.write_keys(5)
    primary.kill()
    other.kill()
    offset = victim.server_state_machine.replication.offset
    edit_aof(victim, b":%d:0\r\n" % offset, b":9%d:0\r\n" % offset)
    victim.start()
    other.start()
    cluster.run(3)
    recover(cluster)
    assert cluster.missing_keys(keys) == []


def test_durable_member_with_corrupt_vote_refuses_to_start(
    simulate: SimulatedClusterFactory,
) -> None:
    cluster = durable(simulate, 1, 0)
    (node,) = cluster.nodes
    node.kill()
    data = node.disk.files["/data/nodes.conf"]
    data[data.index(b"\n", data.index(b"durable-member/promised")) - 1] ^= 1
    node.start()
    assert cluster.run_until(lambda: node.process.exit_code == 1, 2)
    assert cluster.log_lines_containing("don't match their checksum")


def flip_bit(node: Node, rng: Random) -> None:
    """Flip a bit in any file of the AOF. Half of the flips hit the last records of a file."""
    kind = rng.choice(["incr"] * 4 + ["base"] * 2 + ["manifest"])
    manifest = node.disk.read("appendonlydir/appendonly.aof.manifest").decode()
    names = [line.split()[1] for line in manifest.splitlines() if line.endswith((" b", " i"))]
    (name,) = [each for each in (*names, "appendonly.aof.manifest") if kind in each]
    data = node.disk.files[f"/data/appendonlydir/{name}"]
    offset = rng.randrange(rng.choice([0, max(0, len(data) - 150)]), len(data))
    data[offset] ^= 1 << rng.randrange(8)
    node.log_action(f"a bit is flipped at offset {offset} of {name}")


def start_and_get_voting_state(node: Node) -> object:
    """Start a member. Return its data and its log, or None if it neither serves nor votes."""
    node.start()
    node.cluster.run(0.05)
    assert node.has_opened_ports
    member = node.shard.member
    if member is None:
        assert node.server_state_machine.loading.source_description == "corrupt files"
        return None
    if member.state.is_log_incomplete and not node.string_values():
        return None
    return node.string_values(), member.state.log_position, member.state.config


@pytest.mark.parametrize(
    ("batch", "flip_count"),
    [(0, 4), *(pytest.param(batch, 25, marks=pytest.mark.nightly) for batch in range(1, 21))],
)
def test_flipped_bit_on_durable_member_loses_and_changes_nothing(
    simulate: SimulatedClusterFactory, seed: int, batch: int, flip_count: int
) -> None:
    """After each flip, the member either has exactly its old state, or has no data and no vote.

    After the last flip on each victim, the shard also has to recover. Only one other member has
    the last writes, and that member returns last.
    """
    preamble = "no" if batch % 4 == 1 else "yes"
    options = FAST | {"cluster_node_timeout": 500, "aof_use_rdb_preamble": preamble}
    cluster = durable(simulate, 1, 2, appendfsync="always", **options)
    rng = Random(f"{seed} {batch}")
    expected = dict[str, bytes]()

    def write() -> None:
        for _ in range(5):
            key, value = f"key:{rng.randrange(10)}", b"%d," % rng.randrange(1000)
            expected[key] = expected.get(key, b"") + value
            assert cluster.call("APPEND", key, value) == len(expected[key])

    for is_primary in (False, True):
        write()
        (primary,) = [node for node in cluster.nodes if node.is_primary]
        stale, current = primary.replicas
        victim, intact = (primary, current) if is_primary else (current, primary)
        victim.call("BGREWRITEAOF")
        assert cluster.run_until_logged("rewrite finished successfully")
        stale.kill()
        write()
        victim.power_off()
        intact.kill()
        # The position file isn't synced, so it may not reveal that records are missing.
        victim.disk.files.get("/data/nodes.conf.position", bytearray()).clear()
        original = deepcopy(victim.disk)
        state = start_and_get_voting_state(victim)
        assert victim.string_values() == expected
        for _ in range(flip_count):
            victim.kill()
            victim.disk = deepcopy(original)
            flip_bit(victim, rng)
            assert start_and_get_voting_state(victim) in (state, None)
        stale.start()
        cluster.run(1)
        recover(cluster)
        assert [node.string_values() for node in cluster.nodes] == [expected] * 3
