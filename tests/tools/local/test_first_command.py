"""Tests that the instructions on the page "Your first command" work."""

import json
import re
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

import clustrio
from clustrio.tools.common.wire import LocalConnection

from .test_up import Shell, shell

__all__ = ["shell"]
pytestmark = pytest.mark.slow

TUTORIAL_PAGE = Path(clustrio.__file__).parent / "docs" / "pages" / "learn" / "first-command.md"


def test_first_command_tutorial_works_as_written(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = tmp_path / "shop"
    directory.mkdir()
    monkeypatch.chdir(directory)
    code, test = re.findall(r"```python\n(.*?)```", TUTORIAL_PAGE.read_text(), re.DOTALL)
    first, second = re.findall(r"```console\n(.*?)```", TUTORIAL_PAGE.read_text(), re.DOTALL)
    (directory / "shop.py").write_text(code)
    (directory / "test_shop.py").write_text(test)
    subprocess.run([sys.executable, "-m", "pytest", "-q"], check=True)

    def outputs(block: str) -> list[str]:
        found = [shell.run(*line.split()[2:]) for line in block.splitlines()]
        assert [each.stderr for each in found if each.returncode] == []
        return [each.stdout.strip() for each in found]

    assert outputs(first)[1:] == ["1", "2"]
    (directory / "shop.py").write_text(code.replace("@command", "@comand"))
    failed = shell.run("reload", "shop.py")
    assert failed.returncode == 1
    assert "name 'comand' is not defined (line 4: @comand(" in failed.stderr
    (directory / "shop.py").write_text(
        code.replace("    if ", "    count = min(count, 2)\n    if ")
    )
    assert outputs(second) == ["reloaded shop.py on 6 nodes", "0"]


def test_extension_reload_keeps_data_of_node_without_replica(shell: Shell, tmp_path: Path) -> None:
    file = tmp_path / "shop.py"
    file.write_text(re.findall(r"```python\n(.*?)```", TUTORIAL_PAGE.read_text(), re.DOTALL)[0])
    file.chmod(0o600)
    shape = ("--primaries", "1", "--replicas", "0")
    up = shell.run("up", "--detach", "--json", *shape, "--set", f"extension={file}")
    port = json.loads(up.stdout)["nodes"][0]["port"]
    with closing(LocalConnection(port)) as node:
        node.call("HSET", "stock", "apple", 5)
    reloaded = shell.run("reload", str(file))
    with closing(LocalConnection(port)) as node:
        assert node.call("HGET", "stock", "apple") == b"5"
        assert (reloaded.returncode, reloaded.stderr) == (0, "restarting node 1 (1 of 1)\n")
        # A directory in the place of the snapshot makes SAVE fail.
        (state,) = json.loads(shell.run("status", "--json").stdout)
        (snapshot,) = Path(state["directory"]).rglob("dump.rdb")
        snapshot.unlink()
        snapshot.mkdir()
        refused = shell.run("reload", str(file))
        assert refused.returncode == 1
        assert "cannot save" in refused.stderr
        assert node.call("HINCRBY", "stock", "apple", 1) == 6
