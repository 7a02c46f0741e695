"""Scenarios of operator actions and failures.

Each starts with a cluster that is filled with keys.
"""

import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from typing import Final, TypeAlias

from clustrio.slots.hashing import key_slot
from clustrio.tools.admin.failures import AdminError
from clustrio.tools.dev.workloads.backup import FIRST_SHARD_COUNTER_KEY, LAST_SHARD_COUNTER_KEY

from ..support.waiting import wait_for
from .application import running_application
from .chart_scenarios import (
    argo_cd_sync,
    dependency,
    pod_additions,
    restore_from,
    rotate_certificates,
    rotate_cluster_secret,
    rotate_passwords,
    tls,
    users,
)
from .deployment import Pod, Setup
from .kubernetes import Release
from .production_scenarios import PRODUCTION_SCENARIOS
from .trial import POLL_INTERVAL_S, ClusterUnderTest, run_in_thread

Scenario: TypeAlias = Callable[[ClusterUnderTest], None]
_SHAPES: Final = ((4, 1), (3, 2), (3, 1))
_FLOOD_BYTES: Final = 1_000_000_000
_FLOOD_VALUE: Final = "x" * 10_000


def install(trial: ClusterUnderTest, setup: Setup) -> None:
    trial.deployment.install(setup)
    trial.time("ready after the last start", time.time() - trial.last_pod_started_at, 10)
    with running_application(trial) if setup.has_tls else nullcontext():
        trial.time("in shape after the last start", trial.settle() - trial.last_pod_started_at, 10)
    zones = {shard.pods[0].zone for shard in trial.shards()}
    trial.count("zones without a primary", 3 - len(zones))
    shared = [len(shard.pods) - len({pod.zone for pod in shard.pods}) for shard in trial.shards()]
    trial.count("copies that share a zone", sum(shared))


def upgrade(trial: ClusterUnderTest) -> None:
    with trial.under_write_load():
        trial.deployment.upgrade()


def drain(trial: ClusterUnderTest) -> None:
    with trial.under_write_load():
        for machine in sorted({pod.machine for pod in trial.deployment.pods().values()}):
            trial.deployment.drain(machine)


def delete_all(trial: ClusterUnderTest) -> None:
    deployment = trial.deployment
    if deployment.setup.has_volumes:
        with trial.under_write_load(is_planned=False) as client:
            deployment.delete(list(deployment.pods()))
        # The uptime is rounded down, and includes the time spent loading.
        uptime_s = 1 + min(
            int(each["uptime_in_seconds"]) for each in trial.info_of_all_nodes("server")
        )
        serves_s = client.failed_at - (time.time() - uptime_s)
        trial.time("serves after the last began to load", serves_s, trial.node_timeout_s + 5)
    else:
        deployment.delete(list(deployment.pods()))
        trial.time("in shape after the last start", trial.settle() - trial.last_pod_started_at, 10)
        trial.fill()


def outdated_pod_returns_first(trial: ClusterUnderTest) -> None:
    """Delete both pods of a shard, one after the other. The first one also returns first."""
    deployment = trial.deployment
    (shard, *_) = trial.shards()
    primary, replica = shard.pods
    own = [key for key in trial.keys if key_slot(key.encode()) in shard.line.slots]
    added = [f"{{{own[0]}}}:{number}" for number in range(1000)]
    deleted = own[:100]
    with ExitStack() as replica_absence:
        replica_absence.enter_context(deployment.pod_kept_down(replica.number))
        with trial.connect(primary.address) as node:
            assert node.call("MSET", *(each for key in added for each in (key, "new"))) == b"OK"
            assert node.call_pipeline([("DEL", key) for key in deleted]) == [1] * len(deleted)
        with deployment.pod_kept_down(primary.number):
            replica_absence.close()
            wait_for(lambda: replica.number in deployment.pods())
            _wait_seconds(4 * trial.node_timeout_s)
    trial.settle()
    trial.count("writes lost", trial.count_missing_keys(added))
    trial.count("deleted keys that are back", len(deleted) - trial.count_missing_keys(deleted))
    trial.send_for_each_key(added, lambda key: ["DEL", key])
    trial.fill()


def _delete_pods_and_volumes(trial: ClusterUnderTest, pods: Sequence[Pod]) -> None:
    """Stop the pods without a handover, and restart them without their volumes."""
    for pod in pods:
        trial.call(pod.address, "CONFIG", "SET", "shutdown-on-sigterm", "now nosave")
    trial.deployment.delete([pod.number for pod in pods], with_volumes=True)


def _lose_primaries(trial: ClusterUnderTest, shard_count: int) -> None:
    shards = trial.shards()[:shard_count]
    with trial.under_write_load(is_planned=False, may_lose=True):
        started_at = time.time()
        _delete_pods_and_volumes(trial, [shard.pods[0] for shard in shards])
        wait_for(trial.deployment.all_pods_ready)
        trial.time("all copies again", time.time() - started_at, 20)


def lose_volume(trial: ClusterUnderTest) -> None:
    _lose_primaries(trial, 1)


def lose_two_volumes(trial: ClusterUnderTest) -> None:
    """Lose two of the three primaries, so that no election is possible unless the shards are
    durable.
    """
    _lose_primaries(trial, 2)


def lose_shard(trial: ClusterUnderTest) -> None:
    lost, *others = trial.shards()
    kept = [key for key in trial.keys if key_slot(key.encode()) not in lost.line.slots]
    _delete_pods_and_volumes(trial, lost.pods)
    if trial.deployment.setup.is_durable:
        _accept_shard_loss_manually(trial, lost.line.node_id, others[0].pods[0])
    trial.settle()
    trial.count("keys lost in other shards", trial.count_missing_keys(kept))
    assert trial.count_missing_keys(trial.keys) == len(trial.keys) - len(kept)
    if not trial.deployment.setup.is_durable:
        counts = [
            int(each["cluster_plan_reassigned_slots"])
            for each in trial.info_of_all_nodes("cluster")
        ]
        assert sum(counts) == len(lost.line.slots)
    trial.fill()


def _accept_shard_loss_manually(trial: ClusterUnderTest, lost_id: str, survivor: Pod) -> None:
    def is_blocked() -> bool:
        reasons = [
            plan.reason if plan and plan.state == "blocked" else "" for plan in trial.plans()
        ]
        return len(reasons) == trial.deployment.setup.node_count and all(
            "the loss" in r for r in reasons
        )

    wait_for(is_blocked, POLL_INTERVAL_S)
    assert trial.lines(survivor.address)[lost_id].slots
    assert "accept the loss" in trial.deployment.admin("check").assert_exit_code(1).out
    trial.deployment.admin("del-node", lost_id, "--yes", "--allow-data-loss").assert_exit_code()
    assert "repaired" in trial.deployment.admin("fix", "--yes").out
    trial.deployment.admin("shape", f"--shards={trial.deployment.setup.shards}").assert_exit_code()


@contextmanager
def _count_premature_removals(trial: ClusterUnderTest) -> Iterator[None]:
    """Count the removed pods that still had keys when they were last seen."""
    sizes: dict[Pod, int] = {}

    def watch(stop_event: threading.Event) -> None:
        while not stop_event.wait(POLL_INTERVAL_S):
            for pod in [each for each in trial.deployment.pods().values() if each.number >= first]:
                with suppress(AdminError), trial.connect(pod.address, 1) as connection:
                    sizes[pod] = connection.call_for_int("DBSIZE")

    first = trial.deployment.setup.node_count
    with run_in_thread(watch):
        yield
    removed = [pod for pod in sizes if pod not in trial.deployment.pods().values()]
    early = sum(sizes[pod] > 0 for pod in removed)
    trial.count("pods removed before they were empty", early, detail=f"of {len(removed)}")


def reshape(trial: ClusterUnderTest) -> None:
    with trial.under_write_load(), _count_premature_removals(trial):
        for shards, replicas in _SHAPES:
            started_at = time.time()
            assert (failure := trial.deployment.reshape(shards, replicas)) == "", failure
            trial.time(f"to {shards}x{replicas}", trial.settle() - started_at)


def _wait_for_plan_step(trial: ClusterUnderTest, step_text: str) -> None:
    """Wait until a node's plan mentions this step, or all plans are done."""

    def has_begun() -> bool:
        plans = [plan for plan in trial.plans() if plan is not None]
        is_over = trial.deployment.all_pods_ready() and all(plan.state == "done" for plan in plans)
        return is_over or any(step_text in plan.reason for plan in plans)

    trial.wait_for_planner(has_begun)


def overlapping_reshapes(trial: ClusterUnderTest) -> None:
    """Request each shape while the previous change is still in progress."""
    with trial.under_write_load(), _count_premature_removals(trial):
        for shards, replicas in _SHAPES:
            assert (failure := trial.deployment.reshape(shards, replicas)) == "", failure
            _wait_for_plan_step(trial, " moves ")


def upgrade_while_growing(trial: ClusterUnderTest) -> None:
    with trial.under_write_load():
        assert (failure := trial.deployment.reshape(4, 1)) == "", failure
        _wait_for_plan_step(trial, " moves ")
        trial.deployment.upgrade()
        assert (failure := trial.deployment.reshape(3, 1)) == "", failure


def shrink_without_capacity(trial: ClusterUnderTest) -> None:
    before = {}
    for address in trial.addresses():
        with trial.connect(address) as node:
            before[address] = node.call_list("CONFIG", "GET", "maxmemory", "maxmemory-policy")
            limit = int(node.info("memory")["used_memory"]) * 5 // 4
            node.call("CONFIG", "SET", "maxmemory-policy", "noeviction", "maxmemory", limit)
    failure = trial.deployment.reshape(1, trial.deployment.setup.replicas + 1)
    assert "no room" in failure, failure
    assert set(trial.addresses()) == set(before)
    for address, config_args in before.items():
        trial.call(
            address, "CONFIG", "SET", *(arg for arg in config_args if isinstance(arg, bytes))
        )
    trial.deployment.roll_back()
    trial.settle()
    trial.count("keys lost", trial.count_missing_keys(trial.keys))


def crash(trial: ClusterUnderTest) -> None:
    """Cut the power of a primary's machine.

    This must be the first scenario after an installation. Once pods have been rescheduled, every
    shard may be on a single machine, where it can't fail over.
    """
    placements = [[pod.machine for pod in shard.pods] for shard in trial.shards()]
    assert all(len(set(machines)) > 1 for machines in placements), placements
    machine = placements[0][0]
    print(f"    crashing {machine}; the shards are on {placements}")
    with (
        trial.under_write_load(is_planned=False, may_lose=True) as client,
        trial.deployment.machine_powered_off(machine),
    ):
        started_at = time.time()
        wait_for(lambda: client.failed_at > started_at)
        # The writer goes through all shards many times in a second.
        wait_for(lambda: time.time() > client.failed_at + max(1, trial.node_timeout_s / 2))
        trial.time("writes again", client.failed_at - started_at, trial.node_timeout_s + 1)


def backup(trial: ClusterUnderTest) -> None:
    """Take a backup while slots migrate and a client alternately increments counters on two
    shards.
    """
    deployment = trial.deployment
    longest_s = 0.0

    def raise_counters(stop_event: threading.Event) -> None:
        nonlocal longest_s
        with trial.client(timeout_s=60) as client:
            while not stop_event.wait(trial.pause_s / 5):
                for key in (FIRST_SHARD_COUNTER_KEY, LAST_SHARD_COUNTER_KEY):
                    started_at = time.monotonic()
                    client.call_pipeline_until_ok(key, ["INCR", key])
                    longest_s = max(longest_s, time.monotonic() - started_at)

    assert deployment.reshape(4, 1) == ""
    with run_in_thread(raise_counters):
        _wait_for_plan_step(trial, " moves ")
        deployment.back_up()
    trial.time("longest pause", longest_s, 0.2)
    assert deployment.reshape(3, 1) == ""
    other = ClusterUnderTest(deployment.second_deployment(), print, key_count=0)
    try:
        other.deployment.install(Setup(2, 0))
        other.settle()
        other.deployment.restore()
        trial.count(
            "keys not restored",
            other.count_missing_keys(
                [*trial.keys, FIRST_SHARD_COUNTER_KEY, LAST_SHARD_COUNTER_KEY]
            ),
        )
        first, second = (
            other.send_for_each_key([key], lambda key: ["INCR", key])[0]
            for key in (FIRST_SHARD_COUNTER_KEY, LAST_SHARD_COUNTER_KEY)
        )
        assert isinstance(first, int)
        assert isinstance(second, int)
        trial.count(
            "counters of two moments", first - second not in (0, 1), detail=f"{first}, {second}"
        )
    finally:
        other.deployment.uninstall()


def _wait_seconds(seconds: float) -> None:
    """Wait for a fixed time, to show that something doesn't happen."""
    deadline = time.monotonic() + seconds
    wait_for(lambda: time.monotonic() > deadline)


def address_reuse(trial: ClusterUnderTest) -> None:
    """A primary's address is reused by a node with another secret, and then by a node of another
    cluster.
    """
    for has_secret in (False, True):
        primary, replica = trial.shards()[0].pods
        # Otherwise, the replica would be elected before the foreign node has started.
        trial.call(replica.address, "CONFIG", "SET", "cluster-replica-no-failover", "yes")
        trial.call(primary.address, "CONFIG", "SET", "shutdown-on-sigterm", "default")
        with trial.deployment.pod_address_reused(primary.number, has_secret=has_secret) as address:

            def is_serving() -> bool:
                # The network takes a while to learn that the address has another owner.
                with suppress(AdminError), trial.connect(address, 1) as foreign_node:
                    return "cluster_state:ok" in foreign_node.call_str("CLUSTER", "INFO")
                return False

            wait_for(is_serving, POLL_INTERVAL_S)
            _wait_seconds(2 * trial.node_timeout_s)
            (foreign_id, *met) = trial.lines(address)
            met += [str(each) for each in trial.addresses() if foreign_id in trial.lines(each)]
            trial.count("nodes that met the stranger", len(met))
            trial.call(replica.address, "CONFIG", "SET", "cluster-replica-no-failover", "no")
        trial.settle()
        trial.count("keys lost", trial.count_missing_keys(trial.keys))


def write_past_maxmemory(trial: ClusterUnderTest) -> None:
    """Write far more than fits into memory, while a replica does a full sync from a primary at its
    limit.
    """
    refused = set[str]()
    written_bytes = 0

    def write(stop_event: threading.Event) -> None:
        nonlocal written_bytes
        for batch in range(10 * _FLOOD_BYTES // (500 * len(_FLOOD_VALUE))):
            keys = [f"flood:{batch}:{number}" for number in range(500)]
            with suppress(AdminError):
                replies = trial.send_for_each_key(keys, lambda key: ["SET", key, _FLOOD_VALUE])
                refused.update(str(each).split()[0] for each in replies if each != b"OK")
                written_bytes += len(keys) * len(_FLOOD_VALUE)
            if stop_event.wait(0.1):
                return

    replica = trial.shards()[0].pods[1]
    with run_in_thread(write):
        wait_for(lambda: written_bytes > 0.7 * _FLOOD_BYTES)
        started_at = time.time()
        _delete_pods_and_volumes(trial, [replica])
        trial.time("all copies again", trial.settle() - started_at)
        wait_for(lambda: written_bytes > _FLOOD_BYTES)
    trial.count("MB sent", written_bytes // 1_000_000, None, ", ".join(sorted(refused)))
    assert ("OOM" in refused) == trial.deployment.setup.is_durable
    if trial.deployment.setup.is_durable:
        trial.count("keys lost", trial.count_missing_keys(trial.keys))


def invalid_upgrade(trial: ClusterUnderTest) -> None:
    """A misspelled directive stops the first pod that gets it, and a rollback repairs that."""
    release = trial.deployment
    assert isinstance(release, Release)
    with trial.under_write_load():
        assert (
            "cannot be changed"
            in release.helm_upgrade("--set=persistence.size=1Gi").assert_exit_code(1).err
        )
        assert (
            "no Secret"
            in release.helm_upgrade("--set=existingSecret=absent").assert_exit_code(1).err
        )
        release.helm_upgrade("--set=config.maxmemory-polcy=noeviction").assert_exit_code()
        wait_for(release.crash_count)
        release.roll_back()
    release.reset_crash_count()


def reinstall(trial: ClusterUnderTest) -> None:
    """The volumes survive scaling to zero, and even uninstalling the release with its Secrets."""
    release = trial.deployment
    assert isinstance(release, Release)
    release.scale_to_zero_and_back()
    trial.settle()
    release.uninstall(with_volumes=False)
    release.install(release.setup)
    trial.count("keys lost", trial.count_missing_keys(trial.keys))


_ROTATIONS: Final = (rotate_passwords, rotate_cluster_secret, rotate_certificates)
_TLS_SCENARIOS: Final = (
    tls,
    *_ROTATIONS,
    users,
    restore_from,
    pod_additions,
    dependency,
    argo_cd_sync,
)
#: The scenarios of a setup share a cluster, in this order.
SUITES: Final[Mapping[str, tuple[Setup, Sequence[Scenario]]]] = {
    "volumes": (
        Setup(),
        (
            crash, upgrade, drain, delete_all, lose_volume, lose_two_volumes, lose_shard,
            reshape,
                overlapping_reshapes,
                upgrade_while_growing,
                shrink_without_capacity,
                backup,
                address_reuse,
            outdated_pod_returns_first, invalid_upgrade, reinstall, write_past_maxmemory,
        ),
    ),
    "no-volumes": (Setup(has_volumes=False), (upgrade, drain, delete_all, write_past_maxmemory)),
    "durable": (
        Setup(is_durable=True),
        (
            crash,
            upgrade,
            drain,
            delete_all,
            reinstall,
            lose_volume,
            reshape,
            overlapping_reshapes,
            backup,
            write_past_maxmemory,
        ),
    ),
    # With two copies, the witness of one shard may be the primary of the other.
    "durable-3x2": (Setup(replicas=2, is_durable=True), (lose_two_volumes, lose_shard)),
    "tls": (Setup(has_tls=True), _TLS_SCENARIOS),
    "production": (Setup(has_tls=True), PRODUCTION_SCENARIOS),
}  # fmt: skip
#: These scenarios need dedicated machines, the sandbox's object store, or the cluster's DNS.
SANDBOX_ONLY_SCENARIOS: Final = (
    drain,
    backup,
    address_reuse,
    crash,
    *_TLS_SCENARIOS,
    *PRODUCTION_SCENARIOS,
)
KUBERNETES_ONLY_SCENARIOS: Final = (
    invalid_upgrade,
    reinstall,
    write_past_maxmemory,
    *_TLS_SCENARIOS,
    *PRODUCTION_SCENARIOS,
)
