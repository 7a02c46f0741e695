"""Count the instructions per request of each workload, and report those that have grown.

Unlike CPU time, the counts don't depend on the machine's load. They are compared with
`instructions.json`, and the exit code is 1 if any has grown by more than 10%. Requires Valgrind.
"""

import argparse
import json
import os
import platform
import re
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Final

from ....gossip.availability import skip_startup_delay
from ....gossip.inputs import ConfigChanged
from ....gossip.nodes_conf import decode_nodes_conf
from ....node.config import Config
from ....node.core import IS_COMPILED
from ....node.runtime.cluster.bus import Bus
from ....node.runtime.server import Server
from ....node.runtime.system.garbage import tune_garbage_collector
from ....node.runtime.system.log import RedisLog
from ....node.runtime.system.nodes_file import NodesFile
from ....slots.hashing import SLOT_COUNT
from ...common.wire import encode
from ...local.server_process import StartError
from ...local.shape import HOST
from .features import INSTRUCTION_COUNT_BATCHES
from .measure import require_program
from .settings.scenarios import (
    AWAY_SLOT,
    CREATE_USER,
    IMPORTING_SLOT,
    KEY_NUMBERS,
    LOAD_FUNCTION,
    LOG_IN,
    MIGRATING_SLOT,
    SCENARIOS,
    Peer,
    Scenario,
    encode_requests,
)
from .workloads import KEY_COUNT, WORKLOADS, Workload

BASELINE_PATH: Final = Path(__file__).with_name("instructions.json")
REGRESSION_RATIO_MAX: Final = 1.1
#: Callgrind is slow, so all data sets are this many times smaller than in the timed benchmarks.
_DATA_SHRINK_FACTOR: Final = 25
_CLIENT_COUNT: Final = 50
_FILL_BATCH_SIZE: Final = 500
#: The server's instructions: serve all pending input, or write the counts to a new file.
_SERVE_CONTROL_BYTE: Final = b"s"
_DUMP_COUNTS_CONTROL_BYTE: Final = b"d"
_SERVER_SCRIPT: Final = (
    f"from {__package__}.instructions import serve_on_control_bytes as serve; serve()"
)
_PEER_ID: Final = "b" * 40
#: The workloads whose names start with this run on a cluster node.
_CLUSTER_PREFIX: Final = "Cluster: "


def _enable_cluster_mode(server: Server) -> None:
    """Make the node a primary with nearly all slots. Its bus is never started."""
    own = " ".join(
        str(slot) for slot in range(SLOT_COUNT) if slot not in (AWAY_SLOT, IMPORTING_SLOT)
    )
    stored = decode_nodes_conf(
        f"{'a' * 40} {HOST}:1@2 myself,master - 0 0 1 connected {own}\n"
        f"{_PEER_ID} {HOST}:3@4 master - 0 0 2 connected {AWAY_SLOT} {IMPORTING_SLOT}\n"
        "vars currentEpoch 2 lastVoteEpoch 0\n".encode()
    )
    bus = Bus(server.machine, server.log, NodesFile(sys.argv[2], server.persistence.disk))
    cluster = server.machine.enable_cluster_mode(bus, stored)
    skip_startup_delay(cluster.core.state, server.machine.clock.monotonic_ms)
    cluster.process_bus_input(ConfigChanged(cluster.core.config))
    server.machine.clock.set_cluster_tick_deadline(sys.maxsize)


def serve_on_control_bytes() -> None:
    """Run a node without timers, which only serves its clients when it is told to."""
    config = Config()
    config.load(f"maxmemory 2gb\nmaxmemory-policy allkeys-lru\ncluster-enabled {sys.argv[1]}")
    config.load("cluster-node-timeout 86400000\nmin-replicas-max-lag 86400")
    server = Server(config, RedisLog(os.devnull, config.loglevel))
    if config.cluster_enabled:
        _enable_cluster_mode(server)
    tune_garbage_collector()
    listener = socket.create_server((HOST, 0))
    server.plane.listen(listener, server.client_rejection_error)
    print(listener.getsockname()[1], flush=True)
    while control_byte := os.read(0, 1):
        if control_byte == _DUMP_COUNTS_CONTROL_BYTE:
            os.getppid()  # Callgrind is told to write its counts before this function.
        while control_byte == _SERVE_CONTROL_BYTE and server.plane.serve_until(sys.maxsize):
            pass
        if config.min_replicas_to_write:
            server.machine.replication.gate_checks.update_write_deadline()  # As a tick would.
        os.write(1, control_byte)


class _InstructionCounter:
    """A node that runs under Callgrind, and its clients."""

    def __init__(self, stack: ExitStack, directory: Path, *, is_cluster: bool) -> None:
        self._callgrind_output_path = directory / ("cluster.out" if is_cluster else "callgrind.out")
        script = [
            "-c",
            _SERVER_SCRIPT,
            "yes" if is_cluster else "no",
            str(directory / "nodes.conf"),
        ]
        options = ["--quiet", "--instr-atstart=no", "--dump-before=getppid"]
        options.append(f"--callgrind-out-file={self._callgrind_output_path}")
        self._process = stack.enter_context(
            subprocess.Popen(
                ["valgrind", "--tool=callgrind", *options, sys.executable, *script],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                bufsize=0,
                env={**os.environ, "PYTHONHASHSEED": "0"},
            )
        )
        assert self._process.stdout is not None
        if not (port := self._process.stdout.readline()):
            raise StartError("the server failed to start under Valgrind")
        self._address = HOST, int(port)
        self._clients = [stack.enter_context(self._connect()) for _ in range(_CLIENT_COUNT)]
        self._send_control_byte(_SERVE_CONTROL_BYTE)
        # Counting the imports would take a minute. Valgrind only notices `vgdb` while code runs.
        command = [
            "vgdb",
            f"--pid={self._process.pid}",
            "--max-invoke-ms=0",
            "instrumentation",
            "on",
        ]
        with subprocess.Popen(command, stderr=subprocess.DEVNULL) as vgdb:
            while vgdb.poll() is None:
                self._send_control_byte(_SERVE_CONTROL_BYTE)
        if vgdb.returncode:
            raise StartError(f"vgdb exited with code {vgdb.returncode}")

    def _connect(self) -> socket.socket:
        client = socket.create_connection(self._address)
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return client

    def _send_control_byte(self, control_byte: bytes) -> None:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(control_byte)
        if self._process.stdout.read(1) != control_byte:
            raise StartError("the server has exited")

    def send_from_each_client(self, inputs: Sequence[bytes], prefix: bytes = b"") -> bytes:
        """Send each input from a different client, and return the replies to the last one.

        The replies must start with `prefix`. Without a prefix, they must not start with an error.
        """
        pairs, replies = list(zip(self._clients, inputs, strict=False)), b""
        for client, data in pairs:
            client.sendall(data)
        self._send_control_byte(_SERVE_CONTROL_BYTE)
        for client, data in pairs:
            replies = b""
            with suppress(BlockingIOError):
                while chunk := client.recv(1 << 20, socket.MSG_DONTWAIT):
                    replies += chunk
            if not (replies.startswith(prefix) if prefix else replies[:1] not in (b"", b"-")):
                raise StartError(f"unexpected reply to {data[:80]!r}: {replies[:200]!r}")
        return replies

    def call(self, requests: str) -> bytes:
        """Send requests in the notation of scenarios from the first client."""
        return self.send_from_each_client([encode_requests(requests)])

    @contextmanager
    def new_clients(self, count: int, greeting: str) -> Iterator[None]:
        """Temporarily use new connections, each of which first sends a greeting."""
        kept, self._clients = self._clients, [self._connect() for _ in range(count)]
        self.send_from_each_client([encode_requests(greeting or "PING")] * count)
        yield
        for client in self._clients:
            client.close()
        self._clients = kept
        self._send_control_byte(_SERVE_CONTROL_BYTE)

    def connect_and_close(self, greeting: str) -> None:
        """Open connections, send a greeting on each, and close them."""
        with self.new_clients(_CLIENT_COUNT, greeting):
            pass

    def count(self, action: Callable[[], object]) -> int:
        """Return the number of instructions that the node executes during an action."""
        self._send_control_byte(_DUMP_COUNTS_CONTROL_BYTE)
        action()
        self._send_control_byte(_DUMP_COUNTS_CONTROL_BYTE)
        dumps = self._callgrind_output_path.parent.glob(f"{self._callgrind_output_path.name}.*")
        latest = max(dumps, key=lambda path: int(path.suffix[1:]))
        return int(re.findall(r"^totals: (\d+)", latest.read_text("utf-8"), re.MULTILINE)[0])


def _encode_pipelines(
    command: Sequence[str], clients: int, pipeline: int, rng: Random
) -> list[bytes]:
    """Return a pipeline for each client, with random numbers like those of redis-benchmark."""

    def number(_: object) -> str:
        return f"{rng.randrange(KEY_COUNT // _DATA_SHRINK_FACTOR):012}"

    return [
        encode(*([re.sub("__rand_int__", number, arg) for arg in command] for _ in range(pipeline)))
        for _ in range(clients)
    ]


def _count_workload_instructions(workload: Workload, counter: _InstructionCounter) -> int:
    rng = Random(0)
    for command in workload.setup_commands:
        counter.send_from_each_client(
            _encode_pipelines(
                command, _CLIENT_COUNT, 2 * KEY_COUNT // _DATA_SHRINK_FACTOR // _CLIENT_COUNT, rng
            )
        )
    for fill in workload.fill_commands:
        numbers = range(max(1, fill.element_count // _DATA_SHRINK_FACTOR))
        for start in numbers[::_FILL_BATCH_SIZE]:
            batch = numbers[start : start + _FILL_BATCH_SIZE]
            elements = [arg.format(number) for number in batch for arg in fill.element_args]
            counter.send_from_each_client([encode([*fill.command, *elements])])
    counter.send_from_each_client(_encode_pipelines(workload.command, 5, workload.pipeline, rng))
    inputs = _encode_pipelines(workload.command, _CLIENT_COUNT, workload.pipeline, rng)
    return counter.count(partial(counter.send_from_each_client, inputs)) // (
        _CLIENT_COUNT * workload.pipeline
    )


def _count_warmed_up_instructions(
    action: Callable[[_InstructionCounter], object], counter: _InstructionCounter
) -> int:
    action(counter)
    return counter.count(partial(action, counter)) // _CLIENT_COUNT


def _prepare_scenario(scenario: Scenario, counter: _InstructionCounter, stack: ExitStack) -> None:
    """Create the state of a scenario. The AOF is left out, because it needs a running server."""
    for name, original in (("min-replicas-to-write", 0), ("notify-keyspace-events", "")):
        if name in scenario.config:
            counter.call(f"CONFIG SET {name} {scenario.config[name]}")
            stack.callback(
                counter.send_from_each_client, [encode(["CONFIG", "SET", name, original])]
            )
    if scenario.is_sent_to_peer:
        counter.call(f"REPLICAOF {HOST} 1")
        stack.callback(counter.call, "REPLICAOF NO ONE")
    elif scenario.peer is Peer.PRIMARY:
        for slot, state in ((MIGRATING_SLOT, "MIGRATING"), (IMPORTING_SLOT, "IMPORTING")):
            counter.call(f"CLUSTER SETSLOT {slot} {state} {_PEER_ID}")
            stack.callback(counter.call, f"CLUSTER SETSLOT {slot} STABLE")
    else:
        # The first request starts the stream, which the second can then join without a snapshot.
        with counter.new_clients(1, "PING|PSYNC ? -1"):
            pass
        info = dict(re.findall(r"(\w+):(\w+)", counter.call("INFO replication").decode()))
        psync = f"PSYNC {info['master_replid']} {int(info['master_repl_offset']) + 1}"
        stack.enter_context(counter.new_clients(1, psync))
    stack.enter_context(counter.new_clients(1, scenario.other_client))
    greeting = "" if scenario.is_sent_to_peer else scenario.greeting
    stack.enter_context(counter.new_clients(_CLIENT_COUNT, greeting))


def _count_scenario_instructions(scenario: Scenario, counter: _InstructionCounter) -> int:
    rng, depth = Random(0), max(scenario.pipeline_depths)
    numbers, clients = KEY_NUMBERS[::_DATA_SHRINK_FACTOR], 20 if depth <= 16 else 1
    for start in range(0, len(numbers), _CLIENT_COUNT):
        batch = numbers[start : start + _CLIENT_COUNT]
        counter.send_from_each_client([encode_requests(scenario.fill, each) for each in batch])

    def send() -> None:
        if scenario.waker:
            texts = (scenario.requests, scenario.waker)
            counter.send_from_each_client(
                [encode_requests(text, each) for text in texts for each in numbers[:clients]]
            )
            return
        texts_in_order = [scenario.exchange(index)[0] for index in range(depth)]
        inputs = [
            b"".join(encode_requests(text, rng.choice(numbers)) for text in texts_in_order)
            for _ in range(clients)
        ]
        counter.send_from_each_client(inputs, scenario.replies[:4].encode())

    with ExitStack() as stack:
        _prepare_scenario(scenario, counter, stack)
        send()
        return counter.count(send) // (clients * depth)


def workload_counting_functions() -> Iterator[tuple[str, Callable[[_InstructionCounter], int]]]:
    """Yield the name of each workload, and a function that counts its instructions."""
    for workload in WORKLOADS:
        if workload.clients == _CLIENT_COUNT and workload.pipeline <= 16:
            yield workload.name, partial(_count_workload_instructions, workload)
    for name, requests in INSTRUCTION_COUNT_BATCHES.items():
        inputs = [
            encode(*([arg.replace("{}", str(client)) for arg in args] for args in requests))
            for client in range(_CLIENT_COUNT)
        ]
        yield (
            name,
            partial(
                _count_warmed_up_instructions,
                partial(_InstructionCounter.send_from_each_client, inputs=inputs),
            ),
        )
    for name, greeting in (
        ("Connect, PING", "PING"),
        (f"{_CLUSTER_PREFIX}Connect, log in", LOG_IN),
    ):
        connect = partial(_InstructionCounter.connect_and_close, greeting=greeting)
        yield f"{name}, disconnect", partial(_count_warmed_up_instructions, connect)
    # A replication stream outlives its replicas, so the scenarios that start one come last.
    for scenario in sorted(SCENARIOS, key=lambda each: each.peer.value):
        needs_primary = scenario.is_measured_on_peer and not scenario.is_sent_to_peer
        if not (needs_primary or "TLS" in scenario.name):
            prefix = "" if scenario.is_sent_to_peer else _CLUSTER_PREFIX
            name = scenario.name.removesuffix(", with an AOF")
            yield prefix + name, partial(_count_scenario_instructions, scenario)


def measure(pattern: str, directory: Path) -> Iterator[tuple[str, int]]:
    """Yield the name and the instructions per request of each workload that matches."""
    with ExitStack() as stack:

        @cache
        def start(is_cluster: bool) -> _InstructionCounter:
            counter = _InstructionCounter(stack, directory, is_cluster=is_cluster)
            if is_cluster:
                counter.send_from_each_client([encode(CREATE_USER), encode(LOAD_FUNCTION)])
            return counter

        for name, count in workload_counting_functions():
            if re.search(pattern, name, re.IGNORECASE):
                counter = start(name.startswith(_CLUSTER_PREFIX))
                counter.send_from_each_client([encode(["FLUSHALL", "SYNC"])])
                yield name, count(counter)


def regressions(recorded: Mapping[str, int], counts: Mapping[str, int]) -> list[str]:
    """Describe each workload that has grown too much, or has no recorded count."""
    return [
        f"{name}: {count:,} instructions, "
        + (f"up from {recorded[name]:,}" if name in recorded else "not recorded")
        for name, count in counts.items()
        if count > REGRESSION_RATIO_MAX * recorded.get(name, 0)
    ]


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(f"python -m {__package__}.instructions", description=__doc__)
    parser.add_argument("--only", default="", metavar="PATTERN", help="only run matching workloads")
    parser.add_argument("--record", action="store_true", help="save the counts as the new baseline")
    parser.add_argument("--profiles", type=Path, help="keep Callgrind's files in a new directory")
    options = parser.parse_args(arguments)
    record = json.loads(BASELINE_PATH.read_text("utf-8"))
    system = f"Python {'.'.join(platform.python_version_tuple()[:2])} on {platform.machine()}"
    if system != record["system"] and not options.record:
        print(f"warning: the counts were recorded with {record['system']}", file=sys.stderr)
    counts: dict[str, int] = {}
    try:
        require_program("valgrind", "valgrind")
        if not IS_COMPILED:
            raise StartError("the counts require the compiled core: run make install")
        with TemporaryDirectory() as temporary:
            if options.profiles is not None:
                options.profiles.mkdir()
            for name, count in measure(options.only, options.profiles or Path(temporary)):
                counts[name] = count
                print(f"{count:>11,} {record['counts'].get(name, 0):>11,}  {name}", flush=True)
    except (StartError, FileExistsError) as failure:
        print(failure, file=sys.stderr)
        return 2
    if options.record:
        kept = record["counts"] if options.only else {}
        text = json.dumps({"system": system, "counts": kept | counts}, indent=2)
        BASELINE_PATH.write_text(text + "\n", "utf-8")
        return 0
    problems = regressions(record["counts"], counts)
    print(
        "\n".join(problems) or f"No workload has grown by more than {REGRESSION_RATIO_MAX - 1:.0%}."
    )
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
