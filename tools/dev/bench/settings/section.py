"""The `settings` section: CPU time with TLS, ACLs, replicas, open slots and persistence."""

import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from clustrio.node.platforms import children
from clustrio.tools.common.wire import LocalConnection
from clustrio.tools.dev.server_process import ServerProcess, StartError

from ...workloads import light_load
from ...workloads.light_load import LightLoad, write_certificates
from ..comparison import format_cost, ratio_to_best
from ..measure import (
    QUICK_SCALE,
    BenchmarkStats,
    pin_to_cpu,
    reserve_server_cpu,
    sample_alternately,
)
from ..results import Sample, SectionResults
from ..section import (
    BENCHMARK_PAGE,
    LIMITATIONS_PAGE,
    Case,
    Publication,
    Section,
    Sentence,
    Setup,
    Table,
)
from ..servers import CLUSTRIO, REDIS, VALKEY
from .deployment import Deployment, fill, flush, wait_for_info
from .scenarios import RECOVERY_STEPS, SCENARIOS, Peer

_SERVERS: Final = (REDIS, VALKEY, CLUSTRIO)
#: Whether each case uses TLS, and its number of connections.
_LOGINS: Final = {"Connect and log in": (False, 1000), "Connect and log in over TLS": (True, 150)}
_RECOVERY_KEY_COUNT: Final = 50_000
#: The layout, the requests per second, and whether there is background work.
_LIGHT_LOADS: Final = {
    "An idle standalone server": (light_load.STANDALONE, 0, False),
    "An idle cluster with the defaults": (light_load.DEFAULT_CLUSTER, 0, False),
    "An idle production cluster": (light_load.PRODUCTION_CLUSTER, 0, False),
    "200 requests per second": (light_load.PRODUCTION_CLUSTER, 200, False),
    "2,000 requests per second": (light_load.PRODUCTION_CLUSTER, 2000, False),
    "The same with background work": (light_load.PRODUCTION_CLUSTER, 2000, True),
}
_LIGHT_LOAD_S: Final = 10


def _measure_recovery(
    write: str, request: str, count: int, server: ServerProcess
) -> BenchmarkStats:
    """Return the CPU time per key of a request that saves or loads the data."""
    with closing(LocalConnection(server.port, 120.0)) as node:
        node.call("CONFIG", "SET", "appendonly", "no")
        flush(node)
        if "AOF" in request:
            node.call("CONFIG", "SET", "appendonly", "yes")
            wait_for_info(
                node, "INFO persistence", "aof_rewrite_in_progress:0", "aof_rewrite_scheduled:0"
            )
        fill(node, write, range(count))
        if "NOSAVE" in request:
            node.call("SAVE")
            flush(node)
        before_s = server.cpu_seconds()
        node.call(*request.split())
        used_s = server.cpu_seconds() - before_s
        if node.call("DBSIZE") != count:
            raise StartError(f"{server.name} lost keys in {request}")
    return {"cpu_us": used_s / count * 1e6}


def _measure_light_load(requests_per_s: int, seconds: float, nodes: LightLoad) -> BenchmarkStats:
    """Return the CPU time per second and node, and the 99th percentile of the latency."""
    before_s = sum(each.cpu_seconds() for each in nodes.servers)
    latencies_s = sorted(nodes.run(requests_per_s, seconds))
    used_s = sum(each.cpu_seconds() for each in nodes.servers) - before_s
    stats = {"cpu_us": used_s / seconds / len(nodes.servers) * 1e6}
    if latencies_s:
        stats["p99_us"] = latencies_s[len(latencies_s) * 99 // 100] * 1e6
    return stats


def _sample_light_load(
    commands: Mapping[str, Sequence[str]], directory: Path, name: str, scale: float
) -> list[Sample]:
    """Run one server at a time, because idle clusters would disturb each other."""
    layout, requests_per_s, has_background_work = _LIGHT_LOADS[name]
    samples = []
    for server, command in commands.items():
        with ExitStack() as stack:
            has_secret = server == CLUSTRIO and layout.has_production_settings
            options = ["--cluster-secret", "the-secret-of-the-benchmark"] if has_secret else []
            nodes = LightLoad(stack, command, layout, directory, options)
            nodes.fill()
            if has_background_work:
                nodes.add_background_work()
            nodes.run(requests_per_s, _LIGHT_LOAD_S * scale)  # Let the nodes settle.
            run = partial(_measure_light_load, requests_per_s, _LIGHT_LOAD_S * scale)
            samples += sample_alternately({server: nodes}, run, 1)
    return samples


def _cases(setup: Setup) -> Iterator[Case]:
    scale, rounds = (3 * QUICK_SCALE, 1) if setup.is_quick else (1.0, 3)
    commands = {name: setup.servers[name] for name in _SERVERS if name in setup.servers}
    with ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory()))
        write_certificates(directory)
        # These come first, while no other server is running or pinned to a CPU.
        for name in _LIGHT_LOADS:
            yield Case(name, partial(_sample_light_load, commands, directory, name, scale))
        processors = children.pinnable_processors()
        if (cpu := reserve_server_cpu()) is not None:
            stack.callback(children.set_cpu_affinity, os.getpid(), processors)

        @cache
        def deployment(name: str, peer: Peer) -> Deployment:
            return Deployment(stack, commands[name], peer, directory, cpu)

        def on_clusters(peer: Peer, run: Callable[[Deployment], BenchmarkStats]) -> list[Sample]:
            return sample_alternately(
                {name: deployment(name, peer) for name in commands}, run, rounds
            )

        @cache
        def single_server(name: str) -> ServerProcess:
            server = stack.enter_context(ServerProcess(commands[name]))
            pin_to_cpu(server, cpu)
            return server

        def recover(write: str, request: str) -> list[Sample]:
            run = partial(_measure_recovery, write, request, int(_RECOVERY_KEY_COUNT * scale))
            return sample_alternately({name: single_server(name) for name in commands}, run, rounds)

        for each in SCENARIOS:
            for depth in each.pipeline_depths:
                run = partial(Deployment.run, scenario=each, depth=depth, scale=scale)
                yield Case(f"{each.name} -P {depth}", partial(on_clusters, each.peer, run))
        for name, (uses_tls, count) in _LOGINS.items():
            run = partial(Deployment.log_in, count=int(count * scale), uses_tls=uses_tls)
            yield Case(name, partial(on_clusters, Peer.TLS_REPLICA, run))
        for name, step in RECOVERY_STEPS.items():
            yield Case(name, partial(recover, *step))


def _cells(results: SectionResults, case: str, metric: str) -> list[str]:
    """Return each server's cost, and the ratio."""
    costs = [format_cost(results.median(case, server, metric)) for server in _SERVERS]
    return [*costs, f"{ratio_to_best(results, case, metric):.2f}"]


def _table(
    name: str, results: SectionResults, heading: str, cases: Iterable[str], metric: str = "cpu_us"
) -> Table:
    rows = [[heading, *map(results.label, _SERVERS), "Ratio"]]
    rows += [[case, *_cells(results, case, metric)] for case in cases]
    return Table(name, rows)


def _scenario_table(results: SectionResults) -> Table:
    """Return a table in which each cell has a figure for each of a scenario's pipeline depths."""
    rows = [["µs, alone / in pipelines of 16", *map(results.label, _SERVERS), "Ratio"]]
    for each in SCENARIOS:
        cases = [f"{each.name} -P {depth}" for depth in each.pipeline_depths]
        columns = zip(*(_cells(results, case, "cpu_us") for case in cases), strict=True)
        rows.append([each.name, *(" / ".join(figures) for figures in columns)])
    return Table("settings", rows)


def _ratios_by_round(results: SectionResults, case: str) -> list[float]:
    """Return Clustrio's CPU time in each round, divided by the lowest of the other servers."""
    costs = (results.values(case, server, "cpu_us") for server in (CLUSTRIO, REDIS, VALKEY))
    return [own / min(others) for own, *others in zip(*costs, strict=True)]


def _publish_limitations(results: SectionResults) -> Iterator[Sentence]:
    def ratios(*cases: str) -> list[float]:
        return [ratio_to_best(results, case, "cpu_us") for case in cases]

    # The cost of a connection is noisy, so a median would suggest too much precision.
    logins = [ratio for case in _LOGINS for ratio in _ratios_by_round(results, case)]
    quiet = ratios(*(name for name, (_, rate, _) in _LIGHT_LOADS.items() if rate))
    (idle,) = ratios("An idle production cluster")
    (function,) = ratios("FCALL of one line -P 1")
    values = {
        "login_min": min(logins),
        "login_max": max(logins),
        "quiet_min": min(quiet),
        "quiet_max": max(quiet),
        "idle": idle,
        "light_max": max(ratios(*_LIGHT_LOADS)),
        "function": function,
    }
    numbers = {name: f"{value:.1f}" for name, value in values.items()}
    for template in (
        "connections need {login_min} to {login_max} times the CPU time, and `FCALL` {function}",
        "needs {quiet_min} to {quiet_max} times the CPU time, and an idle one {idle} times",
    ):
        yield Sentence(LIMITATIONS_PAGE, template, numbers)
    yield Sentence(BENCHMARK_PAGE, "the ratio ranges from {login_min} to {login_max}.", numbers)
    template = (
        "up to {light_max} times Redis' CPU time, new connections {login_min} to {login_max},"
    )
    yield Sentence("README.md", template, numbers, needs_note=False)


def _publish(results: SectionResults) -> Iterator[Publication]:
    yield _scenario_table(results)
    cases = [*_LOGINS, *RECOVERY_STEPS]
    yield _table("settings-recovery", results, "µs per connection or key", cases)
    yield _table("settings-light", results, "µs per second and node", _LIGHT_LOADS)
    cases = [name for name, (_, rate, _) in _LIGHT_LOADS.items() if rate]
    yield _table("settings-light-latency", results, "p99 latency in µs", cases, "p99_us")
    yield from _publish_limitations(results)


SETTINGS: Final = Section("settings", "CPU time with production settings", 13, _cases, _publish)
