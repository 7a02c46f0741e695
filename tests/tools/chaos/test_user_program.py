"""`clustrio chaos run PLAN -- COMMAND` passes a program only if it ran during all faults."""

import sys
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path

import pytest

from clustrio.tools.chaos.cli import main

pytestmark = pytest.mark.slow

#: Kills the node in REDIS_URL as soon as the plan starts.
PLAN_TEMPLATE = """
name = "short"
like_redis = true
duration_s = 1.5
primaries = 1
replicas = 0

# The load may write before the node is killed, and there is no replica to keep those writes.
[options]
appendonly = true
appendfsync = "always"

[[fault]]
kind = "kill"
at_s = {at_s}
for_s = 0.3
targets = "primary:1"

[guarantees]
unavailable_s = 600
"""
CONNECT_SCRIPT = """
import os, socket, sys, time
(address,) = os.environ["REDIS_NODES"].split(",")
assert os.environ["REDIS_URL"] == f"redis://{address}"
connection = socket.create_connection(address.split(":"))
"""
#: Once the node has replied, the relay must have counted the connection.
PING_SCRIPT = """
connection.sendall(b"PING\\r\\n")
connection.recv(100)
"""
WAIT_FOR_DONE_SCRIPT = """
while not os.path.exists(os.environ["CHAOS_DONE_FILE"]):
    time.sleep(0.01)
"""


def run_chaos_with_program(directory: Path, *command: str, at_s: float = 0) -> int:
    (directory / "plan.toml").write_text(PLAN_TEMPLATE.format(at_s=at_s))
    return main(["run", str(directory / "plan.toml"), "--", *command])


@pytest.mark.parametrize("code", [0, 3])
def test_chaos_run_passes_only_if_user_program_exits_with_0(tmp_path: Path, code: int) -> None:
    # The program is slow to start: the plan must wait, or it would find the node killed.
    program = f"import time; time.sleep(0.15){CONNECT_SCRIPT}{WAIT_FOR_DONE_SCRIPT}sys.exit({code})"
    # As in a CI log, both streams are buffered separately and go to the same file.
    log = tmp_path / "log"
    with (
        log.open("a", encoding="utf-8") as out,
        log.open("a", encoding="utf-8") as err,
        redirect_stdout(out),
        redirect_stderr(err),
    ):
        run_code = run_chaos_with_program(tmp_path, sys.executable, "-c", program)
    assert run_code == min(code, 1), log.read_text("utf-8")
    failed = "the run failed: " if code else ""
    last_line = log.read_text("utf-8").splitlines()[-1]
    assert last_line == f"{failed}{sys.executable} exited with code {code}"


@pytest.mark.nightly
def test_chaos_run_fails_if_user_program_exits_before_last_fault(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert (
        run_chaos_with_program(
            tmp_path, sys.executable, "-c", f"{CONNECT_SCRIPT}{PING_SCRIPT}os._exit(0)", at_s=1.1
        )
        == 1
    )
    assert "exited with code 0 before the last fault had ended" in capsys.readouterr().err


@pytest.mark.nightly
def test_chaos_run_fails_without_faults_if_user_program_never_connects(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_chaos_with_program(tmp_path, sys.executable, "-c", "") == 1
    errors = capsys.readouterr().err
    assert "without connecting" in errors
    assert "kill primary:1" not in errors


def test_chaos_run_with_nonexistent_program_is_usage_error(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_chaos_with_program(tmp_path, "no-such-program") == 2
    assert "cannot run no-such-program" in capsys.readouterr().err
    assert main(["run", "--address", "127.0.0.1:1", "--", "true"]) == 2
    assert main(["list", "--", "true"]) == 2
    assert capsys.readouterr().err.count("requires 'chaos run' without --address") == 2
