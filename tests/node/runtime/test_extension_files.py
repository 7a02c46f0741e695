"""A node loads the extensions in its configuration, unless other users can modify their files."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from clustrio.node.config import Config
from clustrio.node.config.syntax import ConfigFileError
from clustrio.node.runtime.extensions.files import load_extensions

_MODULE = "clustrio_extension_mine"


@pytest.fixture
def file(tmp_path: Path) -> Iterator[Path]:
    """Return an extension file that prints a line each time it runs. Its effects on this process
    are undone afterward.
    """
    path = tmp_path / "mine.py"
    path.write_text("print('running')\n")
    path.chmod(0o644)
    yield path
    sys.modules.pop(_MODULE, None)


def load_extension(name: str, directory: Path) -> None:
    config = Config()
    config.load(f"extension {name}")
    load_extensions(config, str(directory))


def test_extension_file_is_executed_once_per_process(
    file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for _ in range(2):
        load_extension(file.name, file.parent)
    assert capsys.readouterr().out == "running\n"


@pytest.mark.posix
@pytest.mark.parametrize("is_directory", [False, True])
def test_world_writable_extension_file_or_directory_is_rejected(
    file: Path, capsys: pytest.CaptureFixture[str], is_directory: bool
) -> None:
    writable_path = file.parent if is_directory else file
    writable_path.chmod(0o707)
    with pytest.raises(ConfigFileError) as refusal:
        load_extension(file.name, file.parent)
    assert f"chmod go-w {writable_path}`" in str(refusal.value)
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
def test_extension_load_error_includes_name_and_cause(file: Path, name: str, problem: str) -> None:
    file.write_text("pass\n1 / 0\n")
    with pytest.raises(ConfigFileError, match=f"'extension {name}': .*{problem}"):
        load_extension(name, file.parent)
