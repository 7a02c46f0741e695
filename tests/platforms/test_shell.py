"""Commands are found, quoted and awaited as a shell would."""

import json
import os
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from clustrio.node.platforms import children, shell
from clustrio.tools.local.ports import reserve_port
from clustrio.tools.local.sentinel import SENTINEL_COMMAND

from ..support.waiting import wait_for

pytestmark = pytest.mark.slow

ARGUMENTS = ["plain", "two words", "a&b|c", "", "C:\\my data\\", "it's", 'say "hi"', "^(x)"]
PRINT_ARGV_SCRIPT = "import json, sys; print(json.dumps(sys.argv[1:]))"
CLUSTRIO_RUN_COMMAND = [sys.executable, "-m", "clustrio", "run", "--port", "0", "--"]


def test_shell_join_quotes_arguments_for_system_shell() -> None:
    line = shell.join([sys.executable, "-c", PRINT_ARGV_SCRIPT, *ARGUMENTS])
    assert json.loads(subprocess.check_output(line, shell=True)) == ARGUMENTS


def test_clustrio_run_passes_arguments_unchanged_to_script_on_path(tmp_path: Path) -> None:
    directory = tmp_path / "my tools"
    directory.mkdir()
    python = shell.join([sys.executable, "-c", PRINT_ARGV_SCRIPT])
    if sys.platform == "win32":
        (directory / "greet.cmd").write_text(f"@{python} %*\n@exit /b 7\n", encoding="utf-8")
    else:
        (directory / "greet").write_text(f'#!/bin/sh\n{python} "$@"\nexit 7\n', encoding="utf-8")
        (directory / "greet").chmod(0o755)
    environment = {**os.environ, "PATH": f"{directory}{os.pathsep}{os.environ['PATH']}"}
    done = subprocess.run(
        [*CLUSTRIO_RUN_COMMAND, "greet", *ARGUMENTS],
        env=environment,
        stdout=subprocess.PIPE,
        check=False,
    )
    assert (json.loads(done.stdout), done.returncode) == (ARGUMENTS, 7)


def test_child_command_exits_if_clustrio_run_is_killed() -> None:
    code = "import os, time; print(os.getpid(), flush=True); time.sleep(600)"
    with subprocess.Popen(
        [*CLUSTRIO_RUN_COMMAND, sys.executable, "-c", code], stdout=subprocess.PIPE
    ) as process:
        assert process.stdout is not None
        pid = int(process.stdout.readline())
        process.kill()
    wait_for(lambda: not children.is_alive(pid))


def test_sentinel_notification_script_is_safe_from_shell_injection(tmp_path: Path) -> None:
    script = tmp_path / "notify.cmd"
    output = tmp_path / "events"
    text = "@echo %2 >>events\n" if sys.platform == "win32" else '#!/bin/sh\necho "$2" >>events\n'
    script.write_text(text, encoding="utf-8")
    script.chmod(0o755)
    name = "'a\"&md,hacked&\"%OS%'"
    with ExitStack() as stack:
        reserved = reserve_port()
        stack.callback(reserved.release)
        (tmp_path / "sentinel.conf").write_text(
            f"port {reserved.port}\nbind 127.0.0.1\nsentinel monitor {name} 127.0.0.1 1 1\n"
            f"sentinel notification-script {name} '{script}'\n",
            encoding="utf-8",
        )
        args = [*SENTINEL_COMMAND, "sentinel.conf", "--sentinel"]
        stack.callback(stack.enter_context(children.start(args, directory=tmp_path)).kill)
        hacked = tmp_path / "hacked"
        wait_for(lambda: hacked.exists() or (output.exists() and b"\n" in output.read_bytes()))
    assert not hacked.exists()
    assert re.search(r"master a.&md,hacked&..OS. 127.0.0.1 1", output.read_text("utf-8"))
