"""The `settings` section: CPU time with TLS, ACLs, replicas, open slots and persistence."""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import trustme

from .....node.platforms import children
from ....common.wire import LocalConnection
from ....local.server_process import ServerProcess, StartError
from ....local.shape import HOST
from ..comparison import format_cost, ratio_to_best
from ..measure import (
    QUICK_SCALE,
    BenchmarkStats,
    pin_to_cpu,
    reserve_server_cpu,
    sample_alternately,
)
from ..results import Sample, SectionResults
from ..section import Case, Publication, Section, Setup, Table
from ..servers import CLUSTRIO, REDIS, VALKEY
from .deployment import Deployment, fill, flush, wait_for_info
from .scenarios import RECOVERY_STEPS, SCENARIOS, Peer

_SERVERS: Final = (REDIS, VALKEY, CLUSTRIO)
#: Whether each case uses TLS, and its number of connections.
_LOGINS: Final = {"Connect and log in": (False, 1000), "Connect and log in over TLS": (True, 150)}
_RECOVERY_KEY_COUNT: Final = 50_000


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


def write_certificates(directory: Path, hosts: Sequence[str] = (HOST,)) -> None:
    """Write a new CA to `ca.pem`, and a key and certificate for the hosts to `node.pem`."""
    authority = trustme.CA()
    authority.cert_pem.write_to_path(directory / "ca.pem")
    certificate = authority.issue_cert(*hosts)
    certificate.private_key_and_cert_chain_pem.write_to_path(directory / "node.pem")


def _cases(setup: Setup) -> Iterator[Case]:
    scale, rounds = (3 * QUICK_SCALE, 1) if setup.is_quick else (1.0, 3)
    commands = {name: setup.servers[name] for name in _SERVERS if name in setup.servers}
    with ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory()))
        write_certificates(directory)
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


def _table(name: str, results: SectionResults, heading: str, cases: dict[str, str]) -> Table:
    rows = [[heading, *map(results.label, _SERVERS), "Ratio"]]
    for label, case in cases.items():
        if case not in results.cases:
            rows.append([label, *["-"] * len(_SERVERS), "not measured"])
            continue
        costs = [format_cost(results.median(case, server, "cpu_us")) for server in _SERVERS]
        rows.append([label, *costs, f"{ratio_to_best(results, case, 'cpu_us'):.2f}"])
    return Table(name, rows)


def _publish(results: SectionResults) -> Iterator[Publication]:
    for name, heading, is_pipelined in (
        ("settings", "µs without pipelining", False),
        ("settings-pipelined", "µs with pipelining", True),
    ):
        cases = {
            each.name: f"{each.name} -P {depth}"
            for each in SCENARIOS
            for depth in each.pipeline_depths
            if (depth > 1) == is_pipelined
        }
        yield _table(name, results, heading, cases)
    cases = {name: name for name in (*_LOGINS, *RECOVERY_STEPS)}
    yield _table("settings-recovery", results, "µs per connection or key", cases)


SETTINGS: Final = Section("settings", "CPU time with production settings", 4, _cases, _publish)
