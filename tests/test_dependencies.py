"""Whatever the server imports is declared, and whatever is declared is imported."""

import ast
import re
import subprocess
import sys
import tomllib
from functools import cache
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest

#: They parse the whole source.
pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[1]
SERVER = ("slots", "gossip", "node")
ALL = (*SERVER, "tools")
#: Imported where it is there: what a user of LocalCluster or `clustrio.Cache` brings along.
BROUGHT_ALONG = {"redis", "pytest", "Django", "SQLAlchemy", "Flask-Caching"}
BROUGHT_ALONG |= {"pydantic", "pydantic_core"}
#: Imported by `clustrio.Cache`, which has an extra of its own; the first also by coroutines that
#: load missing keys.
CACHE = {"anyio", "msgspec"}
#: The same for JSON documents.
JSON = {"google-re2", "orjson"}


@cache
def imported_by(folder: str) -> set[str]:
    """The top-level modules that files in this folder import."""
    names: set[str] = set()
    for path in (ROOT / folder).rglob("*.py"):
        for statement in ast.walk(ast.parse(path.read_text())):
            if isinstance(statement, ast.Import):
                names |= {alias.name.partition(".")[0] for alias in statement.names}
            elif isinstance(statement, ast.ImportFrom) and not statement.level:
                names.add(str(statement.module).partition(".")[0])
    return names


@cache
def imported(*folders: str) -> set[str]:
    """The distributions that files in these folders import from."""
    names = {name for folder in folders for name in imported_by(folder)}
    owners = packages_distributions()
    return {owners.get(name, [name])[0] for name in names - sys.stdlib_module_names}


def declared() -> set[str]:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    return {re.split("[<>=]", line)[0] for line in project["dependencies"]}


def test_the_server_imports_nothing_that_is_not_declared() -> None:
    assert imported(*SERVER) - declared() - {"clustrio", "anyio"} - JSON == set()


def test_the_tools_import_nothing_that_is_not_declared() -> None:
    assert imported(*ALL) - declared() - {"clustrio"} - BROUGHT_ALONG - CACHE - JSON == set()


def test_nothing_is_declared_that_is_not_imported() -> None:
    assert declared() - imported(*ALL) == set()


def test_one_extra_has_all_that_errors_of_servers_ask_for() -> None:
    texts = [path.read_text() for path in (ROOT / "node").rglob("*.py")]
    wanted = {name for text in texts for name in re.findall(r"install 'clustrio\[(\w+)\]", text)}
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    assert wanted <= extras.keys()
    assert extras["all"] == [f"clustrio[{','.join(sorted(wanted))}]"]
    for name in ("Makefile", "tools/deploy/Dockerfile"):
        assert "[all]" in (ROOT / name).read_text()


def test_without_its_extra_the_cache_says_what_is_missing() -> None:
    code = (
        "import sys; sys.modules['msgspec'] = None\n"
        "from clustrio import *\n"
        "from clustrio import Cache"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert "clustrio.Cache needs msgspec: install Clustrio with its extra 'cache'" in done.stderr
