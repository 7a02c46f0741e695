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
from clustrio.node.config.syntax import represent
from clustrio.slots.hashing import key_slot
from clustrio.tools.local.bootstrap import agree, form, running
from clustrio.tools.local.node import Node
from clustrio.tools.local.server_process import REDIS
from clustrio.tools.local.views import PATIENCE_S, wait_until

from ..cluster import slot_moves
from ..cluster.load import CheckedLoad
from ..cluster.test_create import reshard
from ..support.engines import NEWEST, REDIS_8_8, VALKEY_9_1, Engine
from ..support.raw import RawClient
from ..support.servers import ServerProcess, client_of, start_clustrio, start_redis
from ..support.waiting import wait_for
from .test_mixed import not_owned
from .test_rdb import FAR_MS, config, digest, fill
from .test_replication import follow, info, is_caught_up, port_of

pytestmark = [pytest.mark.redis_model, pytest.mark.slow]

OPTIONS = ("--repl-diskless-sync-delay", "0")
#: Whose data goes to the other server.
DIRECTIONS = ("to us", "from us")
VOLATILE = (b"few", b"many")
#: One of each engine.
NEWER_DIRECTIVES = {"replica-full-sync-buffer-limit", "slot-migration-max-failover-repl-bytes"}


@pytest.fixture(scope="module", params=NEWEST, ids=lambda engine: engine.name)
def engine(request: pytest.FixtureRequest) -> Iterator[Engine]:
    """One of the newest servers, which takes the place of redis-server."""
    chosen: Engine = request.param
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(chosen.directory), prepend=os.pathsep)
        yield chosen


@pytest.fixture(scope="module")
def servers(engine: Engine) -> Iterator[tuple[ServerProcess, ServerProcess]]:
    """One of ours and one of theirs."""
    with start_clustrio(*OPTIONS) as ours, start_redis(*OPTIONS) as theirs:
        yield ours, theirs


@pytest.fixture(params=DIRECTIONS)
def pair(
    request: pytest.FixtureRequest, servers: tuple[ServerProcess, ServerProcess]
) -> Iterator[tuple[RawClient, RawClient]]:
    """Clients of the server with the data and of the one that is to get it."""
    with ExitStack() as stack:
        ours, theirs = (stack.enter_context(client_of(server)) for server in servers)
        for client in (ours, theirs):
            client.call("REPLICAOF", "NO", "ONE")
            client.call("FLUSHALL")
            # After an earlier test has linked the servers, a partial sync could be possible.
            assert client.call("DEBUG", "CHANGE-REPL-ID").text == b"OK"
        assert ours.call("CONFIG", "SET", "rdb-dialect", "redis").text == b"OK"
        yield (theirs, ours) if request.param == "to us" else (ours, theirs)


def fill_everything(client: RawClient, seed: int) -> None:
    """Every type that both have, with and without lifetimes, also those of hash fields."""
    fill(client, Random(seed), b"%d:" % seed)
    for key, count in zip(VOLATILE, (3, 600), strict=True):
        client.call("HSET", key, *(word for number in range(count) for word in (number, seed)))
        reply = client.call("HPEXPIREAT", key, FAR_MS + seed, "FIELDS", 2, 0, 2)
        assert [each.number for each in reply.items] == [1, 1]


def everything(client: RawClient, *, has_same_clock: bool = True) -> list[object]:
    """What can be compared between any two servers; MIGRATE sends lifetimes as durations."""
    found: list[object] = []
    for database in (5, 15, 0):
        client.call("SELECT", database)
        keys = sorted(reply.text for reply in client.call("KEYS", "*").items)
        lifetimes = [client.call("PEXPIRETIME", key).number for key in keys]
        found += (keys, lifetimes if has_same_clock else [at_ms > 0 for at_ms in lifetimes])
        # Redis and Valkey have different digests for fields with lifetimes.
        others = [key for key in keys if key not in VOLATILE]
        found += client.call("DEBUG", "DIGEST-VALUE", *others).items
        streams = [key for key in keys if client.call("TYPE", key).text == b"stream"]
        found += [client.call("XPENDING", key, "group") for key in streams]
    for key in VOLATILE:
        found.append(sorted(reply.text for reply in client.call("HGETALL", key).items))
        found += client.call("HPEXPIRETIME", key, "FIELDS", 3, 0, 1, 2).items
    return found


def test_a_replica_gets_a_full_copy_then_the_stream_then_only_what_it_missed(
    pair: tuple[RawClient, RawClient],
) -> None:
    primary, replica = pair
    fill_everything(primary, 1)
    full_before = int(info(primary, "stats")["sync_full"])
    follow(replica, primary)
    wait_for(partial(is_caught_up, replica, primary))
    assert everything(replica) == everything(primary)
    fill_everything(primary, 2)
    primary.call("CLIENT", "KILL", "TYPE", "replica")
    primary.call("SET", "after", "the cut")
    wait_for(partial(is_caught_up, replica, primary))
    assert everything(replica) == everything(primary)
    assert int(info(primary, "stats")["sync_full"]) == full_before + 1


def test_payloads_are_restored_and_keys_are_migrated(pair: tuple[RawClient, RawClient]) -> None:
    source, target = pair
    fill_everything(source, 3)
    source.call("CONFIG", "SET", "rdb-dialect", "valkey" if is_valkey(target) else "redis")
    expected = everything(source)
    for database in (0, 5, 15):
        for client in pair:
            client.call("SELECT", database)
        for key in (reply.text for reply in source.call("KEYS", "*").items):
            at_ms = max(0, source.call("PEXPIRETIME", key).number)
            payload = source.call("DUMP", key).text
            assert target.call("RESTORE", key, at_ms, payload, "ABSTTL").text == b"OK"
    for client in pair:
        client.call("SELECT", 0)
    assert everything(target) == expected
    # MIGRATE finds out by itself what the target can read.
    source.call("CONFIG", "SET", "rdb-dialect", "redis")
    expected = everything(source, has_same_clock=False)
    target.call("FLUSHALL")
    for database in (0, 5, 15):
        source.call("SELECT", database)
        keys = [reply.text for reply in source.call("KEYS", "*").items]
        address = ("127.0.0.1", port_of(target))
        reply = source.call("MIGRATE", *address, "", database, 10_000, "KEYS", *keys)
        assert reply.text == b"OK"
    source.call("SELECT", 0)
    assert everything(target, has_same_clock=False) == expected
    assert source.call("DBSIZE").number == 0


def test_a_repeated_entry_of_a_producer_is_noticed_by_the_other(
    engine: Engine, pair: tuple[RawClient, RawClient]
) -> None:
    if engine is not REDIS_8_8:
        pytest.skip("XADD with IDMP is new in Redis 8.6")
    source, target = pair
    first = source.call("XADD", "stream", "IDMP", "producer", "one", "*", "f", "v")
    target.call("RESTORE", "stream", 0, source.call("DUMP", "stream").text)
    assert target.call("XADD", "stream", "IDMP", "producer", "one", "*", "f", "v") == first
    follow(target, source)
    wait_for(partial(is_caught_up, target, source))
    second = source.call("XADD", "stream", "IDMP", "producer", "two", "*", "f", "v")
    wait_for(partial(is_caught_up, target, source))
    target.call("REPLICAOF", "NO", "ONE")
    for request, reply in (("one", first), ("two", second)):
        assert target.call("XADD", "stream", "IDMP", "producer", request, "*", "f", "v") == reply


def is_valkey(client: RawClient) -> bool:
    return b"valkey_version" in client.call("INFO", "server").text


def test_each_starts_with_the_snapshot_of_the_other(pair: tuple[RawClient, RawClient]) -> None:
    source, target = pair
    fill_everything(source, 4)
    source.call("CONFIG", "SET", "rdb-dialect", "valkey" if is_valkey(target) else "redis")
    assert source.call("SAVE").text == b"OK"
    directories = [Path(config(client, "dir")) for client in pair]
    shutil.copy(directories[0] / "dump.rdb", directories[1] / "dump.rdb")
    assert target.call("DEBUG", "RELOAD", "NOSAVE").text == b"OK"
    assert everything(target) == everything(source)


def test_we_go_on_with_the_append_only_file_of_the_other(engine: Engine, tmp_path: Path) -> None:
    log = ("--appendonly", "yes", "--appendfsync", "always")
    with start_redis(*log) as theirs, client_of(theirs) as client:
        fill_everything(client, 5)
        client.call("BGREWRITEAOF")
        wait_for(lambda: info(client, "persistence")["aof_rewrite_in_progress"] == "0")
        client.call("SET", "behind", "the snapshot")
        expected = everything(client)
        # It may still be deleting old files.
        os.kill(theirs.pid, signal.SIGTERM)
        wait_for(lambda: not theirs.is_running())
        shutil.copytree(theirs.directory / "appendonlydir", tmp_path / "appendonlydir")
    with start_clustrio(*log, "--dir", str(tmp_path)) as ours, client_of(ours) as client:
        assert everything(client) == expected


def test_our_replicas_follow_a_restore_that_they_could_not_read(engine: Engine) -> None:
    """A payload of the newest servers arrives at replicas as something that all can read."""
    with start_redis() as theirs, start_clustrio(*OPTIONS) as ours, ExitStack() as stack:
        source, primary = (stack.enter_context(client_of(each)) for each in (theirs, ours))
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setenv("PATH", os.environ["PATH"].partition(os.pathsep)[2])
        if shutil.which("redis-server") is None:
            pytest.skip("no redis-server on PATH")
        replica = stack.enter_context(client_of(stack.enter_context(start_redis(*OPTIONS))))
        follow(replica, primary)
        wait_for(partial(is_caught_up, replica, primary))
        source.call("XADD", "stream", "1-1", "a", "b")
        source.call("SET", "text", "x")
        for key in ("stream", "text"):
            primary.call("RESTORE", key, 0, source.call("DUMP", key).text)
        wait_for(partial(is_caught_up, replica, primary))
        assert digest(replica) == digest(primary) == digest(source)


def test_one_cluster_moves_slots_and_fails_over_in_both_directions(engine: Engine) -> None:
    with running(clustrio=3, redis=2, formed=False, timeout_ms=1500) as nodes:
        ours, our_replica, other, theirs, their_replica = nodes
        form([ours, theirs, other], [(their_replica, ours), (our_replica, theirs)])
        for number in range(300):
            for node in (ours, theirs, other):
                if node.serves(slot_of(number)):
                    node.call("HSET", number, "field", number)
                    node.call("HPEXPIREAT", number, FAR_MS, "FIELDS", 1, "field")
        for source, target in ((ours, theirs), (theirs, ours)):
            reshard(source, source, target, 200)
            agree(nodes)
        assert sum(node.integer("DBSIZE") for node in (ours, theirs, other)) == 300
        for primary, replica in ((ours, their_replica), (theirs, our_replica)):
            wait_until("a replica is ready", partial(not_synced, replica), nodes)
            slots = primary.myself().slots
            replica_id = replica.node_id
            primary.kill()
            survivors = [other, replica]
            complaint = partial(not_owned, survivors, replica_id, slots)
            wait_until("the replica took over", complaint, survivors)
            primary.restart()
            agree(nodes)
        assert sum(node.integer("DBSIZE") for node in (their_replica, our_replica, other)) == 300


#: The hash tag of slot 0.
TAG = "{06S}"


def fill_slot(node: Node) -> None:
    """Every type in slot 0, and a key in another database."""
    node.call("SELECT", 3)
    node.call("SET", f"{TAG}string", "another")
    node.call("SELECT", 0)
    for request in (
        ("SET", f"{TAG}string", "v"),
        ("SET", f"{TAG}volatile", "v", "PXAT", FAR_MS),
        ("RPUSH", f"{TAG}list", *range(1000)),
        ("SADD", f"{TAG}set", *range(1000)),
        ("ZADD", f"{TAG}zset", *(word for n in range(1000) for word in (n, f"m{n}"))),
        ("HSET", f"{TAG}hash", *(word for n in range(1000) for word in (f"f{n}", n))),
        ("HSET", f"{TAG}fields", "one", 1, "two", 2),
        ("HPEXPIREAT", f"{TAG}fields", FAR_MS, "FIELDS", 1, "one"),
        ("XADD", f"{TAG}stream", "1-1", "f", "v"),
        ("XGROUP", "CREATE", f"{TAG}stream", "group", 0),
        ("XREADGROUP", "GROUP", "group", "reader", "STREAMS", f"{TAG}stream", ">"),
    ):
        node.call(*request)


def contents_of_slot(node: Node) -> list[object]:
    """What `fill_slot` has written."""
    names = [f"{TAG}{name}" for name in ("string", "volatile", "list", "set", "zset", "hash")]
    stream, fields = f"{TAG}stream", f"{TAG}fields"
    node.call("SELECT", 3)
    other = node.call("GET", f"{TAG}string")
    node.call("SELECT", 0)
    return [
        other,
        node.integer("CLUSTER", "COUNTKEYSINSLOT", 0),
        node.items("DEBUG", "DIGEST-VALUE", *names, stream),
        node.integer("PEXPIRETIME", f"{TAG}volatile"),
        sorted(map(str, node.items("HGETALL", fields))),
        node.items("HPEXPIRETIME", fields, "FIELDS", 2, "one", "two"),
        node.items("XPENDING", stream, "group"),
    ]


def differences(primary: Node, replica: Node) -> str:
    """What a replica lacks or has too much."""
    sizes = primary.call("DBSIZE"), replica.call("DBSIZE")
    return "" if sizes[0] == sizes[1] else str(sizes)


def test_slots_change_hands_at_once_between_valkey_and_us(engine: Engine) -> None:
    if engine is not VALKEY_9_1:
        pytest.skip("only Valkey has CLUSTER MIGRATESLOTS")
    options = {"cluster-databases": "4"}
    with running(3, 1, formed=False, timeout_ms=1500, options=options) as nodes:
        ours, our_replica, replica_of_theirs, theirs = nodes
        form([ours, theirs], [(our_replica, ours), (replica_of_theirs, theirs)])
        wait_until("a replica is ready", partial(not_synced, replica_of_theirs), nodes)
        fill_slot(ours)
        before = contents_of_slot(ours)
        slot_moves.fill(ours, 5000)
        # Valkey can't confirm a pause in no time, so the migration fails and the slot stays here.
        ours.call("CONFIG", "SET", "cluster-slot-migration-write-pause-timeout", 0)
        slot_moves.start(ours, theirs, 0, 0)
        assert "took too long" in str(slot_moves.wait_for_end(ours)["message"])
        wait_until("Valkey gives up", lambda: slot_moves.unfinished(slot_moves.jobs_of(theirs)))
        assert contents_of_slot(ours) == before
        ours.call("CONFIG", "SET", "cluster-slot-migration-write-pause-timeout", 10_000)
        with CheckedLoad(ours.port) as load:
            for source, target in ((ours, theirs), (theirs, ours)):
                job = slot_moves.move(source, target, 0, 1999)
                assert (job["operation"], job["message"]) == ("EXPORT", "")
                assert contents_of_slot(target) == before
                agree(nodes)
        assert load.count
        load.check_everything()
        slot_moves.check_fill(ours, 5000)
        for primary, replica in ((ours, our_replica), (theirs, replica_of_theirs)):
            wait_until("the replica has the same", partial(differences, primary, replica), nodes)
            assert "CRITICAL" not in replica.log()


def test_a_primary_that_shuts_down_hands_over_to_the_other_kind(engine: Engine) -> None:
    if engine is not VALKEY_9_1:
        pytest.skip("only Valkey has SHUTDOWN FAILOVER")
    # With such a timeout, no other failover would end in time.
    timeout_ms = int(PATIENCE_S * 1000)
    with running(clustrio=3, redis=2, formed=False, timeout_ms=timeout_ms) as nodes:
        ours, our_replica, other, theirs, their_replica = nodes
        form([ours, theirs, other], [(their_replica, ours), (our_replica, theirs)])
        for primary, replica in ((ours, their_replica), (theirs, our_replica)):
            wait_until("a replica is ready", partial(not_synced, replica), nodes)
            replica_id, slots = replica.node_id, primary.myself().slots
            with contextlib.suppress(OSError):
                primary.call("SHUTDOWN", "FAILOVER")
            complaint = partial(not_owned, [other], replica_id, slots)
            wait_until("the replica took over", complaint, [other, replica])


def not_synced(replica: Node) -> str:
    text = replica.text("INFO", "replication")
    return "" if "master_link_status:up" in text else text


def slot_of(number: int) -> int:
    return key_slot(b"%d" % number)


def test_a_node_starts_with_a_file_of_the_other(engine: Engine, tmp_path: Path) -> None:
    """With the file that CONFIG REWRITE wrote, and with everything that CONFIG GET shows."""
    path = tmp_path / "redis.conf"
    path.write_text("maxmemory 100mb\n")
    with ServerProcess((*REDIS, str(path)), OPTIONS) as server, client_of(server) as client:
        words = [reply.text.decode() for reply in client.call("CONFIG", "GET", "*").items]
        values = dict(zip(words[::2], words[1::2], strict=True))
        for name in NEWER_DIRECTIVES & values.keys():
            assert client.call("CONFIG", "SET", name, 12345).text == b"OK"
            values[name] = "12345"
        assert client.call("CONFIG", "REWRITE").text == b"OK"
    written = path.read_text()
    everything_shown = "".join(
        f"{name} {represent(value)}\n"
        for name, value in values.items()
        # An address that is not there cannot be written down.
        if name not in ("replicaof", "slaveof", "dir")
    )
    for text in (written, everything_shown):
        loaded = Config()
        loaded.load(text)
        assert loaded.maxmemory == 100 * 1024**2
        assert any("has no effect in Clustrio" in warning for warning in loaded.warnings)


def random_step(random: Random, last: int) -> tuple[str | int, ...]:
    """Anything that changes the counters of groups; entries have the IDs 1-1 to `last`-1."""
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


def test_groups_count_what_they_have_not_read_as_redis_8_does(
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
                steps.append(random_step(random, sum(step[0] == "XADD" for step in steps)))
                for client in (ours, theirs):
                    client.call(*steps[-1])
                seen = [client.call("XINFO", "GROUPS", "s") for client in (ours, theirs)]
                assert seen[0] == seen[1], steps


def test_nodes_with_cluster_join_leave_a_mixed_cluster_as_it_is(engine: Engine) -> None:
    def plan(node: Node) -> str:
        return "{cluster_plan_state}: {cluster_plan_reason}".format(**node.info("cluster"))

    def pong_count() -> int:
        return int(theirs.cluster_info()["cluster_stats_messages_pong_sent"])

    with (
        running(clustrio=2, formed=False, options={"cluster-join": "127.0.0.1:1"}) as ours,
        running(redis=1, formed=False) as (theirs,),
    ):
        form([*ours, theirs])
        wait_for(lambda: all(plan(node).startswith("off") for node in ours))
        ours[0].call("CLUSTER", "SHAPE", 1, 1)
        waiting = f"waiting: no status from {theirs.node_id[:8]}"
        wait_for(lambda: all(plan(node).startswith(waiting) for node in ours))
        count = pong_count()
        wait_for(lambda: pong_count() > count + 6)
        assert [node.info("cluster")["cluster_plan_steps"] for node in ours] == ["0", "0"]
        assert all(node.is_ok() and node.myself().slots for node in (*ours, theirs))
