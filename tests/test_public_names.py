"""The names that the top-level `clustrio` package exports."""

import ast
import pickle
import subprocess
import sys
import traceback
from pathlib import Path
from types import ModuleType

import pytest

import clustrio
from clustrio import extension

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


@pytest.mark.parametrize("package", [clustrio, extension], ids=lambda each: each.__name__)
def test_tracebacks_show_the_public_names_of_exceptions(package: ModuleType) -> None:
    names = [name for name in dir(package) if name.endswith("Error")]
    assert names
    for name in names:
        kind = getattr(package, name)
        (line,) = traceback.format_exception_only(kind.__new__(kind))
        assert line.partition(":")[0].strip() == f"{package.__name__}.{name}"
        # A process pool pickles exceptions, which looks their classes up by that name.
        assert pickle.loads(pickle.dumps(kind)) is kind
