"""The names that the top-level `clustrio` package exports."""

import ast
import subprocess
import sys
from pathlib import Path

import clustrio

_IMPORT_ERRORS_SCRIPT = """
import sys
from clustrio import CacheError, LocalServerError, LockLostError
assert issubclass(LockLostError, CacheError)
print(*sys.modules)
"""


def test_type_checking_imports_match_lazy_runtime_exports() -> None:
    tree = ast.parse(Path(clustrio.__file__).read_text())
    typed = {
        alias.name: f"clustrio.{node.module}"
        for node in ast.walk(tree)
        if isinstance(node, ast.ImportFrom) and node.level
        for alias in node.names
    }
    assert typed == clustrio._MODULE_BY_EXPORT | clustrio._PACKAGE_BY_EXPORTED_MODULE


def test_importing_public_exceptions_loads_only_error_modules() -> None:
    loaded = subprocess.run(
        [sys.executable, "-c", _IMPORT_ERRORS_SCRIPT],
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    ).stdout.split()
    assert [name for name in sorted(loaded) if name.startswith("clustrio.")] == [
        "clustrio.tools",
        "clustrio.tools.cache",
        "clustrio.tools.cache.errors",
        "clustrio.tools.discovery",
        "clustrio.tools.discovery.errors",
        "clustrio.tools.local",
        "clustrio.tools.local.errors",
    ]
