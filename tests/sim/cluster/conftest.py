"""The `simulate` fixture: scripted scenarios on real nodes in virtual time.

A test that uses the fixture runs in a forked child process, because the simulator replaces the
operating system for the whole process. When it fails, the merged log of all nodes is shown.
"""

import inspect
import traceback
from typing import Any

import pytest

from clustrio.gossip.membership.members import forget_node
from clustrio.node.safeguards import ALL_SAFEGUARDS, NO_SAFEGUARDS
from clustrio.tools.dev.sim.cluster.cli import BUGS
from clustrio.tools.dev.sim.cluster.cluster import Cluster
from clustrio.tools.dev.sim.cluster.configuration import (
    CLASSIC_CLUSTER_DIRECTIVES,
    LIKE_REDIS_DIRECTIVES,
)
from clustrio.tools.dev.sim.cluster.isolation import ChildFailedError, run_in_simulated_child
from clustrio.tools.dev.sim.common.bug_injection import inject_bugs

pytest.register_assert_rewrite(f"{__package__}.steps")


class SimulatedClusterFactory:
    """Starts simulated clusters; takes the arguments of `Cluster`, and `like_redis`."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self.clusters: list[Cluster] = []

    def __call__(self, *, formed: bool = True, **options: Any) -> Cluster:
        """Return a new cluster. Unless `formed` is false, it has already reached its shape."""
        if like_redis := options.pop("like_redis", False):
            options |= LIKE_REDIS_DIRECTIVES
        cluster = Cluster(**{"seed": self._seed, **options})
        cluster.safeguards = NO_SAFEGUARDS if like_redis else ALL_SAFEGUARDS
        self.clusters.append(cluster)
        assert not formed or cluster.run_until_healthy(), "the cluster didn't form"
        return cluster

    def classic(self, *replica_counts: int, **options: Any) -> Cluster:
        """Return a cluster without `cluster-join`, given the number of replicas of each shard."""
        shards = len(replica_counts)
        spares = sum(replica_counts)
        cluster = self(
            formed=False,
            shards=shards,
            replicas=0,
            spares=spares,
            **CLASSIC_CLUSTER_DIRECTIVES | options,
        )
        cluster.create_classic_cluster(replica_counts)
        assert cluster.run_until_healthy(), "the cluster didn't form"
        return cluster


@pytest.fixture
def simulate(seed: int) -> SimulatedClusterFactory:
    return SimulatedClusterFactory(seed)


@pytest.fixture
def short_ban(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ban forgotten nodes for ten seconds, because simulating the usual minute is expensive."""
    defaults = forget_node.__kwdefaults__ or {}
    (name,) = defaults
    monkeypatch.setitem(defaults, name, 10_000)


def pytest_itemcollected(item: pytest.Item) -> None:
    if "simulate" in getattr(item, "fixturenames", ()):
        item.add_marker(pytest.mark.slow)


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    simulate = pyfuncitem.funcargs.get("simulate")
    if not isinstance(simulate, SimulatedClusterFactory):
        return None
    names = inspect.signature(pyfuncitem.obj).parameters
    bug = pyfuncitem.config.option.plant

    def run() -> tuple[list[str], list[str]]:
        errors, failures = [], []
        try:
            with inject_bugs(*[BUGS[bug]] if bug else []):
                pyfuncitem.obj(**{name: pyfuncitem.funcargs[name] for name in names})
        except pytest.fail.Exception:
            failures.append(traceback.format_exc())
        except Exception:
            errors.append(traceback.format_exc())
        for cluster in simulate.clusters:
            print("\n".join(cluster.log))
            for name, crash in cluster.uncaught_exceptions:
                errors.append(f"{name} crashed:\n{''.join(traceback.format_exception(crash))}")
        return errors, failures

    errors, failures = run_in_simulated_child(run)
    if errors:
        # An expected failure only covers `pytest.fail`, not a scenario that broke before it.
        raise ChildFailedError("\n".join(errors + failures))
    if failures:
        pytest.fail("\n".join(failures), pytrace=False)
    return True
