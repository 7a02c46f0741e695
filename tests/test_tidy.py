"""Each of the repository's lint rules detects the violation that it is meant to detect."""

from pathlib import Path

import pytest

from clustrio.tools.dev.check.tidy import LINT_RULES, violations

MODULE_DOCSTRING = '"""A module."""\n'
MINIMAL_TREE = {
    "__init__.py": MODULE_DOCSTRING,
    "node/__init__.py": MODULE_DOCSTRING,
    "node/runtime/__init__.py": MODULE_DOCSTRING,
    "tests/__init__.py": MODULE_DOCSTRING,
}


def _lint_violations(root: Path, files: dict[str, str]) -> list[str]:
    for path, text in (MINIMAL_TREE | files).items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text)
    return [str(violation) for violation in violations(root)]


def test_lint_finds_no_violations_in_clean_tree(tmp_path: Path) -> None:
    assert _lint_violations(tmp_path, {}) == []


VIOLATION_CASES = {
    "check_layers": ("node/a.py", "from .runtime import server\n", "imports clustrio.node.runtime"),
    "check_layers, absolute": (
        "node/a.py",
        "import clustrio.tools.dev.sim\n",
        "imports point only down",
    ),
    "check_layers, subdirectories": (
        "node/runtime/system/a.py",
        "from ..clients import dataplane\n",
        "imports point only down",
    ),
    "check_layers, main": ("node/a.py", "from .__main__ import main\n", "imports point only down"),
    "check_layers, in a function": (
        "node/a.py",
        "def f() -> None:\n    from ..tests import x\n",
        "imports point only down",
    ),
    "check_layers, types": (
        "node/errors.py",
        "from typing import TYPE_CHECKING\nif TYPE_CHECKING:\n    from .machine import Machine\n",
        "imports point only down",
    ),
    "check_purity": ("node/a.py", "import time\n", "imports time in a pure package: `now`"),
    "check_purity, from": ("node/a.py", "from os.path import join\n", "imports os in a pure"),
    "check_purity, trio": ("node/a.py", "from trio.lowlevel import x\n", "imports trio in a pure"),
    "check_platform_dependencies": (
        "tools/a.py",
        "import sys\nprint(sys.platform)\n",
        "use node/platforms",
    ),
    "check_platform_dependencies, alias": (
        "tools/a.py",
        "from os import name as a\nprint(a)\n",
        "os.name",
    ),
    "check_platform_dependencies, module": (
        "tools/a.py",
        "from fcntl import flock\n",
        "fcntl.flock depends",
    ),
    "check_platform_dependencies, probe": (
        "tools/a.py",
        "hasattr(os, 'fork')\n",
        "hasattr(os, 'fork')",
    ),
    "check_platform_dependencies, default": (
        "tools/a.py",
        "getattr(os, 'O_BINARY', 0)\n",
        "O_BINARY",
    ),
    "check_platform_dependencies, library": (
        "tools/a.py",
        "import ctypes\nctypes.CDLL(None)\n",
        "CDLL",
    ),
    "check_platform_dependencies, features": (
        "tools/a.py",
        "from ..node import platforms\nprint(platforms.USES_LINUX_FEATURES)\n",
        "USES_LINUX_FEATURES depends on the platform",
    ),
    "check_platform_dependencies, tests": (
        "tests/a.py",
        "import select, sys\nprint(sys.platform.startswith('linux'))\n",
        "use tests/support/platforms.py",
    ),
    "check_system_calls": (
        "node/runtime/a.py",
        "import os\nos.fsync(1)\n",
        "os.fsync uses the system",
    ),
    "check_system_calls, from": (
        "node/runtime/a.py",
        "from time import sleep\nsleep(1)\n",
        "time.sleep",
    ),
    "check_system_calls, path": (
        "node/runtime/a.py",
        "import os.path\nos.path.isdir('a')\n",
        "isdir",
    ),
    "check_system_calls, open": ("node/runtime/a.py", "open('a', 'rb')\n", "open uses the system"),
    "check_thread_starts": (
        "tools/local/a.py",
        "import threading\nthreading.Thread(target=print).start()\n",
        "Thread: use platforms.threads",
    ),
    "check_python_starts": (
        "tools/up/a.py",
        "import subprocess, sys\nsubprocess.run([sys.executable, '-m', 'clustrio'])\n",
        "sys.executable: use children.python_command",
    ),
    "check_built_in_extension_imports": (
        "node/modules/a.py",
        "from .b import c\nfrom ...extension import d\nfrom ...extension.unstable import e\n"
        "from ..errors import SYNTAX\n",
        "a.py:5: imports clustrio.node.errors.SYNTAX: use clustrio.extension",
    ),
    "check_imports_between_tests": (
        "tests/a/test_a.py",
        "from ..b.c import d\n",
        "to tests/support/",
    ),
    "check_imports_between_tests, support": (
        "tests/support/a.py",
        "from ..b import c\n",
        "to tests/support/",
    ),
    "check_imports_between_tests, scenarios": (
        "tests/sim/cluster/test_a.py",
        "from .test_b import c\n",
        "move it to steps.py",
    ),
    "check_imports_between_tests, benchmarks": (
        "tests/a/test_a.py",
        "from clustrio.tools.dev.bench import b\n",
        "move it to tools/dev/workloads/",
    ),
    "check_default_encodings": (
        "node/a.py",
        "path.read_text(errors='replace')\n",
        "default encoding",
    ),
    "check_default_encodings, open": ("node/a.py", "path.open('w')\n", "default encoding"),
    "check_default_encodings, pipe": ("node/a.py", "run(words, text=True)\n", "default encoding"),
    "check_relative_imports": ("node/a/b/c/d/e.py", "from ..... import a\n", "with 5 dots"),
    "check_relative_imports, unshipped": ("tools/dev/a.py", "from ..local import a\n", "2 dots"),
    "check_root_modules": ("a.py", "", "move it into a package"),
}


@pytest.mark.parametrize("law", VIOLATION_CASES)
def test_each_lint_rule_detects_its_violation(law: str, tmp_path: Path) -> None:
    path, text, expected = VIOLATION_CASES[law]
    found = _lint_violations(tmp_path, {path: MODULE_DOCSTRING + text})
    assert len(found) == 1, found
    assert expected in found[0]


def test_lint_allows_platform_specific_code_in_platforms_modules(tmp_path: Path) -> None:
    text = MODULE_DOCSTRING + "import fcntl, sys\nprint(sys.platform)\n"
    paths = ("node/platforms/a.py", "tests/platforms/a.py", "tests/support/platforms.py")
    assert _lint_violations(tmp_path, dict.fromkeys(paths, text)) == []


def test_lint_allows_benchmark_test_to_import_siblings_support_and_benchmarks(
    tmp_path: Path,
) -> None:
    text = (
        "from . import b\nfrom .c import d\nfrom ....support.e.f import g\n"
        "from clustrio.tools.dev.bench import h\n"
    )
    assert (
        _lint_violations(tmp_path, {"tests/tools/dev/bench/test_h.py": MODULE_DOCSTRING + text})
        == []
    )


def test_lint_allows_os_constants_types_and_pure_functions_in_runtime(tmp_path: Path) -> None:
    text = "import os, socket\na: socket.socket = print(os.O_RDONLY, os.path.join('a', 'b'))\n"
    assert _lint_violations(tmp_path, {"node/runtime/a.py": MODULE_DOCSTRING + text}) == []


def test_lint_detects_import_cycle(tmp_path: Path) -> None:
    found = _lint_violations(
        tmp_path,
        {
            "node/a.py": MODULE_DOCSTRING + "from .b import x\n",
            "node/b.py": MODULE_DOCSTRING + "def f() -> None:\n    from .c import y\n",
            "node/c.py": MODULE_DOCSTRING + "from . import a\n",
            "node/d.py": MODULE_DOCSTRING + "from . import a\n",
        },
    )
    assert len(found) == 1
    assert "node/a.py <- " in found[0]
    assert "node/c.py" in found[0]
    assert "cut the circle" in found[0]


def test_every_lint_rule_has_violation_test_case() -> None:
    planted = {name.partition(",")[0] for name in VIOLATION_CASES}
    assert {law.__name__ for law in LINT_RULES} <= planted


def test_lint_allows_impure_imports_under_type_checking(tmp_path: Path) -> None:
    text = "from typing import TYPE_CHECKING\nif TYPE_CHECKING:\n    from random import Random\n"
    assert _lint_violations(tmp_path, {"node/a.py": MODULE_DOCSTRING + text}) == []


def test_lint_detects_import_cycle_between_directories(tmp_path: Path) -> None:
    files = {
        "tools/up/a.py": MODULE_DOCSTRING + "from ..capacity import b\n",
        "tools/capacity/b.py": MODULE_DOCSTRING,
        "tools/capacity/c.py": MODULE_DOCSTRING + "from ..up import a\n",
    }
    (found,) = _lint_violations(tmp_path, files)
    assert "tools/up <- tools/capacity" in found
