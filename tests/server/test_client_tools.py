"""The tools that come with Redis run unmodified against Clustrio, and exit as they do with Redis.

Where the output should match, the tool is run against both servers. Measured or random parts of the
output are excluded from the comparison, but exit codes are always compared.
"""

import contextlib
import os
import re
import shutil
import subprocess
from collections.abc import Iterator, Sequence

import pytest

from ..support.raw import encode_command
from ..support.servers import ServerProcess, client_of, start_clustrio, start_redis

pytestmark = [pytest.mark.redis_server, pytest.mark.slow]


@pytest.fixture(scope="module")
def server_pair() -> Iterator[tuple[ServerProcess, ServerProcess]]:
    for tool in ("redis-cli", "redis-benchmark"):
        if shutil.which(tool) is None:
            pytest.skip(f"no {tool} on PATH (Debian: apt-get install redis-tools)")
    with start_clustrio() as ours, start_redis() as theirs:
        yield ours, theirs


@pytest.fixture
def populated_servers(
    server_pair: tuple[ServerProcess, ServerProcess],
) -> tuple[ServerProcess, ServerProcess]:
    """Return both servers, filled with the same 200 keys."""
    for server in server_pair:
        with client_of(server) as client:
            client.call("FLUSHALL")
            client.pipeline([[b"SET", b"key:%d" % index, b"v" * index] for index in range(200)])
    return server_pair


def run_tool(
    server: ServerProcess, tool: str, *arguments: str, stdin_data: bytes = b""
) -> subprocess.CompletedProcess[bytes]:
    return subprocess.run(
        [tool, "-p", str(server.port), *arguments],
        input=stdin_data,
        capture_output=True,
        timeout=120,
        check=False,
    )


def run_cli_in_terminal(server: ServerProcess, seconds: float, *arguments: str) -> bytes:
    """Run redis-cli in a pseudo-terminal for `seconds`, kill it, and return its output.

    Without a terminal, it would buffer its output and lose it when killed.
    """
    ours, theirs = os.openpty()
    with subprocess.Popen(
        ["redis-cli", "-p", str(server.port), *arguments],
        stdin=subprocess.DEVNULL,
        stdout=theirs,
        stderr=theirs,
    ) as process:
        os.close(theirs)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(seconds)
        process.kill()
        process.wait(10)
    with open(ours, "rb", buffering=0) as terminal:
        return terminal.read(65536)


@pytest.mark.ci_cases("options0")
@pytest.mark.parametrize("options", [[], ["-P", "16"], ["-c", "1"], ["--threads", "2"], ["-3"]])
def test_redis_benchmark_runs(
    options: Sequence[str], server_pair: tuple[ServerProcess, ServerProcess]
) -> None:
    result = run_tool(
        server_pair[0],
        "redis-benchmark",
        "-t",
        "ping,set,get,incr,mset",
        "-n",
        "2000",
        "-q",
        *options,
    )
    assert result.returncode == 0, result.stderr
    # redis-benchmark prints a warning if it can't read the server's configuration.
    assert b"WARNING" not in result.stdout + result.stderr
    finished = result.stdout.replace(b"\r", b"\n").split(b"\n")
    for name in (b"PING_INLINE", b"PING_MBULK", b"SET", b"GET", b"INCR", b"MSET (10 keys)"):
        lines = [line for line in finished if line.startswith(name + b": ")]
        assert any(b"requests per second" in line for line in lines), (name, result.stdout)


CLI_INVOCATIONS = {
    "ping": ["PING"],
    "a value": ["GET", "key:5"],
    "a missing value": ["GET", "missing"],
    "an error": ["INCR", "key:5"],
    "an error with an exit code": ["-e", "INCR", "key:5"],
    "an unknown command": ["NOSUCH", "a", "b"],
    "RESP3": ["-3", "MGET", "key:1", "missing"],
    "another database": ["-n", "3", "DBSIZE"],
    "a database that does not exist": ["-n", "99", "PING"],
    "csv": ["--csv", "MGET", "key:1", "missing"],
    "json": ["-3", "--json", "MGET", "key:1", "missing"],
    "repeated": ["-r", "3", "-i", "0.01", "PING"],
    "a password that nobody asked for": ["-a", "wrong", "--no-auth-warning", "PING"],
    "in binary": ["--no-raw", "SET", "bin", "\x01é"],
}


@pytest.mark.parametrize("call", CLI_INVOCATIONS)
def test_redis_cli_output_and_exit_code_match_redis(
    call: str, populated_servers: tuple[ServerProcess, ServerProcess]
) -> None:
    ours, theirs = (
        run_tool(server, "redis-cli", *CLI_INVOCATIONS[call]) for server in populated_servers
    )
    assert (ours.returncode, ours.stdout, ours.stderr) == (
        theirs.returncode,
        theirs.stdout,
        theirs.stderr,
    )


@pytest.mark.parametrize("pattern", ["*", "key:1*", "none*", "key:[3-5]"])
def test_redis_cli_scan_lists_the_same_keys(
    pattern: str, populated_servers: tuple[ServerProcess, ServerProcess]
) -> None:
    ours, theirs = (
        run_tool(server, "redis-cli", "--scan", "--pattern", pattern)
        for server in populated_servers
    )
    assert ours.returncode == theirs.returncode == 0
    assert sorted(set(ours.stdout.split())) == sorted(set(theirs.stdout.split()))


@pytest.mark.parametrize("option", ["--bigkeys", "--memkeys"])
def test_redis_cli_finds_the_largest_keys(
    option: str, populated_servers: tuple[ServerProcess, ServerProcess]
) -> None:
    ours, theirs = (
        run_tool(server, "redis-cli", option, "-i", "0") for server in populated_servers
    )
    assert ours.returncode == theirs.returncode == 0, ours.stdout + ours.stderr
    for result in (ours, theirs):
        assert b"Sampled 200 keys in the keyspace!" in result.stdout
        assert b"failed" not in result.stdout
        biggest = re.findall(rb"Biggest string found '\"(.+)\"' has (\d+) bytes", result.stdout)
        # The memory usage of a value differs between the servers.
        assert biggest == [(b"key:199", b"199")] or (option == "--memkeys" and len(biggest) == 1)


def test_redis_cli_pipe_loads_commands(server_pair: tuple[ServerProcess, ServerProcess]) -> None:
    load = b"".join(encode_command([b"SET", b"pipe:%d" % index, b"v"]) for index in range(5000))
    load += encode_command([b"NOSUCH", b"a"])
    outputs = []
    for server in server_pair:
        result = run_tool(server, "redis-cli", "--pipe", stdin_data=load)
        assert result.returncode == 1, "one command failed, and the exit code says so"
        outputs.append(result.stdout + result.stderr)
        with client_of(server) as client:
            assert client.call("EXISTS", "pipe:0", "pipe:4999").number == 2
    assert b"errors: 1, replies: 5001" in outputs[0]
    assert outputs[0] == outputs[1]


@pytest.mark.nightly
def test_redis_cli_measures_latency(server_pair: tuple[ServerProcess, ServerProcess]) -> None:
    for server in server_pair:
        result = run_tool(server, "redis-cli", "--latency", "--raw", "-i", "0.2")
        # Without a terminal, redis-cli prints one line: minimum, maximum, average and sample count.
        assert result.returncode == 0, result.stderr
        minimum, maximum, _, samples = result.stdout.split()
        assert float(minimum) <= float(maximum)
        assert int(samples) > 5


@pytest.mark.nightly
def test_redis_cli_stat_reads_info(populated_servers: tuple[ServerProcess, ServerProcess]) -> None:
    for server in populated_servers:
        lines = run_cli_in_terminal(server, 0.6, "--stat", "-i", "0.1").splitlines()
        assert len(lines) >= 4, lines
        assert lines[1].split()[:3] == [b"keys", b"mem", b"clients"]
        keys, memory = lines[2].split()[:2]
        assert (keys, memory[-1:] in b"KMG") == (b"200", True)


def test_redis_cli_reports_connection_refused_after_server_stops(
    server_pair: tuple[ServerProcess, ServerProcess],
) -> None:
    with start_clustrio() as stopped:
        port = str(stopped.port)
    result = subprocess.run(
        ["redis-cli", "-p", port, "PING"], capture_output=True, timeout=120, check=False
    )
    assert result.returncode == 1
    assert b"Connection refused" in result.stderr
