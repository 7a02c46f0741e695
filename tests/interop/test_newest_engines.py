"""Clustrio with the newest redis-server and valkey-server: files, replication, clusters."""

import contextlib
import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from random import Random

import pytest

from clustrio.node.config import Config
from clustrio.node.config.syntax import quote_arg
from clustrio.slots.hashing import hash_tag_for_slot
from clustrio.tools.dev.bootstrap import form_cluster, running_node_processes, wait_for_agreement
from clustrio.tools.dev.server_process import REDIS_SERVER_COMMAND
from clustrio.tools.dev.workloads.redis_py import redis_py_workload
from clustrio.tools.local.node import Node, myself_of, reports_ok
from clustrio.tools.local.views import DEFAULT_WAIT_TIMEOUT_S, wait_while_pending

from ..support import slot_moves
from ..support.engines import NEWEST_ENGINES, REDIS_8_8, VALKEY_9_1, Engine
from ..support.raw import RawClient
from ..support.redis_cli import reshard
from ..support.servers import ServerProcess, client_of, start_clustrio, start_redis
from ..support.waiting import wait_for
from .test_mixed import nodes_disagreeing_on_owner
from .test_rdb import FAR_FUTURE_MS, config_get, digest, populate_random_keys
from .test_replication import info, is_caught_up, port_of, start_replicating

pytestmark = [pytest.mark.redis_model, pytest.mark.slow]

OPTIONS = ("--repl-diskless-sync-delay", "0")
#: The direction in which data is transferred.
DIRECTIONS = ("to us", "from us")
FIELD_TTL_KEYS = (b"few", b"many")
#: One directive of Redis and one of Valkey.
NEWER_DIRECTIVES = {"replica-full-sync-buffer-limit", "slot-migration-max-failover-repl-bytes"}


@pytest.fixture(scope="module", params=NEWEST_ENGINES, ids=lambda engine: engine.name)
def engine(request: pytest.FixtureRequest) -> Iterator[Engine]:
    """Put one of the newest servers on PATH, in place of redis-server."""
    chosen: Engine = request.param
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(chosen.directory), prepend=os.pathsep)
        yield chosen


@pytest.fixture(scope="module")
def servers(engine: Engine) -> Iterator[tuple[ServerProcess, ServerProcess]]:
    """Start a Clustrio server and a server of the other engine."""
    with start_clustrio(*OPTIONS) as ours, start_redis(*OPTIONS) as theirs:
        yield ours, theirs


@pytest.fixture(params=DIRECTIONS)
def pair(
    request: pytest.FixtureRequest, servers: tuple[ServerProcess, ServerProcess]
) -> Iterator[tuple[RawClient, RawClient]]:
    """Yield clients of the source server and the target server."""
    with ExitStack() as stack:
        ours, theirs = (stack.enter_context(client_of(server)) for server in servers)
        for client in (ours, theirs):
            client.call("REPLICAOF", "NO", "ONE")
            client.call("FLUSHALL")
            # After an earlier test has linked the servers, a partial sync could be possible.
            assert client.call("DEBUG", "CHANGE-REPL-ID").text == b"OK"
        assert ours.call("CONFIG", "SET", "rdb-dialect", "redis").text == b"OK"
        yield (theirs, ours) if request.param == "to us" else (ours, theirs)


def populate_all_types(client: RawClient, seed: int) -> None:
    """Write every type that both servers support, with and without key and hash field TTLs."""
    populate_random_keys(client, Random(seed), b"%d:" % seed)
    for key, count in zip(FIELD_TTL_KEYS, (3, 600), strict=True):
        client.call("HSET", key, *(arg for number in range(count) for arg in (number, seed)))
        reply = client.call("HPEXPIREAT", key, FAR_FUTURE_MS + seed, "FIELDS", 2, 0, 2)
        assert [each.number for each in reply.items] == [1, 1]


def comparable_contents(client: RawClient, *, has_same_clock: bool = True) -> list[object]:
    """Return the data in a form that can be compared between any two servers.

    MIGRATE sends relative TTLs, so pass `has_same_clock=False` to ignore exact expiration times.
    """
    found: list[object] = []
    for database in (5, 15, 0):
        client.call("SELECT", database)
        keys = sorted(reply.text for reply in client.call("KEYS", "*").items)
        expire_times = [client.call("PEXPIRETIME", key).number for key in keys]
        found += (keys, expire_times if has_same_clock else [at_ms > 0 for at_ms in expire_times])
        # Redis and Valkey compute different digests for hash fields with TTLs.
        others = [key for key in keys if key not in FIELD_TTL_KEYS]
        found += client.call("DEBUG", "DIGEST-VALUE", *others).items
        streams = [key for key in keys if client.call("TYPE", key).text == b"stream"]
        found += [client.call("XPENDING", key, "group") for key in streams]
    for key in FIELD_TTL_KEYS:
        found.append(sorted(reply.text for reply in client.call("HGETALL", key).items))
        found += client.call("HPEXPIRETIME", key, "FIELDS", 3, 0, 1, 2).items
    return found


def test_full_and_partial_sync_work_with_newest_redis_and_valkey(
    pair: tuple[RawClient, RawClient],
) -> None:
    primary, replica = pair
    populate_all_types(primary, 1)
    full_before = int(info(primary, "stats")["sync_full"])
    start_replicating(replica, primary)
    wait_for(partial(is_caught_up, replica, primary))
    assert comparable_contents(replica) == comparable_contents(primary)
    populate_all_types(primary, 2)
    primary.call("CLIENT", "KILL", "TYPE", "replica")
    primary.call("SET", "after", "the cut")
    wait_for(partial(is_caught_up, replica, primary))
    assert comparable_contents(replica) == comparable_contents(primary)
    assert int(info(primary, "stats")["sync_full"]) == full_before + 1


def test_dump_restore_and_migrate_work_with_newest_redis_and_valkey(
    pair: tuple[RawClient, RawClient],
) -> None:
    source, target = pair
    populate_all_types(source, 3)
    source.call("CONFIG", "SET", "rdb-dialect", "valkey" if is_valkey(target) else "redis")
    expected = comparable_contents(source)
    for database in (0, 5, 15):
        for client in pair:
            client.call("SELECT", database)
        for key in (reply.text for reply in source.call("KEYS", "*").items):
            at_ms = max(0, source.call("PEXPIRETIME", key).number)
            payload = source.call("DUMP", key).text
            assert target.call("RESTORE", key, at_ms, payload, "ABSTTL").text == b"OK"
    for client in pair:
        client.call("SELECT", 0)
    assert comparable_contents(target) == expected
    # MIGRATE detects which RDB dialect the target can read.
    source.call("CONFIG", "SET", "rdb-dialect", "redis")
    expected = comparable_contents(source, has_same_clock=False)
    target.call("FLUSHALL")
    for database in (0, 5, 15):
        source.call("SELECT", database)
        keys = [reply.text for reply in source.call("KEYS", "*").items]
        address = ("127.0.0.1", port_of(target))
        reply = source.call("MIGRATE", *address, "", database, 10_000, "KEYS", *keys)
        assert reply.text == b"OK"
    source.call("SELECT", 0)
    assert comparable_contents(target, has_same_clock=False) == expected
    assert source.call("DBSIZE").number == 0


def test_xadd_idmp_state_survives_restore_and_replication_with_redis(
    engine: Engine, pair: tuple[RawClient, RawClient]
) -> None:
    if engine is not REDIS_8_8:
        pytest.skip("XADD with IDMP is new in Redis 8.6")
    source, target = pair
    first = source.call("XADD", "stream", "IDMP", "producer", "one", "*", "f", "v")
    target.call("RESTORE", "stream", 0, source.call("DUMP", "stream").text)
    assert target.call("XADD", "stream", "IDMP", "producer", "one", "*", "f", "v") == first
    start_replicating(target, source)
    wait_for(partial(is_caught_up, target, source))
    second = source.call("XADD", "stream", "IDMP", "producer", "two", "*", "f", "v")
    wait_for(partial(is_caught_up, target, source))
    target.call("REPLICAOF", "NO", "ONE")
    for request, reply in (("one", first), ("two", second)):
        assert target.call("XADD", "stream", "IDMP", "producer", request, "*", "f", "v") == reply


def is_valkey(client: RawClient) -> bool:
    return b"valkey_version" in client.call("INFO", "server").text


def test_rdb_files_are_interchangeable_with_newest_redis_and_valkey(
    pair: tuple[RawClient, RawClient],
) -> None:
    source, target = pair
    populate_all_types(source, 4)
    source.call("CONFIG", "SET", "rdb-dialect", "valkey" if is_valkey(target) else "redis")
    assert source.call("SAVE").text == b"OK"
    directories = [Path(config_get(client, "dir")) for client in pair]
    shutil.copy(directories[0] / "dump.rdb", directories[1] / "dump.rdb")
    assert target.call("DEBUG", "RELOAD", "NOSAVE").text == b"OK"
    assert comparable_contents(target) == comparable_contents(source)


def test_clustrio_loads_aof_of_newest_redis_and_valkey(engine: Engine, tmp_path: Path) -> None:
    log = ("--appendonly", "yes", "--appendfsync", "always")
    with start_redis(*log) as theirs, client_of(theirs) as client:
        populate_all_types(client, 5)
        client.call("BGREWRITEAOF")
        wait_for(lambda: info(client, "persistence")["aof_rewrite_in_progress"] == "0")
        client.call("SET", "behind", "the snapshot")
        expected = comparable_contents(client)
        # It may still be deleting old files.
        os.kill(theirs.pid, signal.SIGTERM)
        wait_for(lambda: not theirs.is_running())
        shutil.copytree(theirs.directory / "appendonlydir", tmp_path / "appendonlydir")
    with start_clustrio(*log, "--dir", str(tmp_path)) as ours, client_of(ours) as client:
        assert comparable_contents(client) == expected


def test_restore_of_newer_payload_replicates_to_older_redis_replica(engine: Engine) -> None:
    """A payload from the newest servers is propagated in a format that every replica can read."""
    with start_redis() as theirs, start_clustrio(*OPTIONS) as ours, ExitStack() as stack:
        source, primary = (stack.enter_context(client_of(each)) for each in (theirs, ours))
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setenv("PATH", os.environ["PATH"].partition(os.pathsep)[2])
        if shutil.which("redis-server") is None:
            pytest.skip("no redis-server on PATH")
        replica = stack.enter_context(client_of(stack.enter_context(start_redis(*OPTIONS))))
        start_replicating(replica, primary)
        wait_for(partial(is_caught_up, replica, primary))
        source.call("XADD", "stream", "1-1", "a", "b")
        source.call("SET", "text", "x")
        for key in ("stream", "text"):
            primary.call("RESTORE", key, 0, source.call("DUMP", key).text)
        wait_for(partial(is_caught_up, replica, primary))
        assert digest(replica) == digest(primary) == digest(source)


def test_cluster_with_newest_engines_reshards_and_fails_over_both_ways(engine: Engine) -> None:
    with running_node_processes(
        clustrio_count=3, redis_count=2, formed=False, timeout_ms=1500
    ) as nodes:
        ours, our_replica, other, theirs, their_replica = nodes
        form_cluster([ours, theirs, other], [(their_replica, ours), (our_replica, theirs)])
        # The first 20 slots are moved below, and half of them have a key.
        filled_slots = [*range(0, 20, 2), *range(500, 16_000, 500)]
        for slot in filled_slots:
            key = hash_tag_for_slot(slot)
            for node in (ours, theirs, other):
                if node.serves(slot):
                    node.call("HSET", key, "field", slot)
                    node.call("HPEXPIREAT", key, FAR_FUTURE_MS, "FIELDS", 1, "field")
        for source, target in ((ours, theirs), (theirs, ours)):
            reshard(source, source, target, 20)
            wait_for_agreement(nodes)
        assert sum(node.call_int("DBSIZE") for node in (ours, theirs, other)) == len(filled_slots)
        for primary, replica in ((ours, their_replica), (theirs, our_replica)):
            wait_while_pending("a replica is ready", partial(not_synced_reason, replica), nodes)
            slots = myself_of(primary).slots
            replica_id = replica.node_id
            primary.wait_for_replicas()
            primary.kill()
            survivors = [other, replica]
            check = partial(nodes_disagreeing_on_owner, survivors, replica_id, slots)
            wait_while_pending("the replica took over", check, survivors)
            primary.restart()
            wait_for_agreement(nodes)
        primaries = their_replica, our_replica, other
        assert sum(node.call_int("DBSIZE") for node in primaries) == len(filled_slots)


#: The hash tag of slot 0.
TAG = "{06S}"


def fill_slot(node: Node) -> None:
    """Write a key of every type to slot 0, including one in another database."""
    node.call("SELECT", 3)
    node.call("SET", f"{TAG}string", "another")
    node.call("SELECT", 0)
    for request in (
        ("SET", f"{TAG}string", "v"),
        ("SET", f"{TAG}volatile", "v", "PXAT", FAR_FUTURE_MS),
        ("RPUSH", f"{TAG}list", *range(1000)),
        ("SADD", f"{TAG}set", *range(1000)),
        ("ZADD", f"{TAG}zset", *(arg for n in range(1000) for arg in (n, f"m{n}"))),
        ("HSET", f"{TAG}hash", *(arg for n in range(1000) for arg in (f"f{n}", n))),
        ("HSET", f"{TAG}fields", "one", 1, "two", 2),
        ("HPEXPIREAT", f"{TAG}fields", FAR_FUTURE_MS, "FIELDS", 1, "one"),
        ("XADD", f"{TAG}stream", "1-1", "f", "v"),
        ("XGROUP", "CREATE", f"{TAG}stream", "group", 0),
        ("XREADGROUP", "GROUP", "group", "reader", "STREAMS", f"{TAG}stream", ">"),
    ):
        node.call(*request)


def contents_of_slot(node: Node) -> list[object]:
    """Return the data that `fill_slot` has written."""
    names = [f"{TAG}{name}" for name in ("string", "volatile", "list", "set", "zset", "hash")]
    stream = f"{TAG}stream"
    fields = f"{TAG}fields"
    node.call("SELECT", 3)
    other = node.call("GET", f"{TAG}string")
    node.call("SELECT", 0)
    return [
        other,
        node.call_int("CLUSTER", "COUNTKEYSINSLOT", 0),
        node.call_list("DEBUG", "DIGEST-VALUE", *names, stream),
        node.call_int("PEXPIRETIME", f"{TAG}volatile"),
        sorted(map(str, node.call_list("HGETALL", fields))),
        node.call_list("HPEXPIRETIME", fields, "FIELDS", 2, "one", "two"),
        node.call_list("XPENDING", stream, "group"),
    ]


def dbsize_mismatch(primary: Node, replica: Node) -> str:
    """Return both key counts if they differ, or an empty string."""
    sizes = primary.call("DBSIZE"), replica.call("DBSIZE")
    return "" if sizes[0] == sizes[1] else str(sizes)


def test_atomic_slot_migration_works_to_and_from_valkey(engine: Engine) -> None:
    if engine is not VALKEY_9_1:
        pytest.skip("only Valkey has CLUSTER MIGRATESLOTS")
    options = {"cluster-databases": "4"}
    with running_node_processes(3, 1, formed=False, timeout_ms=1500, options=options) as nodes:
        ours, our_replica, replica_of_theirs, theirs = nodes
        form_cluster([ours, theirs], [(our_replica, ours), (replica_of_theirs, theirs)])
        wait_while_pending(
            "a replica is ready", partial(not_synced_reason, replica_of_theirs), nodes
        )
        fill_slot(ours)
        before = contents_of_slot(ours)
        slot_moves.fill_with_keys(ours, 5000)
        # Valkey can't confirm the pause within 0 ms, so the migration fails and the slot doesn't
        # move.
        ours.call("CONFIG", "SET", "cluster-slot-migration-write-pause-timeout", 0)
        slot_moves.start_slot_migration(ours, theirs, 0, 0)
        assert "took too long" in str(slot_moves.wait_for_migration_end(ours)["message"])
        wait_while_pending(
            "Valkey gives up",
            lambda: slot_moves.describe_unfinished_jobs(slot_moves.migration_jobs(theirs)),
        )
        assert contents_of_slot(ours) == before
        ours.call("CONFIG", "SET", "cluster-slot-migration-write-pause-timeout", 10_000)
        with redis_py_workload(ours.port) as load:
            for source, target in ((ours, theirs), (theirs, ours)):
                job = slot_moves.migrate_slot_range(source, target, 0, 1999)
                assert (job["operation"], job["message"]) == ("EXPORT", "")
                assert contents_of_slot(target) == before
                wait_for_agreement(nodes)
        assert load.completed_step_count
        load.verify()
        slot_moves.check_filled_keys(ours, 5000)
        for primary, replica in ((ours, our_replica), (theirs, replica_of_theirs)):
            wait_while_pending(
                "the replica has the same", partial(dbsize_mismatch, primary, replica), nodes
            )
            assert "CRITICAL" not in replica.log()


def test_valkey_cli_reshards_atomically(engine: Engine) -> None:
    if engine is not VALKEY_9_1:
        pytest.skip("only valkey-cli has this option")
    with running_node_processes(2, 0) as (source, target):
        reshard(source, source, target, 10, "--cluster-use-atomic-slot-migration")
        assert slot_moves.migration_jobs(source)
        wait_for(lambda: len(myself_of(target).slots) == 8202)


def test_shutdown_failover_promotes_replica_between_clustrio_and_valkey(engine: Engine) -> None:
    if engine is not VALKEY_9_1:
        pytest.skip("only Valkey has SHUTDOWN FAILOVER")
    # The node timeout is so long that an automatic failover wouldn't finish in time.
    timeout_ms = int(DEFAULT_WAIT_TIMEOUT_S * 1000)
    with running_node_processes(
        clustrio_count=3, redis_count=2, formed=False, timeout_ms=timeout_ms
    ) as nodes:
        ours, our_replica, other, theirs, their_replica = nodes
        form_cluster([ours, theirs, other], [(their_replica, ours), (our_replica, theirs)])
        for primary, replica in ((ours, their_replica), (theirs, our_replica)):
            wait_while_pending("a replica is ready", partial(not_synced_reason, replica), nodes)
            # A primary only hands over to a replica that has acknowledged its whole stream.
            primary.wait_for_replicas()
            replica_id = replica.node_id
            slots = myself_of(primary).slots
            with contextlib.suppress(OSError):
                primary.call("SHUTDOWN", "FAILOVER")
            # The next candidate needs the vote of this winner, so it has to know the result too.
            survivors = [other, our_replica, their_replica]
            check = partial(nodes_disagreeing_on_owner, survivors, replica_id, slots)
            wait_while_pending("the replica took over", check, survivors)


def not_synced_reason(replica: Node) -> str:
    text = replica.call_str("INFO", "replication")
    return "" if "master_link_status:up" in text else text


def test_config_file_of_newest_redis_and_valkey_loads_with_warnings(
    engine: Engine, tmp_path: Path
) -> None:
    """Load the file written by CONFIG REWRITE, and one with every directive that CONFIG GET
    returns.
    """
    path = tmp_path / "redis.conf"
    path.write_text("maxmemory 100mb\n")
    with (
        ServerProcess((*REDIS_SERVER_COMMAND, str(path)), OPTIONS) as server,
        client_of(server) as client,
    ):
        items = [reply.text.decode() for reply in client.call("CONFIG", "GET", "*").items]
        values = dict(zip(items[::2], items[1::2], strict=True))
        for name in NEWER_DIRECTIVES & values.keys():
            assert client.call("CONFIG", "SET", name, 12345).text == b"OK"
            values[name] = "12345"
        assert client.call("CONFIG", "REWRITE").text == b"OK"
        written = path.read_text()
        # The error for an invalid value lists all values of an enumeration.
        for name, value in values.items():
            error = client.call("CONFIG", "SET", name, "?").text if value.islower() else b""
            choices = error.decode().partition("one of the following: ")[2]
            if choices and name != "tls-auth-clients-user":  # It restricts access.
                Config().load("".join(f"{name} {each}\n" for each in choices.split(", ")))
            client.call("CONFIG", "SET", name, value)
    everything_shown = "".join(
        f"{name} {quote_arg(value)}\n"
        for name, value in values.items()
        # An empty primary address can't be written in a config file.
        if name not in ("replicaof", "slaveof", "dir")
    )
    for text in (written, everything_shown):
        loaded = Config()
        loaded.load(text)
        assert loaded.maxmemory == 100 * 1024**2
        assert any("has no effect in Clustrio" in warning for warning in loaded.warnings)


def random_stream_command(random: Random, last: int) -> tuple[str | int, ...]:
    """Return a random command that affects consumer group counters.

    Entry IDs are 1-1 to `last`-1.
    """
    group = random.choice("gh")
    some_id = random.choice(("0", "$", f"{random.randint(0, last + 2)}-1"))
    return random.choice(
        (
            ("XADD", "s", f"{last + 1}-1", "a", "b"),
            ("XADD", "s", f"{last + 1}-1", "a", "b"),
            ("XDEL", "s", f"{random.randint(0, last)}-1"),
            ("XTRIM", "s", "MAXLEN", random.randint(0, last + 1)),
            ("XGROUP", "CREATE", "s", group, some_id, "ENTRIESREAD", random.choice((-1, 0, 2, 9))),
            ("XGROUP", "SETID", "s", group, some_id, "ENTRIESREAD", random.choice((-1, 0, 2, 9))),
            ("XREADGROUP", "GROUP", group, "c", "COUNT", random.randint(1, 3), "STREAMS", "s", ">"),
        )
    )


def test_xinfo_groups_lag_matches_redis_8_after_random_commands(
    engine: Engine, servers: tuple[ServerProcess, ServerProcess], seed: int
) -> None:
    if engine is VALKEY_9_1:
        pytest.skip("Valkey's lag can be negative")
    with client_of(servers[0]) as ours, client_of(servers[1]) as theirs:
        for client in (ours, theirs):
            client.call("REPLICAOF", "NO", "ONE")
        for number in range(40):
            random = Random(f"{seed}-{number}")
            for client in (ours, theirs):
                client.call("DEL", "s")
            steps: list[tuple[str | int, ...]] = []
            for _ in range(25):
                steps.append(
                    random_stream_command(random, sum(step[0] == "XADD" for step in steps))
                )
                for client in (ours, theirs):
                    client.call(*steps[-1])
                seen = [client.call("XINFO", "GROUPS", "s") for client in (ours, theirs)]
                assert seen[0] == seen[1], steps


def test_planner_does_not_change_cluster_that_contains_redis_node(engine: Engine) -> None:
    def plan(node: Node) -> str:
        return "{cluster_plan_state}: {cluster_plan_reason}".format(**node.info("cluster"))

    def pong_count() -> int:
        return int(theirs.cluster_info()["cluster_stats_messages_pong_sent"])

    with (
        running_node_processes(
            clustrio_count=2, formed=False, options={"cluster-join": "127.0.0.1:1"}
        ) as ours,
        running_node_processes(redis_count=1, formed=False) as (theirs,),
    ):
        form_cluster([*ours, theirs])
        wait_for(lambda: all(plan(node).startswith("off") for node in ours))
        ours[0].call("CLUSTER", "SHAPE", 1, 1)
        waiting = f"waiting: no status from {theirs.node_id[:8]}"
        wait_for(lambda: all(plan(node).startswith(waiting) for node in ours))
        count = pong_count()
        wait_for(lambda: pong_count() > count + 6)
        assert [node.info("cluster")["cluster_plan_steps"] for node in ours] == ["0", "0"]
        assert all(reports_ok(node) and myself_of(node).slots for node in (*ours, theirs))


@pytest.mark.nightly
def test_election_ends_the_outage_if_a_clustrio_primary_returns_after_its_fail(
    engine: Engine,
) -> None:
    """The other server keeps the FAIL flag, so the Clustrio voter must not refuse its vote."""
    with running_node_processes(
        clustrio_count=2, redis_count=2, formed=False, timeout_ms=4000
    ) as nodes:
        primary, our_voter, their_voter, replica = nodes
        form_cluster([primary, our_voter, their_voter], [(replica, primary)])
        primary.call("SET", "b", "value")
        primary.wait_for_replicas()
        replica.call("CONFIG", "SET", "cluster-replica-no-failover", "yes")
        primary.pause()
        wait_for(lambda: not reports_ok(their_voter) and not reports_ok(replica))
        primary.resume()
        primary.call("PING")
        replica.call("CONFIG", "SET", "cluster-replica-no-failover", "no")
        wait_for(lambda: reports_ok(their_voter))
        assert replica.role == "primary"
