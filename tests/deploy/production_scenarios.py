"""The scenarios whose results the Kubernetes guide publishes."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from ..support.waiting import wait_for
from .application import FAILOVER_LOSS_WINDOW_S, Application, running_application
from .deployment import Pod
from .trial import POLL_INTERVAL_S, ClusterUnderTest

#: Kubernetes delays each restart after the first one (CrashLoopBackOff).
_CRASH_COUNT: Final = 4


@contextmanager
def _operation(trial: ClusterUnderTest, *, is_planned: bool = True) -> Iterator[Application]:
    with running_application(trial, is_planned=is_planned) as application:
        yield application
    trial.count("keys lost", trial.count_missing_keys(trial.keys))


def _primary(trial: ClusterUnderTest) -> Pod:
    return trial.shards()[0].pods[0]


def scale_out(trial: ClusterUnderTest) -> None:
    with _operation(trial):
        assert (failure := trial.deployment.reshape(4, 1)) == "", failure


def scale_in(trial: ClusterUnderTest) -> None:
    assert trial.deployment.setup.shards == 4, "run scale_out first"
    with _operation(trial):
        assert (failure := trial.deployment.reshape(3, 1)) == "", failure


def rolling_upgrade(trial: ClusterUnderTest) -> None:
    with _operation(trial):
        trial.deployment.upgrade()


def drained_host(trial: ClusterUnderTest) -> None:
    with _operation(trial):
        trial.deployment.drain(_primary(trial).machine)


def broken_image(trial: ClusterUnderTest) -> None:
    """Roll back from an image that can't be pulled, and from one whose server can't start."""
    with _operation(trial) as application:
        release = application.release
        pods = set(release.pods().values())
        release.helm_upgrade("--set=image.tag=absent", "--timeout=10s").assert_exit_code(1)
        release.roll_back()
        assert pods == set(release.pods().values())
        release.helm_upgrade("--set=image.tag=broken").assert_exit_code()
        wait_for(release.crash_count)
        release.roll_back()
    release.reset_crash_count()
    trial.count("pods restarted", len(pods - set(release.pods().values())), 1)


def lost_host(trial: ClusterUnderTest) -> None:
    """A primary's machine loses power, and its pods move once its Node has been deleted.

    Like `crash`, this must run while the pods are still spread across all machines.
    """
    machine = _primary(trial).machine
    with _operation(trial, is_planned=False) as application:
        release = application.release
        with application.may_lose_writes(FAILOVER_LOSS_WINDOW_S):
            release.power("off", machine)
        try:
            application.wait_for_writes()
            release.delete_dead_machine(machine)
            trial.settle()
        finally:
            release.power("on", machine)


def lost_volume(trial: ClusterUnderTest) -> None:
    number = _primary(trial).number
    with _operation(trial, is_planned=False) as application:
        with application.may_lose_writes(FAILOVER_LOSS_WINDOW_S):
            application.release.kill(number)
        application.release.delete([number], with_volumes=True)
        application.release.reset_crash_count()


def crash_loop(trial: ClusterUnderTest) -> None:
    """Kill a primary, and kill it again whenever the cluster has recovered."""
    number = _primary(trial).number
    with _operation(trial, is_planned=False) as application:
        release = application.release
        for _ in range(_CRASH_COUNT):
            with application.may_lose_writes(FAILOVER_LOSS_WINDOW_S):
                release.kill(number)
            wait_for(release.crash_count, POLL_INTERVAL_S)
            release.reset_crash_count()
            trial.settle()
            application.wait_for_writes()


def restore(trial: ClusterUnderTest) -> None:
    """Take a backup, delete the release and its volumes, and install it with `restore.from`."""
    with _operation(trial, is_planned=False) as application:
        with application.may_lose_writes():
            application.release.back_up()
            application.release.destroy_data()
        application.release.install_from_backup()


PRODUCTION_SCENARIOS: Final = (
    lost_host,
    rolling_upgrade,
    scale_out,
    scale_in,
    lost_volume,
    crash_loop,
    broken_image,
    drained_host,
    restore,
)
