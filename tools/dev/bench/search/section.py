"""Measures the generated rows, and publishes the distribution of their ratios."""

import ssl
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from itertools import zip_longest
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final, cast

from clustrio.node.platforms import children, sockets
from clustrio.slots.hashing import SLOT_COUNT
from clustrio.tools.common.wire import CallError, LocalConnection, encode
from clustrio.tools.local.server_process import ServerProcess
from clustrio.tools.local.shape import HOST

from ...workloads.light_load import write_certificates
from ..charts import ratio_histogram
from ..measure import pin_to_cpu, pinned_servers
from ..results import Sample, SectionResults
from ..section import Case, Chart, Publication, Section, Setup, Table
from ..servers import CLUSTRIO, SYSTEM_REDIS
from ..settings.deployment import KEY_EXCHANGE_GROUP, flush, start_node, wait_for_info
from .conditions import AOF, CLUSTER, COMBINED, REPLICA, TLS, combined_rows, condition_rows
from .generator import NUMBER, PAYLOAD, Row, command_rows

_LISTED_RATIO: Final = 3
_LISTED_COMBINED_RATIO: Final = 1.5
_ROUNDS: Final = 3


def _encode(node: LocalConnection, requests: str, count: int) -> list[bytes]:
    """Encode requests once for each number below `count`."""
    payload = node.call("DUMP", "template") if PAYLOAD in requests else b""
    assert isinstance(payload, bytes)
    commands = [each.split(" ") for each in requests.split("|")]
    data = encode(*([payload if arg == PAYLOAD else arg for arg in each] for each in commands))
    return [data.replace(NUMBER.encode(), b"%04d" % number) for number in range(count)]


def _exchange(node: LocalConnection, row: Row, data: bytes, reply_count: int) -> None:
    node.socket.sendall(data)
    for _ in range(reply_count):
        try:
            node.read()
        except CallError as error:
            if row.cluster_state != "fail" or not str(error).startswith("CLUSTERDOWN"):
                raise


def _run(node: LocalConnection, row: Row, requests: str, count: int) -> None:
    _exchange(node, row, b"".join(_encode(node, requests, count)), count * len(requests.split("|")))


def _settled_cpu_s(server: ServerProcess) -> float:
    time.sleep(0.001)  # The kernel adds up a process's CPU time when it stops running.
    return server.cpu_seconds()


def _connect_other_clients(
    server: ServerProcess, node: LocalConnection, row: Row, stack: ExitStack
) -> Callable[[], None]:
    """Connect the other clients, and return a function to call after each batch."""
    count, request = row.others
    is_blocking = "BLOCK" in request or "BLPOP" in request
    if is_blocking and count == 1:
        return _start_consumer(server, node, request, stack)
    for number, data in enumerate(_encode(node, request, count)):
        other = stack.enter_context(closing(LocalConnection(server.port)))
        # It isn't known which client wakes, so each sends all of its requests in advance.
        other.socket.sendall(data * (_ROUNDS * row.repetitions + 1 if is_blocking else 1))
        if not is_blocking:
            other.read()
        elif number % 100 == 99 or number == count - 1:
            wait_for_info(node, "INFO clients", f"blocked_clients:{number + 1}")
    return lambda: None


def _start_consumer(
    server: ServerProcess, node: LocalConnection, request: str, stack: ExitStack
) -> Callable[[], None]:
    """Block a client, and return a function that reads its reply and blocks it again."""
    consumer = stack.enter_context(closing(LocalConnection(server.port)))
    (data,) = _encode(node, f"PING|{request}", 1)

    def block() -> None:
        # Both requests arrive together, so the reply to PING means that the client is blocked.
        consumer.socket.sendall(data)
        consumer.read()

    def block_again() -> None:
        consumer.read()
        block()

    block()
    return block_again


def _rounds(server: ServerProcess, row: Row, tls_port: int | None) -> Iterator[float]:
    """Yield the CPU time per repetition in each round, or nothing if the server rejects the row."""
    with suppress(CallError), ExitStack() as stack:
        node = stack.enter_context(closing(LocalConnection(tls_port or server.port, 120.0)))
        if tls_port:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname = False
            context.verify_mode = ssl.CERT_NONE
            context.set_ecdh_curve(KEY_EXCHANGE_GROUP)
            node.socket = context.wrap_socket(node.socket)
        flush(node)
        _run(node, row, row.setup, 1)
        if row.cluster_state:
            wait_for_info(node, "CLUSTER INFO", f"cluster_state:{row.cluster_state}")
        after_batch = _connect_other_clients(server, node, row, stack)
        requests = _encode(node, row.requests, row.repetitions)
        depth = row.pipeline_depth
        batches = [b"".join(requests[at : at + depth]) for at in range(0, len(requests), depth)]
        reply_count = depth * len(row.requests.split("|"))
        for _ in range(_ROUNDS):
            if row.refill:
                _run(node, row, row.refill, row.repetitions)
                wait_for_info(node, "INFO memory", "lazyfree_pending_objects:0")
            before_s = _settled_cpu_s(server)
            for batch in batches:
                _exchange(node, row, batch, reply_count)
                after_batch()
            yield (_settled_cpu_s(server) - before_s) / row.repetitions * 1e6


def measure_row(
    servers: Mapping[str, ServerProcess], row: Row, tls_ports: Mapping[str, int] = {}
) -> list[Sample]:
    """Let the servers take turns, and keep the best round of each, which has the least noise."""
    runs: list[Iterable[float]] = [
        _rounds(each, row, tls_ports.get(name)) for name, each in servers.items()
    ]
    if row.others[0] > 1000:  # There aren't enough file descriptors for all servers at once.
        runs = [list(each) for each in runs]
    rounds = zip(*zip_longest(*runs), strict=True)
    costs = {name: min(each) for name, each in zip(servers, rounds, strict=False) if all(each)}
    best = min((cost for name, cost in costs.items() if name != CLUSTRIO), default=0)
    return [
        Sample(
            name, {"cpu_us": cost} | ({"ratio": cost / best} if best and name == CLUSTRIO else {})
        )
        for name, cost in costs.items()
    ]


def _measure_on_new_servers(commands: Mapping[str, tuple[str, ...]], row: Row) -> list[Sample]:
    options = ("--save", "", "--cluster-enabled", "yes" if row.cluster_state else "no")
    with pinned_servers(commands, options) as servers:
        return measure_row(servers, row)


def _start_combined(
    stack: ExitStack, command: Sequence[str], settings: Sequence[str]
) -> tuple[ServerProcess, int]:
    """Start a primary with some settings, and return it with its TLS port, or 0."""
    directory = Path(stack.enter_context(TemporaryDirectory()))
    write_certificates(directory)
    options = (
        f"--auto-aof-rewrite-percentage 0 --appendonly {'yes' if AOF in settings else 'no'}".split()
    )
    options += ["--save", "", "--cluster-enabled", "yes" if CLUSTER in settings else "no"]
    start = partial(start_node, stack, command, options, directory if TLS in settings else None)
    primary, tls_port, bus_port = start()
    node = stack.enter_context(closing(LocalConnection(primary.port)))
    if CLUSTER in settings:
        node.call("CLUSTER", "ADDSLOTSRANGE", 0, SLOT_COUNT - 1)
        wait_for_info(node, "CLUSTER INFO", "cluster_state:ok")
    if REPLICA in settings:
        replica = stack.enter_context(closing(LocalConnection(start()[0].port)))
        if CLUSTER in settings:
            replica.call("CLUSTER", "MEET", HOST, tls_port or primary.port, bus_port)
            wait_for_info(replica, "CLUSTER INFO", "cluster_state:ok")
            replica.call("CLUSTER", "REPLICATE", cast("bytes", node.call("CLUSTER", "MYID")))
        else:
            replica.call("REPLICAOF", HOST, tls_port or primary.port)
        wait_for_info(node, "INFO replication", "state=online")
    return primary, tls_port


def _cases(setup: Setup) -> Iterator[Case]:
    sockets.raise_descriptor_limit(20_000)
    commands = {name: command for name, command in setup.servers.items() if name != SYSTEM_REDIS}
    with pinned_servers(commands, ("--save", "")) as servers:
        for row in command_rows():
            yield Case(row.name, partial(measure_row, servers, row))
    for row in condition_rows():
        yield Case(row.name, partial(_measure_on_new_servers, commands, row))
    server_cpu = min(children.pinnable_processors(), default=None)
    for settings, rows in combined_rows():
        with ExitStack() as stack, pinned_servers({}, ()):
            servers = {}
            tls_ports = {}
            for name, command in commands.items():
                servers[name], tls_ports[name] = _start_combined(stack, command, settings)
                pin_to_cpu(servers[name], server_cpu)
            for row in rows:
                yield Case(row.name, partial(measure_row, servers, row, tls_ports))


def _publish(results: SectionResults) -> Iterator[Publication]:
    by_kind: dict[str, dict[str, float]] = {}
    for case in results.cases:
        for ratio in results.values(case, CLUSTRIO, "ratio"):
            kind, _, label = case.partition(": ")
            by_kind.setdefault(kind, {})[label] = round(ratio, 1)
    heading = (
        f"Every ratio above {_LISTED_RATIO}, or {_LISTED_COMBINED_RATIO} for combined settings"
    )
    rows = [["Kind", "Rows", "Median", heading]]
    for kind, found in by_kind.items():
        limit = _LISTED_COMBINED_RATIO if kind == COMBINED else _LISTED_RATIO
        slow = sorted((each for each in found if found[each] > limit), key=found.__getitem__)
        listed = "; ".join(f"`{label}` {found[label]}" for label in reversed(slow))
        rows.append([kind, str(len(found)), f"{median(found.values()):.1f}", listed or "None"])
    yield Table("search", rows)
    ratios = [ratio for found in by_kind.values() for ratio in found.values()]
    yield Chart("tools/dev/bench/search/chart.svg", ratio_histogram(ratios))


SEARCH: Final = Section("search", "CPU time of every data command", 11, _cases, _publish)
