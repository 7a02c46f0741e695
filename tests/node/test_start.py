"""Tests of the modules that the server imports at startup. Each unnecessary import slows down every
start.
"""

import subprocess
import sys
from typing import Final

from ..support.platforms import IS_WINDOWS

#: Large, and either for tools and tests, or for a feature that loads them when it is first used.
_LAZY_MODULES: Final = (
    *("asyncio", "concurrent.futures", "email", "http", "hypothesis", "json", "lupa"),
    *("multiprocessing", "prompt_toolkit", "pytest", "rich", "sqlite3", "unittest"),
    *("urllib.request", "xml"),
    *("numpy", "orjson", "re2", "clustrio.extension", "clustrio.node.modules"),
    *("clustrio.tools", "clustrio.tests"),
    *("clustrio.gossip.planner.core", "clustrio.node.planning", "clustrio.slots.planner.rules"),
)
_LOADED_BY_TRIO: Final = ["asyncio", "concurrent.futures"] if IS_WINDOWS else []
_PROGRAM: Final = """
import sys
import clustrio.node.__main__
from clustrio.node.commands import load_families
load_families()
print(*sys.modules)
"""


def test_server_startup_does_not_import_optional_heavy_modules() -> None:
    loaded = subprocess.run(
        [sys.executable, "-c", _PROGRAM], capture_output=True, text=True, check=True, timeout=60
    ).stdout.split()
    assert "clustrio.node.commands.strings" in loaded
    assert [name for name in _LAZY_MODULES if name in loaded] == _LOADED_BY_TRIO
