"""A node runs the extensions that its configuration names, unless others can change them."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from clustrio.node.config import Config
from clustrio.node.config.syntax import ConfigFileError
from clustrio.node.extensions.running import THREAD_STATE
from clustrio.node.runtime.extensions.files import load_extensions

_MODULE = "clustrio_extension_mine"


@pytest.fixture
def file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """An extension that notes each time it is run, and leaves nothing in this process."""
    for name in ("guard", "is_guarded"):
        monkeypatch.setattr(THREAD_STATE.running, name, getattr(THREAD_STATE.running, name))
    path = tmp_path / "mine.py"
    path.write_text("print('running')\n")
    path.chmod(0o644)
    yield path
    sys.modules.pop(_MODULE, None)


def load(name: str, directory: Path) -> None:
    config = Config()
    config.load(f"extension {name}")
    load_extensions(config, str(directory))


def test_nodes_in_one_process_run_a_file_once(
    file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for _ in range(2):
        load(file.name, file.parent)
    assert capsys.readouterr().out == "running\n"


@pytest.mark.posix
@pytest.mark.parametrize("is_directory", [False, True])
def test_code_that_anybody_can_change_is_not_run(
    file: Path, capsys: pytest.CaptureFixture[str], is_directory: bool
) -> None:
    place = file.parent if is_directory else file
    place.chmod(0o707)
    with pytest.raises(ConfigFileError) as refusal:
        load(file.name, file.parent)
    assert f"chmod go-w {place}`" in str(refusal.value)
    assert not capsys.readouterr().out


@pytest.mark.parametrize(
    ("name", "problem"),
    [
        ("none.py", "none.py cannot be read"),
        ("no_such_module", "No module named 'no_such_module'"),
        ("-nothing", "there is no built-in module 'nothing'; available: .*bloom"),
        ("mine.py", r"ZeroDivisionError.*\(line 2: 1 / 0\)"),
    ],
)
def test_an_extension_that_cannot_be_loaded_is_named(file: Path, name: str, problem: str) -> None:
    file.write_text("pass\n1 / 0\n")
    with pytest.raises(ConfigFileError, match=f"'extension {name}': .*{problem}"):
        load(name, file.parent)
