"""A primary dies in the middle of a reshard. No key is lost, and `fix` and `rebalance` work."""

import subprocess
from collections import Counter, defaultdict
from random import Random

import pytest
import redis
from redis.exceptions import AskError, MovedError

from clustrio.slots.hashing import hash_tag_for_slot, key_slot
from clustrio.tools.local.cluster import LocalCluster, without_relay
from clustrio.tools.local.node import myself_of, reports_ok
from clustrio.tools.local.shape import NO_FAST_FAILOVER

from ..support.admin_commands import run_admin
from ..support.engines import REDIS_8_8
from ..support.redis_cli import redis_cli
from ..support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.nightly, pytest.mark.redis_server]

ROUNDS = 10
SLOT_COUNT = 20
KEYS_PER_SLOT = 1000
REDIS_CLI = str(REDIS_8_8.directory / "redis-cli")


@pytest.mark.parametrize("tool", ["clustrio", "redis-cli"])
@pytest.mark.parametrize("victim", ["source", "target"])
def test_fix_and_rebalance_work_while_primary_of_half_moved_slot_stays_dead(
    victim: str, tool: str
) -> None:
    keys = [f"{{b}}{number}" for number in range(20)]
    with LocalCluster(
        3, 1, mode="processes", node_timeout_ms=3000, like_redis=False, options=NO_FAST_FAILOVER
    ) as cluster:
        source, target, third = map(cluster.primary_of, "bca")
        for key in keys:
            source.call("SET", key, key)
        cluster.migrate(range(5), target)
        cluster.open_slot(key_slot(b"b"), target)
        source.call("MIGRATE", "127.0.0.1", target.port, "", 0, 10_000, "KEYS", *keys[:8])
        dead, own_key = (source, "{3}") if victim == "source" else (target, "{c}")
        dead.call("SET", own_key, 1)
        assert dead.call("WAIT", 1, 10_000) == 1
        dead_id = dead.node_id
        cluster.kill(dead)
        cluster.wait_for_failover(dead)
        cluster.wait_for_ok()
        if tool == "clustrio":
            fixed = run_admin("fix", third.address, "--fix-with-unreachable-primaries", "--yes")
            assert "1 slot repaired" in fixed.out
            # Unlike redis-cli, this tool only rebalances if all members answer.
            run_admin("del-node", third.address, dead_id, "--yes").assert_exit_code()
            run_admin("rebalance", third.address, "--threshold", 0, "--yes").assert_exit_code()
        else:
            redis_cli("--cluster", "fix", third.address, "--cluster-fix-with-unreachable-masters")
            cluster.wait_for_ok()
            redis_cli("--cluster", "rebalance", third.address, "--cluster-threshold", "0.001")
        cluster.wait_for_ok()
        assert cluster.primary_of("b").call_list("MGET", *keys) == [key.encode() for key in keys]
        assert all(
            abs(len(myself_of(each).slots) - 5461) <= 1 for each in cluster.current_primaries()
        )


def run_tool(*args: object) -> subprocess.Popen[bytes]:
    command = [REDIS_CLI, "--cluster", *map(str, args), "--cluster-yes"]
    return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)


def count_unreadable_keys(
    port: int, keys: list[str], redirects_left: int = 3, *, is_asking: bool = False
) -> int:
    """Count the keys whose value a client that follows redirects doesn't get."""
    with redis.Redis(port=port, protocol=2) as client, client.pipeline(False) as pipeline:
        for key in keys:
            pipeline.execute_command("ASKING" if is_asking else "PING").get(key)
        replies = pipeline.execute(raise_on_error=False)[1::2]
    count = 0
    redirected = defaultdict(list)
    for key, reply in zip(keys, replies, strict=True):
        if isinstance(reply, AskError) and redirects_left:
            redirected[reply.port, not isinstance(reply, MovedError)].append(key)
        else:
            count += reply != b"value"
    return count + sum(
        count_unreadable_keys(to, some, redirects_left - 1, is_asking=is_ask)
        for (to, is_ask), some in redirected.items()
    )


def interrupt_reshard(cluster: LocalCluster, victim_name: str, rng: Random) -> Counter[str]:
    source, other, target = cluster.current_primaries()
    tags = [hash_tag_for_slot(slot).decode() for slot in range(SLOT_COUNT)]
    batches = [[f"{{{tag}}}{number}" for number in range(KEYS_PER_SLOT)] for tag in tags]
    for batch in batches:
        source.call("MSET", *(each for key in batch for each in (key, "value")))
    source.wait_for_replicas()
    ends = "--cluster-from", source.node_id, "--cluster-to", target.node_id
    moved_count = rng.randrange(KEYS_PER_SLOT, 3 * KEYS_PER_SLOT)
    with run_tool("reshard", other.address, *ends, "--cluster-slots", SLOT_COUNT):
        while target.call_int("DBSIZE") < moved_count:
            pass
        victim = source if victim_name == "source" else target
        (successor,) = cluster.replicas_of(victim)
        cluster.kill(victim)
    wait_for(lambda: myself_of(successor).slots)
    cluster.restart(victim)
    wait_for(
        lambda: all(reports_ok(node) for node in cluster.nodes) and myself_of(victim).is_replica
    )
    keys = [key for batch in batches for key in batch]
    found = Counter(unreadable=count_unreadable_keys(other.port, keys))
    found["runs with unreadable keys"] = found["unreadable"] > 0
    found["runs that need a repair"] = run_tool("check", other.address).wait() != 0
    run_tool("fix", other.address).wait()
    found["lost"] = count_unreadable_keys(other.port, keys)
    return found


@pytest.mark.redis_model
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("victim", ["target", "source"])
@pytest.mark.parametrize("server", ["clustrio", "redis"])
def test_clustrio_serves_all_keys_after_a_crash_during_a_reshard(
    server: str, victim: str, seed: int
) -> None:
    """Run this with `-s` for the figures in `docs/pages/operate/by-hand.md`."""
    program = None if server == "clustrio" else str(REDIS_8_8.directory / REDIS_8_8.program)
    rng = Random(seed)
    total = Counter[str]()
    for _ in range(ROUNDS):
        with without_relay(
            LocalCluster(
                3, 1, mode="processes", server=program, like_redis=False, options=NO_FAST_FAILOVER
            )
        ) as cluster:
            total.update(interrupt_reshard(cluster, victim, rng))
    print(f"{server}, {ROUNDS} crashes of the {victim}: {dict(total)}")
    assert server == "redis" or total["unreadable"] == total["lost"] == 0
