"""Turns workloads into cases that run on a fresh server of each kind."""

from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Final

from ...workloads.memory.trial import BenchmarkCase, BenchmarkScale, TrialServer
from ..results import Sample
from ..section import Case, Setup
from ..servers import CLUSTRIO, REDIS, VALKEY

COMPARED_SERVERS: Final = (REDIS, VALKEY, CLUSTRIO)


def trial_cases(
    workloads: Iterable[BenchmarkCase], servers: Sequence[str], setup: Setup, scale: BenchmarkScale
) -> Iterator[Case]:
    """Yield a case for each workload, which runs once on each of the servers that `setup` has."""

    def measure(workload: BenchmarkCase) -> Iterator[Sample]:
        for server in servers:
            if server in setup.servers:
                with TrialServer(setup.servers[server], scale) as trial:
                    metrics = workload.measure(trial)
                yield Sample(server, metrics)

    for workload in workloads:
        yield Case(workload.name, partial(measure, workload))
