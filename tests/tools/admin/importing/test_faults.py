"""No key differs after `--finish`, whatever happened during the import."""

import random
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

import pytest
from redis import Redis
from rq import Queue
from rq.job import Job

from clustrio.slots.hashing import key_slot
from clustrio.tools.local.cluster import LocalCluster, without_relay
from clustrio.tools.local.node import Node

from ....support.engines import REDIS_8_8, VALKEY_9_1
from ....support.servers import start_clustrio, start_redis
from ....support.slow_link import slow_link
from ....support.waiting import wait_for
from .harness import (
    Deployment,
    ImportFollower,
    address_of,
    assert_same_contents,
    background_writes,
    broadcast,
    importer_acl_rules,
    populate,
    ports_of,
    run_import,
    source_url,
    write_randomly,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.nightly,
    pytest.mark.redis_model,
    pytest.mark.redis_server,
]

_KEY_COUNT: Final = 2400
_ENGINES: Final = {"redis-8.8": REDIS_8_8, "valkey-9.1": VALKEY_9_1}
_SOURCE_TARGET_PAIRS: Final = [
    *(
        (f"{server} {shape}", "clustrio cluster")
        for server in ("redis-7.0", *_ENGINES)
        for shape in ("single", "cluster")
    ),
    ("valkey-9.1 cluster", "clustrio single"),
    ("clustrio cluster", "redis-8.8 single"),
    ("clustrio cluster", "redis-8.8 cluster"),
    ("clustrio cluster", "clustrio cluster"),
]


@contextmanager
def _running_deployment(description: str, acl_file: Path) -> Iterator[Deployment]:
    name, shape = description.split()
    engine = _ENGINES.get(name)
    deployment: Deployment
    if shape == "single":
        deployment = (
            engine.start() if engine else start_clustrio() if name == "clustrio" else start_redis()
        )
    else:
        program = str(engine.directory / "redis-server") if engine else "redis-server"
        deployment = without_relay(
            LocalCluster(
                2,
                1,
                mode="processes",
                server=None if name == "clustrio" else program,
                # Only the test causes failovers.
                node_timeout_ms=5000,
                seed=1,
                # Define the user in a file, so that it survives a restart.
                options={"aclfile": str(acl_file)},
            )
        )
    with deployment:
        yield deployment


def _is_synced(node: Node) -> bool:
    return node.info("replication").get("master_link_status") == "up"


def _fail_over(cluster: LocalCluster, rng: random.Random) -> None:
    primary = cluster.primary_of_slot(rng.choice((0, 16383)))
    (replica,) = cluster.replicas_of(primary)
    wait_for(lambda: _is_synced(replica))
    primary.kill()
    # A takeover can lose the latest writes.
    cluster.failover(replica, "TAKEOVER", 120)
    primary.restart()
    wait_for(lambda: _is_synced(primary))
    cluster.wait_for_ok(120)


def _reshard(cluster: LocalCluster, rng: random.Random) -> None:
    first, last = cluster.primary_of_slot(0), cluster.primary_of_slot(16383)
    for group in rng.sample(range(_KEY_COUNT // 24), 4):
        slot = key_slot(b"%d" % group)
        cluster.migrate(slot, last if first.serves(slot) else first)
    cluster.wait_for_ok(120)


def _inject_fault(
    fault: str, source: Deployment, target: Deployment, follower: ImportFollower, rng: random.Random
) -> None:
    action, _, side = fault.partition(" ")
    deployment = source if side == "source" else target
    if action == "kill":
        follower.kill()
        write_randomly(source, _KEY_COUNT, 200, rng)
        follower.start()
        follower.wait_for("following")
    elif action == "freeze":
        with follower.frozen():
            write_randomly(source, _KEY_COUNT, 1000, rng)
    elif action == "flush":
        broadcast(source, [["FLUSHALL"]])
        populate(source, _KEY_COUNT * 3 // 4)
    elif isinstance(deployment, LocalCluster) and action == "reshard":
        _reshard(deployment, rng)
    elif isinstance(deployment, LocalCluster):
        # Losing the marker, or most of the keys of a shard, would rightly end the import.
        follower.wait_for("following")
        for node in deployment.nodes:
            if node.role == "primary":
                node.wait_for_replicas()
        _fail_over(deployment, rng)
        # If the follower first saw the new primary after a flush, the keys would look lost.
        follower.catch_up()


@pytest.mark.parametrize(("source_kind", "target_kind"), _SOURCE_TARGET_PAIRS)
def test_import_leaves_identical_keys_despite_random_faults(
    source_kind: str, target_kind: str, seed: int, tmp_path: Path
) -> None:
    rng = random.Random(f"{seed} {source_kind} {target_kind}")
    faults = ["kill", "freeze", "flush", "reshard source", "reshard target"]
    faults += ["failover source", "failover target"]
    rng.shuffle(faults)
    acl_file = tmp_path / "users.acl"
    acl_file.write_text(f"user importer {' '.join(importer_acl_rules())}\n")
    with ExitStack() as stack:
        source, target = (
            stack.enter_context(_running_deployment(each, acl_file))
            for each in (source_kind, target_kind)
        )
        populate(source, _KEY_COUNT)
        # The nodes of a cluster announce their own addresses, so only single servers are slowed.
        source_port, target_port = (
            ports_of(deployment)[0]
            if isinstance(deployment, LocalCluster)
            else stack.enter_context(slow_link(deployment.port))
            for deployment in (source, target)
        )
        url = source_url(source, port=source_port)
        follower = stack.enter_context(ImportFollower(f"127.0.0.1:{target_port}", url, "--verify"))
        with background_writes(source, _KEY_COUNT, seed):
            follower.wait_for("following")
            for fault in faults:
                _inject_fault(fault, source, target, follower, rng)
        follower.finish()
        assert_same_contents(source, target)
        run_import(target, "--from", url, "--verify").assert_exit_code()


def test_every_rq_job_runs_exactly_once_across_import_cutover() -> None:
    def worker(deployment: Deployment) -> subprocess.Popen[bytes]:
        options = ["--url", f"redis://{address_of(deployment)}", "-w", "rq.worker.SimpleWorker"]
        return subprocess.Popen([sys.executable, "-m", "rq.cli", "worker", "-q", *options])

    with ExitStack() as stack:
        source = stack.enter_context(REDIS_8_8.start())
        target = stack.enter_context(start_clustrio())
        old, new = (stack.enter_context(Redis(port=each.port)) for each in (source, target))
        queue = Queue(connection=old)
        running = stack.enter_context(worker(source))
        stack.callback(running.kill)
        follower = stack.enter_context(ImportFollower(target, source_url(source)))
        follower.wait_for("following")
        jobs = [queue.enqueue("time.sleep", 0.02, result_ttl=-1) for _ in range(300)]
        wait_for(lambda: jobs[20].get_status() == "finished")
        running.terminate()
        running.wait()
        jobs += [queue.enqueue("time.sleep", 0, result_ttl=-1) for _ in range(50)]
        follower.finish()
        stack.callback(stack.enter_context(worker(target)).kill)
        wait_for(lambda: Job.fetch(jobs[-1].id, new).get_status() == "finished", 0.2)
        assert [len(Job.fetch(job.id, new).results()) for job in jobs] == [1] * len(jobs)
