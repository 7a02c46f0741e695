"""The laws of the repository hold, and each law catches what it is there to catch."""

from pathlib import Path

import pytest

from clustrio.tools.dev.check.same_code import code_of
from clustrio.tools.dev.check.terminology import violations_in
from clustrio.tools.dev.check.tidy import LAWS, violations

DOC = '"""A module."""\n'
SKELETON = {
    "__init__.py": DOC,
    "node/__init__.py": DOC + "print(ConnTable, add)\n",
    "node/runtime/__init__.py": DOC,
    "tests/__init__.py": DOC,
}


def _broken(root: Path, files: dict[str, str]) -> list[str]:
    for path, text in (SKELETON | files).items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_text(text)
    return [str(violation) for violation in violations(root)]


def test_a_clean_tree_breaks_no_law(tmp_path: Path) -> None:
    assert _broken(tmp_path, {}) == []


PLANTED = {
    "layers": ("node/a.py", "from .runtime import server\n", "imports clustrio.node.runtime"),
    "layers, absolute": (
        "node/a.py",
        "import clustrio.tools.laboratory.sim\n",
        "imports point only down",
    ),
    "layers, subdirectories": (
        "node/runtime/system/a.py",
        "from ..clients import dataplane\n",
        "imports point only down",
    ),
    "layers, main": ("node/a.py", "from .__main__ import main\n", "imports point only down"),
    "layers, in a function": (
        "node/a.py",
        "def f() -> None:\n    from ..tests import x\n",
        "imports point only down",
    ),
    "layers, types": (
        "node/errors.py",
        "from typing import TYPE_CHECKING\nif TYPE_CHECKING:\n    from .machine import Machine\n",
        "imports point only down",
    ),
    "purity": ("node/a.py", "import time\n", "imports time in a pure package: `now`"),
    "purity, from": ("node/a.py", "from os.path import join\n", "imports os in a pure"),
    "purity, trio": ("node/a.py", "from trio.lowlevel import x\n", "imports trio in a pure"),
    "platform_checks": ("tools/a.py", "import sys\nprint(sys.platform)\n", "use node/platforms"),
    "platform_checks, alias": ("tools/a.py", "from os import name as a\nprint(a)\n", "os.name"),
    "platform_checks, module": ("tools/a.py", "from fcntl import flock\n", "fcntl.flock depends"),
    "platform_checks, probe": ("tools/a.py", "hasattr(os, 'fork')\n", "hasattr(os, 'fork')"),
    "platform_checks, default": ("tools/a.py", "getattr(os, 'O_BINARY', 0)\n", "O_BINARY"),
    "platform_checks, library": ("tools/a.py", "import ctypes\nctypes.CDLL(None)\n", "CDLL"),
    "platform_checks, features": (
        "tools/a.py",
        "from ..node import platforms\nprint(platforms.USES_LINUX_FEATURES)\n",
        "USES_LINUX_FEATURES depends on the platform",
    ),
    "platform_checks, tests": (
        "tests/a.py",
        "import select, sys\nprint(sys.platform.startswith('linux'))\n",
        "use tests/support/platforms.py",
    ),
    "system_calls": ("node/runtime/a.py", "import os\nos.fsync(1)\n", "os.fsync uses the system"),
    "system_calls, from": ("node/runtime/a.py", "from time import sleep\nsleep(1)\n", "time.sleep"),
    "system_calls, path": ("node/runtime/a.py", "import os.path\nos.path.isdir('a')\n", "isdir"),
    "system_calls, open": ("node/runtime/a.py", "open('a', 'rb')\n", "open uses the system"),
    "built_in_modules": (
        "node/modules/a.py",
        "from .b import c\nfrom ...extension import d\nfrom ...extension.unstable import e\n"
        "from ..errors import SYNTAX\n",
        "a.py:5: imports clustrio.node.errors.SYNTAX: use clustrio.extension",
    ),
    "banned_imports": ("node/runtime/a.py", "import asyncio\n", "use trio"),
    "banned_imports, mocks": ("tests/a.py", "from unittest.mock import Mock\n", "use a fake"),
    "banned_names, variable": ("node/a.py", "msg = 1\n", "'msg': message"),
    "banned_names, argument": ("node/a.py", "def f(idx: int) -> None: ...\n", "'idx': index"),
    "banned_names, class": ("node/a.py", "class ConnTable: ...\n", "'conn': connection"),
    "banned_names, module": ("node/utils.py", "", "'utils': what they do"),
    "columns": ("node/a.py", "#" * 101 + "\n", "101 columns"),
    "leftovers": ("node/a.py", "# TO" + "DO: later\n", "do it, or open an issue"),
    "machine_paths": ("node/a.py", "a = '/ho" + "me/someone/x'\n", "one machine only"),
    "notes_on_attributes": ("node/a.py", 'a = 1\n"""One."""\n', "write `#: ...` above"),
    "silent_except": ("node/a.py", "try: ...\nexcept Exception: pass\n", "drops Exception"),
    "silent_except, bare": ("node/a.py", "try: ...\nexcept: pass\n", "drops everything"),
    "default_encodings": ("node/a.py", "path.read_text(errors='replace')\n", "default encoding"),
    "default_encodings, open": ("node/a.py", "path.open('w')\n", "default encoding"),
    "default_encodings, pipe": ("node/a.py", "run(words, text=True)\n", "default encoding"),
    "foreign_parts": ("node/a.py", "machine.gate.check = None\n", "sets machine.gate.check"),
    "sleeping_tests": ("tests/a.py", "import time\ntime.sleep(1)\n", "hand in a later `now`"),
    "lengths, file": ("node/a.py", "a = 1\n" * 501, "501 lines, 500 at most"),
    "lengths, class": ("node/a.py", "class add:\n" + "    a = 1\n" * 1000, "1001 lines, 1000 at"),
    "lengths, function": (
        "node/a.py",
        "class A:\n    def f(self) -> None:\n" + "        self.f()\n" * 70,
        "f has 71 lines, 70 at most",
    ),
    "lengths, Cython": (
        "node/a.pxi",
        "cdef inline int add(int a) except -1:\n" + "    add(a)\n" * 70,
        "add has 71 lines, 70 at most",
    ),
    "rooted": ("a.py", "", "move it into a package"),
}


@pytest.mark.parametrize("law", PLANTED)
def test_a_planted_violation_is_found(law: str, tmp_path: Path) -> None:
    path, text, expected = PLANTED[law]
    found = _broken(tmp_path, {path: DOC + text})
    assert len(found) == 1, found
    assert expected in found[0]


def test_the_platforms_package_may_depend_on_the_system(tmp_path: Path) -> None:
    text = DOC + "import fcntl, sys\nprint(sys.platform)\n"
    paths = ("node/platforms/a.py", "tests/platforms/a.py", "tests/support/platforms.py")
    assert _broken(tmp_path, dict.fromkeys(paths, text)) == []


def test_the_runtime_may_use_constants_types_and_pure_functions(tmp_path: Path) -> None:
    text = "import os, socket\na: socket.socket = print(os.O_RDONLY, os.path.join('a', 'b'))\n"
    assert _broken(tmp_path, {"node/runtime/a.py": DOC + text}) == []


def test_comments_and_docstrings_do_not_count_toward_lengths(tmp_path: Path) -> None:
    prose = '    """Add.\n' + "    More.\n" * 300 + '    """\n' + "    # Why.\n" * 300
    files = {"node/a.py": f"{DOC}def add():\n{prose}", "node/b.pxi": f"def add():\n{prose}"}
    assert _broken(tmp_path, files) == []


def test_discouraged_phrases_are_found() -> None:
    text = "It is fast, as a rule.\nWe recommend `folder`.\nThe plain core mends it.\n"
    assert [each.line for each in violations_in("a.md", text)] == [1, 3, 3]


@pytest.mark.parametrize("path", ["a.py", "a.pxi"])
def test_only_code_counts_as_a_change_of_code(path: str) -> None:
    text = 'def add():\n    """Old."""\n    return "# Text"  # Old.\n'
    assert code_of(path, text) == code_of(path, text.replace("Old.", "New,\n    # longer."))
    assert code_of(path, text) != code_of(path, text.replace("Text", "Other"))


def test_a_module_without_a_docstring_is_found(tmp_path: Path) -> None:
    assert "without a docstring" in _broken(tmp_path, {"node/a.py": "a = 1\n"})[0]


def test_a_circle_of_imports_is_found(tmp_path: Path) -> None:
    found = _broken(
        tmp_path,
        {
            "node/a.py": DOC + "from .b import x\n",
            "node/b.py": DOC + "def f() -> None:\n    from .c import y\n",
            "node/c.py": DOC + "from . import a\n",
            "node/d.py": DOC + "from . import a\n",
        },
    )
    assert len(found) == 1
    assert "node/a.py <- " in found[0]
    assert "node/c.py" in found[0]
    assert "cut the circle" in found[0]


def test_every_law_has_its_planted_violation() -> None:
    planted = {name.partition(",")[0] for name in PLANTED} | {"docstring"}
    assert {law.__name__ for law in LAWS} <= planted


def test_what_only_the_type_checker_imports_is_free(tmp_path: Path) -> None:
    text = "from typing import TYPE_CHECKING\nif TYPE_CHECKING:\n    from random import Random\n"
    assert _broken(tmp_path, {"node/a.py": DOC + text}) == []


DEAD = {
    "a function": ("node/a.py", DOC + "\ndef f() -> None:\n    f()\n", "f"),
    "a class": ("node/a.py", DOC + "@frozen\nclass Zone:\n    b: int\n", "Zone"),
    "a constant": ("node/a.py", DOC + "ROOM: Final = (\n    1,\n)\n", "ROOM"),
    "a compiled function": (
        "node/a.pxi",
        "cdef inline Entry *entry_of(int a):\n    pass\n",
        "entry_of",
    ),
    "a compiled method": ("node/a.pxi", "cdef class A:\n    cdef A f(self):\n        pass\n", "f"),
    "a compiled constant": ("node/a.pxi", "cdef enum:\n    ROOM = 1\n", "ROOM"),
    "a function in Lua": ("node/a.lua", "local function f(a)\n    return a\nend\n", "f"),
}


@pytest.mark.parametrize("case", DEAD)
def test_a_name_that_nothing_uses_is_found(case: str, tmp_path: Path) -> None:
    path, text, name = DEAD[case]
    (found,) = _broken(tmp_path, {path: text})
    assert f"nothing uses {name}: remove it" in found
    assert _broken(tmp_path, {path: text, "node/b.py": f"{DOC}print({name})\n"}) == []


def test_directories_must_not_import_each_other(tmp_path: Path) -> None:
    files = {
        "tools/up/a.py": DOC + "from ..plan import b\n",
        "tools/plan/b.py": DOC,
        "tools/plan/c.py": DOC + "from ..up import a\n",
    }
    (found,) = _broken(tmp_path, files)
    assert "tools/up <- tools/plan" in found
