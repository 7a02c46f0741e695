"""Adapts the runners of Redis' `cluster/` and `sentinel/` units, and parses their output.

Unlike the main runner, these runners start a fixed number of servers, can't skip a test, and drop
the rest of a unit after its first failure.
"""

import contextlib
import os
import re
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from clustrio.tools.dev.server_process import RunningProcess
from clustrio.tools.local.forks import shared_fork_server

#: The names of these units start with the name of their runner.
GROUPS: Final = ("cluster", "sentinel")
#: The units that need fewer servers than Redis starts, by the number that begins their name. Redis
#: starts 20 cluster nodes, or 5 servers and 5 sentinels.
_UNITS_BY_SERVER_COUNT: Final = {
    "cluster": {
        2: "16 17 18 20 22 29",
        4: "19",
        5: "00",
        6: "25 26",
        10: "01 02 03 04 06 08 09 10 11 13 14 21",
        15: "07 12 12.1",
        18: "05",
    },
    "sentinel": {3: "03 04 06 08 09 11 13 14 15 16"},
}
#: Tcl code that runs after a runner has loaded its helpers, and before it starts any server.
_SETUP_SCRIPT: Final = """
if {$::env(SERVER_COUNT) ne ""} {set ::instances_count $::env(SERVER_COUNT)}
set ::redis_base_port $::env(BASE_PORT)
set ::sentinel_base_port $::env(BASE_PORT)
if {[info exists ::env(FORK_PIPES)]} {
    set ::fork_requests [open $::env(FORK_PIPES)/requests w]
    set ::fork_replies [open $::env(FORK_PIPES)/replies r]
    proc exec_instance {type directory config_path} {
        puts $::fork_requests $config_path
        flush $::fork_requests
        gets $::fork_replies
    }
}
rename test run_test
proc test {name code} {
    if {[search_pattern_list $name [split $::env(SKIPPED_TESTS) "\\n"]]} {
        puts "[clock format [clock seconds] -format %T]> $name: SKIPPED"
    } elseif {[catch {uplevel 1 [list run_test $name $code]} problem] == 1} {
        puts "FAILED: $problem"
    }
}
"""
#: A pattern and a replacement that insert the script into a runner.
SETUP_PATCH: Final = (r"(?=\nproc main )", _SETUP_SCRIPT.replace("\\", r"\\"))
#: The runners print the time and name of a test, its output, and then the result.
_TEST_START_PATTERN: Final = re.compile(r"^\d\d:\d\d:\d\d> ", re.MULTILINE)
_RESULT_PATTERN: Final = re.compile(r"(OK$|SKIPPED$|FAILED: |^>{8} )(.*)", re.MULTILINE)
#: An error between two tests, which ends the unit.
_ABORT_PATTERN: Final = re.compile(r"^FAILED: (caught an error in the test .*)", re.MULTILINE)


def server_count(unit: str) -> int | None:
    """Return how many servers a unit needs, or None if it needs all that Redis starts."""
    group, _, name = unit.partition("/")
    number = name.partition("-")[0]
    counts = _UNITS_BY_SERVER_COUNT[group]
    return next((count for count, units in counts.items() if number in units.split()), None)


def _fork_server(directory: Path, config_path: str) -> RunningProcess:
    """Start a server or sentinel with the arguments and files that the runner would give it."""
    path = directory / config_path
    with open(os.devnull, "r+b") as devnull, path.with_name("err.txt").open("ab") as errors:
        return shared_fork_server.start(
            "clustrio.node.__main__",
            [config_path, "--sentinel"] if path.stem == "sentinel" else [config_path],
            (devnull.fileno(), devnull.fileno(), errors.fileno()),
            directory=directory,
            # The sentinels' notification script reports inherited file descriptors in this file.
            environment={**os.environ, "LEAKED_FDS_FILE": str(directory / "leaked_fds.txt")},
        )


@contextlib.contextmanager
def forking_servers(directory: Path) -> Iterator[str]:
    """Fork servers in `directory` on the runner's behalf, and kill them at the end.

    Starting a new interpreter for each server would take most of a unit's time. This yields the
    location of two named pipes. The runner writes the path of a configuration file to `requests`,
    and reads the process ID from `replies`.
    """
    with contextlib.ExitStack() as stack:
        pipes = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        os.mkfifo(pipes / "requests")
        os.mkfifo(pipes / "replies")
        # Opening a pipe for both reading and writing doesn't wait for the other end.
        requests = stack.enter_context((pipes / "requests").open("r+b", buffering=0))
        replies = stack.enter_context((pipes / "replies").open("r+b", buffering=0))
        servers = stack.enter_context(contextlib.ExitStack())

        def serve() -> None:
            # If a fork fails, closing the pipe ends the runner's wait.
            with replies:
                while config_path := requests.readline().decode().strip():
                    server = _fork_server(directory, config_path)
                    servers.callback(server.wait)
                    servers.callback(server.kill)
                    replies.write(b"%d\n" % server.pid)

        serving = stack.enter_context(ThreadPoolExecutor(1)).submit(serve)
        try:
            yield str(pipes)
        finally:
            requests.write(b"\n")
            serving.result()


def parse_results(output: str) -> list[tuple[str, str]]:
    """Return the verdict and description of each test, using the main runner's verdicts."""
    found = []
    for test in _TEST_START_PATTERN.split(output)[1:]:
        verdict = _RESULT_PATTERN.search(test)
        if verdict is None:
            continue
        name = test[: verdict.start()].partition("\n")[0].rstrip(": ")
        if verdict[1] in ("OK", "SKIPPED"):
            found.append(("ok" if verdict[1] == "OK" else "skip", name))
        else:
            found.append(("err", f"{name}: {verdict[2]}"))
    return found + [("exception", problem) for problem in _ABORT_PATTERN.findall(output)]
