"""Run the tests of `frozen_clocks.py` with both cores.

They get their own process, because freezing time affects every module and thread.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize(
    "is_pure",
    ["0", pytest.param("1", marks=pytest.mark.nightly)],
    ids=["default core", "pure core"],
)
def test_frozen_clock_suite_passes_with_each_core(is_pure: str, tmp_path: Path) -> None:
    tests = Path(__file__).with_name("frozen_clocks.py")
    options = ["-x", "-p", "no:cacheprovider", f"--basetemp={tmp_path / 'tests'}"]
    result = subprocess.run(
        [sys.executable, "-m", "pytest", *options, tests],
        env={**os.environ, "CLUSTRIO_PURE": is_pure, "PYTEST_ADDOPTS": ""},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
