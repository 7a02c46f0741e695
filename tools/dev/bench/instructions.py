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
import ssl
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Final

from clustrio.node.core import IS_COMPILED
from clustrio.tools.common.wire import encode
from clustrio.tools.dev.server_process import StartError
from clustrio.tools.local.shape import HOST

from ..workloads.light_load import write_certificates
from .counted_node import ACCEPT_PRIMARY, ACCEPT_TLS, DUMP_COUNTS, PEER_ID, SERVE
from .features import INSTRUCTION_COUNT_BATCHES
from .measure import require_program
from .settings.scenarios import (
    CREATE_USER,
    IMPORTING_SLOT,
    KEY_NUMBERS,
    LOAD_FUNCTION,
    LOG_IN,
    MIGRATING_SLOT,
    RECOVERY_STEPS,
    SCENARIOS,
    Peer,
    Scenario,
    encode_requests,
)
from .workloads import KEY_COUNT, UNTIMED_WORKLOADS, WORKLOADS, Workload

BASELINE_PATH: Final = Path(__file__).with_name("instructions.json")
REGRESSION_RATIO_MAX: Final = 1.1
#: The workloads that CI counts. Each different prefix starts a node, which takes most of the time.
CI_WORKLOADS: Final = (
    "SET",
    "GET",
    "GET -P 16",
    "HSET -P 16",
    "ZADD -P 16",
    "EVAL of one line",
    "MULTI of 10 SET, EXEC",
    "Connect, PING, disconnect",
    "Cluster with an AOF: Replay a SET from the AOF",
    "Cluster with an AOF: The production workload",
)
CI_PATTERN: Final = f"^({'|'.join(map(re.escape, CI_WORKLOADS))})$"
#: Callgrind is slow, so all data sets are this many times smaller than in the timed benchmarks.
_DATA_SHRINK_FACTOR: Final = 25
_CLIENT_COUNT: Final = 50
_FILL_BATCH_SIZE: Final = 500
_CLUSTER_PREFIX = "Cluster: "
_AOF_PREFIX = "Cluster with an AOF: "
#: The start of a workload's name selects the node that it runs on.
_CONFIG_BY_PREFIX: Final = {
    _CLUSTER_PREFIX: "cluster-enabled yes",
    _AOF_PREFIX: "cluster-enabled yes\nappendonly yes",
    "": "",
}
_RECOVERY_KEY_COUNT: Final = 2000


class _InstructionCounter:
    """A node that runs under Callgrind, and its clients."""

    def __init__(self, stack: ExitStack, directory: Path, config: str) -> None:
        directory.mkdir()
        write_certificates(directory)
        self._tls_context = ssl.create_default_context(cafile=directory / "ca.pem")
        self._callgrind_output_path = directory.absolute() / "callgrind.out"
        script = ["-m", f"{__package__}.counted_node", config]
        options = ["--quiet", "--instr-atstart=no", "--dump-before=getppid"]
        options.append(f"--callgrind-out-file={self._callgrind_output_path}")
        self._process = stack.enter_context(
            subprocess.Popen(
                ["valgrind", "--tool=callgrind", *options, sys.executable, *script],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                bufsize=0,
                cwd=directory,
                env={**os.environ, "PYTHONHASHSEED": "0"},
            )
        )
        assert self._process.stdout is not None
        if not (port := self._process.stdout.readline()):
            raise StartError("the server failed to start under Valgrind")
        self._address = HOST, int(port)
        self._clients = [stack.enter_context(self._connect()) for _ in range(_CLIENT_COUNT)]
        self._send_control_byte(SERVE)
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
                self._send_control_byte(SERVE)
        if vgdb.returncode:
            raise StartError(f"vgdb exited with code {vgdb.returncode}")

    def _connect(self, accept: bytes = b"") -> socket.socket:
        """Connect to the node. `accept` is the control byte for a special connection."""
        client = socket.create_connection(self._address)
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if accept:
            with self._controlling(accept):
                if accept == ACCEPT_TLS:
                    client = self._tls_context.wrap_socket(client, server_hostname=HOST)
        return client

    def _send_control_byte(self, control_byte: bytes) -> None:
        with self._controlling(control_byte):
            pass

    @contextmanager
    def _controlling(self, control_byte: bytes) -> Iterator[None]:
        """Run a block while the node acts on a control byte."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(control_byte)
        yield
        if self._process.stdout.read(1) != control_byte:
            raise StartError("the server has exited")

    def send_from_each_client(self, inputs: Sequence[bytes], prefix: bytes = b"") -> bytes:
        """Send each input from a different client, and return the replies to the last one.

        The replies must start with `prefix`. Without a prefix, they must not start with an error.
        """
        pairs = list(zip(self._clients, inputs, strict=False))
        replies = b""
        for client, data in pairs:
            client.sendall(data)
        self._send_control_byte(SERVE)
        for client, data in pairs:
            replies = b""
            client.setblocking(False)
            with suppress(BlockingIOError, ssl.SSLWantReadError):
                while chunk := client.recv(1 << 20):
                    replies += chunk
            client.setblocking(True)
            if not (replies.startswith(prefix) if prefix else replies[:1] not in (b"", b"-")):
                raise StartError(f"unexpected reply to {data[:80]!r}: {replies[:200]!r}")
        return replies

    def call(self, requests: str) -> bytes:
        """Send requests in the notation of scenarios from the first client."""
        return self.send_from_each_client([encode_requests(requests)])

    @contextmanager
    def new_clients(self, count: int, greeting: str, accept: bytes = b"") -> Iterator[None]:
        """Temporarily use new connections, each of which first sends a greeting."""
        kept = self._clients
        self._clients = [self._connect(accept) for _ in range(count)]
        self.send_from_each_client([encode_requests(greeting or "PING")] * count)
        yield
        for client in self._clients:
            client.close()
        self._clients = kept
        self._send_control_byte(SERVE)

    def connect_and_close(self, greeting: str) -> None:
        """Open connections, send a greeting on each, and close them."""
        with self.new_clients(_CLIENT_COUNT, greeting):
            pass

    def count(self, action: Callable[[], object]) -> int:
        """Return the number of instructions that the node executes during an action."""
        self._send_control_byte(DUMP_COUNTS)
        action()
        self._send_control_byte(DUMP_COUNTS)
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
    # Otherwise, Lua's collector may happen to run during the action, and add a tenth to the count.
    counter.send_from_each_client([encode(["EVAL", "collectgarbage('collect')", "0"])])
    return counter.count(partial(action, counter)) // _CLIENT_COUNT


def _prepare_scenario(
    scenario: Scenario, counter: _InstructionCounter, stack: ExitStack, clients: int
) -> None:
    """Create the state and the connections of a scenario."""
    for name, original in (("min-replicas-to-write", 0), ("notify-keyspace-events", "")):
        if name in scenario.config:
            counter.call(f"CONFIG SET {name} {scenario.config[name]}")
            stack.callback(
                counter.send_from_each_client, [encode(["CONFIG", "SET", name, original])]
            )
    if scenario.is_measured_on_peer:
        counter.call(f"REPLICAOF {HOST} 1")
        stack.callback(counter.call, "REPLICAOF NO ONE")
    elif scenario.peer is Peer.PRIMARY:
        for slot, state in ((MIGRATING_SLOT, "MIGRATING"), (IMPORTING_SLOT, "IMPORTING")):
            counter.call(f"CLUSTER SETSLOT {slot} {state} {PEER_ID}")
            stack.callback(counter.call, f"CLUSTER SETSLOT {slot} STABLE")
    else:
        # The first request starts the stream, which the second can then join without a snapshot.
        with counter.new_clients(1, "PING|PSYNC ? -1"):
            pass
        info = dict(re.findall(r"(\w+):(\w+)", counter.call("INFO replication").decode()))
        psync = f"PSYNC {info['master_replid']} {int(info['master_repl_offset']) + 1}"
        accept = ACCEPT_TLS if scenario.peer is Peer.TLS_REPLICA else b""
        stack.enter_context(counter.new_clients(1, psync, accept))
    stack.enter_context(counter.new_clients(1, scenario.other_client))
    greeting = "" if scenario.is_sent_to_peer else scenario.greeting
    if scenario.uses_tls:
        accept = ACCEPT_TLS
    elif _is_replayed(scenario):
        accept = ACCEPT_PRIMARY
    else:
        accept = b""
    stack.enter_context(counter.new_clients(clients, greeting, accept))


def _is_replayed(scenario: Scenario) -> bool:
    return scenario.is_measured_on_peer and not scenario.is_sent_to_peer


def _count_scenario_instructions(scenario: Scenario, counter: _InstructionCounter) -> int:
    rng = Random(0)
    depth = max(scenario.pipeline_depths)
    numbers = KEY_NUMBERS[::_DATA_SHRINK_FACTOR]
    clients = 20 if depth <= 16 else 1
    if _is_replayed(scenario):
        depth = depth * clients
        clients = 1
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
        counter.send_from_each_client(inputs, scenario.replies[:4].strip().encode())

    with ExitStack() as stack:
        _prepare_scenario(scenario, counter, stack, 2 * clients if scenario.waker else clients)
        send()
        return counter.count(send) // (clients * depth)


def _count_recovery_instructions(write: str, request: str, counter: _InstructionCounter) -> int:
    numbers = KEY_NUMBERS[:_RECOVERY_KEY_COUNT]
    for start in range(0, len(numbers), _CLIENT_COUNT):
        batch = numbers[start : start + _CLIENT_COUNT]
        counter.send_from_each_client([encode_requests(write, each) for each in batch])
    if "NOSAVE" in request:
        counter.call("SAVE|FLUSHALL SYNC")
    count = counter.count(partial(counter.call, request))
    counter.send_from_each_client([encode(["DBSIZE"])], b":%d\r\n" % len(numbers))
    return count // len(numbers)


def workload_counting_functions() -> Iterator[tuple[str, Callable[[_InstructionCounter], int]]]:
    """Yield the name of each workload, and a function that counts its instructions."""
    for workload in (*WORKLOADS, *UNTIMED_WORKLOADS):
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
    # These precede the scenarios, whose writes would otherwise be replayed too.
    for name, (write, request) in RECOVERY_STEPS.items():
        prefix = _AOF_PREFIX if "AOF" in request else ""
        yield prefix + name, partial(_count_recovery_instructions, write, request)
    # A replication stream outlives its replicas, so the scenarios that start one come last.
    for scenario in sorted(SCENARIOS, key=lambda each: each.peer.value):
        prefix = _AOF_PREFIX if "appendonly" in scenario.config else _CLUSTER_PREFIX
        prefix = "" if scenario.is_measured_on_peer else prefix
        name = scenario.name.removesuffix(", with an AOF")
        yield prefix + name, partial(_count_scenario_instructions, scenario)


def measure(pattern: str, directory: Path) -> Iterator[tuple[str, int]]:
    """Yield the name and the instructions per request of each workload that matches."""
    with ExitStack() as stack:

        @cache
        def start(prefix: str) -> _InstructionCounter:
            name = "-".join(re.findall(r"\w+", prefix.lower())) or "standalone"
            counter = _InstructionCounter(stack, directory / name, _CONFIG_BY_PREFIX[prefix])
            if prefix:
                counter.send_from_each_client([encode(CREATE_USER), encode(LOAD_FUNCTION)])
            return counter

        for name, count in workload_counting_functions():
            if re.search(pattern, name, re.IGNORECASE):
                counter = start(next(filter(name.startswith, _CONFIG_BY_PREFIX)))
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
    parser.add_argument(
        "--ci", action="store_const", const=CI_PATTERN, dest="only", help="only run CI's workloads"
    )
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
    if not counts:
        parser.error(f"no workload matches {options.only!r}")
    if options.record:
        kept = record["counts"] if options.only else {}
        text = json.dumps({"system": system, "counts": kept | counts}, indent=2)
        BASELINE_PATH.write_text(text + "\n", "utf-8")
        return 0
    if problems := regressions(record["counts"], counts):
        print("\n".join(problems))
        print(
            "Find the cause with --profiles. Only raise a count in a commit that names its cause."
        )
        return 1
    print(f"No workload has grown by more than {REGRESSION_RATIO_MAX - 1:.0%}.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
