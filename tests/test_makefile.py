"""The Makefile's rule for the compiled core."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from clustrio.node.core import inputs

pytestmark = [pytest.mark.slow, pytest.mark.posix]

ROOT = inputs.DIRECTORY.parents[1]


@pytest.mark.skipif(shutil.which("make") is None, reason="make is not installed")
@pytest.mark.parametrize("is_compiled", [True, False])
def test_make_install_compiles_core_only_if_source_digest_is_outdated(
    is_compiled: bool, tmp_path: Path
) -> None:
    """Timestamps must not matter: the first run leaves every stamp file newer than the sources."""

    def install(is_compiled: bool) -> str:
        variables = {
            "VENV": tmp_path,
            "IS_COMPILED": str(is_compiled).lower(),
            "CAN_COMPILE": "true",
            "COMPILE": "echo built",
        }
        command = ["make", "install", *(f"{name}={value}" for name, value in variables.items())]
        return subprocess.check_output(command, cwd=ROOT, text=True)

    for stamp in (".builds", ".runs", ".tests", ".installed"):
        (tmp_path / stamp).touch()
    install(True)
    assert ("built" not in install(is_compiled)) == is_compiled


def test_core_sources_script_prints_source_digest() -> None:
    printed = subprocess.check_output([sys.executable, "-P", inputs.__file__], text=True)
    assert printed.strip() == inputs.source_digest()
