"""The `startup` section: the time to start a server, a local cluster and a test's fixture."""

import re
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from clustrio.tools.dev.server_process import ServerProcess
from clustrio.tools.local.cluster import PROCESSES_MODE, THREADS_MODE

from .embedded import FAKEREDIS_CASE, publish_test_speed, run_python, sample_test_suites
from .failover_test_cost import (
    FAILOVER_TEST_CASE,
    publish_failover_test_cost,
    sample_failover_tests,
)
from .measure import sample_alternately
from .results import SectionResults
from .section import Case, Publication, Section, Sentence, Setup, Table
from .servers import ALL_SERVERS, CLUSTRIO, REDIS

_MODES: Final = (THREADS_MODE, PROCESSES_MODE)
#: Starts and resets a cluster, as the pytest fixtures do, and prints both times.
_LOCAL_CLUSTER_SCRIPT: Final = """
import sys, time
began = time.perf_counter()
import clustrio
with clustrio.LocalCluster(mode=sys.argv[1]) as cluster:
    print(time.perf_counter() - began)
    cluster.primary_of("key").call("SET", "key", "value")
    began = time.perf_counter()
    cluster.reset()
    print(time.perf_counter() - began)
"""
#: The pages that show the output of `clustrio up`.
_TRANSCRIPT_PAGES: Final = (
    "README.md",
    "docs/pages/develop/application.md",
    "docs/pages/learn/first-cluster.md",
)


def _measure_server(command: Sequence[str]) -> Mapping[str, float]:
    with ServerProcess(command, uses_fast_launchers=False) as server:
        return {"start_s": server.measured_startup_s}


def _measure_up(arguments: Sequence[str]) -> Mapping[str, float]:
    """Measure the whole command, and the time that it prints, which excludes Python's startup."""
    with TemporaryDirectory() as directory:
        run_clustrio = partial(run_python, Path(directory), "-m", "clustrio")
        started_s = time.perf_counter()
        output = run_clustrio("up", *arguments)
        elapsed_s = time.perf_counter() - started_s
        run_clustrio("down")
    (printed_s,) = re.findall(r"ready after (\S+) s", output)
    return {"start_s": elapsed_s, "printed_s": float(printed_s)}


def _measure_local_cluster(mode: str) -> Mapping[str, float]:
    with TemporaryDirectory() as directory:
        output = run_python(Path(directory), "-c", _LOCAL_CLUSTER_SCRIPT, mode)
    start_s, reset_s = map(float, output.split())
    return {"start_s": start_s, "reset_s": reset_s}


def _cases(setup: Setup) -> Iterator[Case]:
    # The median discards the first round, in which Python may have to compile its bytecode.
    rounds = 1 if setup.is_quick else 9
    yield Case("server", partial(sample_alternately, setup.servers, _measure_server, rounds))
    if CLUSTRIO in setup.servers:
        arguments = {CLUSTRIO: ("--detach", "--no-page")}
        yield Case("clustrio up", partial(sample_alternately, arguments, _measure_up, rounds))
        modes = {mode: mode for mode in _MODES}
        yield Case(
            "LocalCluster", partial(sample_alternately, modes, _measure_local_cluster, rounds)
        )
        redis_command = setup.servers.get(REDIS)
        yield Case(FAKEREDIS_CASE, partial(sample_test_suites, redis_command, min(rounds, 5)))
        yield Case(
            FAILOVER_TEST_CASE, partial(sample_failover_tests, redis_command, min(rounds, 5))
        )


def _publish(results: SectionResults) -> Iterator[Publication]:
    rows = [["Operation", "Median time in ms"]]
    for label, *key in (
        *(
            (f"Start one server: {results.label(each)}", "server", each, "start_s")
            for each in ALL_SERVERS
        ),
        ("Start six nodes: `clustrio up --detach`", "clustrio up", CLUSTRIO, "start_s"),
        *(
            (f'{verb} six nodes: `LocalCluster(mode="{mode}")`', "LocalCluster", mode, metric)
            for verb, metric in (("Start", "start_s"), ("Reset", "reset_s"))
            for mode in _MODES
        ),
    ):
        rows.append([label, f"{1000 * results.median(*key):,.0f}"])
    yield Table("startup", rows)
    yield from publish_test_speed(results)
    yield from publish_failover_test_cost(results)
    start_s = results.median("server", CLUSTRIO, "start_s")
    yield Sentence(
        "README.md", "A node takes {time} s to start", {"time": f"{start_s:.1f}"}, needs_note=False
    )
    printed_s = results.median("clustrio up", CLUSTRIO, "printed_s")
    for path in _TRANSCRIPT_PAGES:
        yield Sentence(
            path, "6 nodes are ready after {time} s", {"time": f"{printed_s:.1f}"}, needs_note=False
        )


STARTUP: Final = Section(
    "startup",
    "starting a server or a cluster, and the cost of tests",
    6,
    _cases,
    _publish,
)
