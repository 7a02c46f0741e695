"""setup.py leaves out the compiled core where it can't be built."""

import runpy
import sys
import sysconfig
from importlib import import_module
from typing import Any

import pytest

from clustrio.tools.dev import REPOSITORY_ROOT


def _setup_arguments(
    monkeypatch: pytest.MonkeyPatch, system: str, *, is_free_threaded: bool
) -> Any:
    """Return the arguments that setup.py passes to setuptools."""
    settings: dict[str, Any] = {}
    pytest.importorskip("setuptools.command.build_ext")
    with monkeypatch.context() as patch:
        patch.chdir(REPOSITORY_ROOT)
        patch.setattr(import_module("setuptools"), "setup", settings.update)
        patch.setattr(import_module("setuptools"), "find_packages", lambda exclude: [])
        patch.setitem(sysconfig.get_config_vars(), "Py_GIL_DISABLED", int(is_free_threaded))
        patch.setitem(sys.modules, "fcntl", None)
        patch.setattr(sys, "platform", system)
        runpy.run_path("setup.py")
    return settings


@pytest.mark.parametrize(
    ("system", "is_free_threaded", "compiler", "has_core"),
    [
        pytest.param("darwin", False, "true", True, marks=pytest.mark.posix),
        pytest.param("linux", False, "false", False, marks=pytest.mark.posix),
        pytest.param("linux", False, "no-such-compiler", False, marks=pytest.mark.posix),
        ("win32", False, "true", False),
        ("linux", True, "true", False),
    ],
)
def test_setup_builds_compiled_core_only_on_supported_platforms(
    monkeypatch: pytest.MonkeyPatch,
    system: str,
    is_free_threaded: bool,
    compiler: str,
    has_core: bool,
) -> None:
    monkeypatch.delenv("CLUSTRIO_PURE", raising=False)
    monkeypatch.setenv("CC", compiler)
    monkeypatch.setenv("LDSHARED", compiler)
    settings = _setup_arguments(monkeypatch, system, is_free_threaded=is_free_threaded)
    assert ("ext_modules" in settings) == has_core


def test_setup_fails_if_compiled_core_is_required_on_windows(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("CLUSTRIO_PURE", "0")
    with pytest.raises(SystemExit, match="can't be compiled on Windows"):
        _setup_arguments(monkeypatch, "win32", is_free_threaded=False)
