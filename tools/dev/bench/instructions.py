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
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Final

from ....node.config import Config
from ....node.core import IS_COMPILED
from ....node.runtime.server import Server
from ....node.runtime.system.garbage import tune_garbage_collector
from ....node.runtime.system.log import RedisLog
from ...common.wire import encode
from ...local.server_process import StartError
from ...local.shape import HOST
from .features import INSTRUCTION_COUNT_BATCHES
from .measure import require_program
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


def serve_on_control_bytes() -> None:
    """Run a node without timers, which only serves its clients when it is told to."""
    config = Config()
    config.load("maxmemory 2gb\nmaxmemory-policy allkeys-lru")
    server = Server(config, RedisLog(os.devnull, config.loglevel))
    tune_garbage_collector()
    listener = socket.create_server((HOST, 0))
    server.plane.listen(listener, server.client_rejection_error)
    print(listener.getsockname()[1], flush=True)
    while control_byte := os.read(0, 1):
        if control_byte == _DUMP_COUNTS_CONTROL_BYTE:
            os.getppid()  # Callgrind is told to write its counts before this function.
        while control_byte == _SERVE_CONTROL_BYTE and server.plane.serve_until(sys.maxsize):
            pass
        os.write(1, control_byte)


class _InstructionCounter:
    """A node that runs under Callgrind, and its clients."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        self._callgrind_output_path = directory / "callgrind.out"
        options = ["--quiet", "--instr-atstart=no", "--dump-before=getppid"]
        options.append(f"--callgrind-out-file={self._callgrind_output_path}")
        self._process = stack.enter_context(
            subprocess.Popen(
                ["valgrind", "--tool=callgrind", *options, sys.executable, "-c", _SERVER_SCRIPT],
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

    def send_from_each_client(self, inputs: Sequence[bytes]) -> None:
        """Send each input from a different client, and let the node answer them."""
        pairs = list(zip(self._clients, inputs, strict=False))
        for client, data in pairs:
            client.sendall(data)
        self._send_control_byte(_SERVE_CONTROL_BYTE)
        for client, data in pairs:
            replies = b""
            with suppress(BlockingIOError):
                while chunk := client.recv(1 << 20, socket.MSG_DONTWAIT):
                    replies += chunk
            if not replies or replies.startswith(b"-"):
                raise StartError(f"unexpected reply to {data[:80]!r}: {replies[:200]!r}")

    def connect_ping_and_close(self) -> None:
        """Open connections, send a PING on each, and close them."""
        kept, self._clients = self._clients, [self._connect() for _ in range(_CLIENT_COUNT)]
        self.send_from_each_client([encode(["PING"])] * _CLIENT_COUNT)
        for client in self._clients:
            client.close()
        self._clients = kept
        self._send_control_byte(_SERVE_CONTROL_BYTE)

    def count(self, action: Callable[[], None]) -> int:
        """Return the number of instructions that the node executes during an action."""
        self._send_control_byte(_DUMP_COUNTS_CONTROL_BYTE)
        action()
        self._send_control_byte(_DUMP_COUNTS_CONTROL_BYTE)
        dumps = self._callgrind_output_path.parent.glob("callgrind.out.*")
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
    action: Callable[[_InstructionCounter], None], counter: _InstructionCounter
) -> int:
    action(counter)
    return counter.count(partial(action, counter)) // _CLIENT_COUNT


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
    yield (
        "Connect, PING, disconnect",
        partial(_count_warmed_up_instructions, _InstructionCounter.connect_ping_and_close),
    )


def measure(pattern: str, directory: Path) -> Iterator[tuple[str, int]]:
    """Yield the name and the instructions per request of each workload that matches."""
    with ExitStack() as stack:
        counter = _InstructionCounter(stack, directory)
        for name, count in workload_counting_functions():
            if re.search(pattern, name, re.IGNORECASE):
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
