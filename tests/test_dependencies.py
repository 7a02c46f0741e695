"""Whatever the server imports is declared, and whatever is declared is imported."""

import ast
import re
import sys
import tomllib
from collections.abc import Iterable
from functools import cache
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest

from .test_readmes import blocks_of

#: They parse the whole source.
pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS = PROJECT["optional-dependencies"]
SERVER = ("slots", "gossip", "node")
ALL = (*SERVER, "tools")
#: Imported where it is there: what a user of LocalCluster or `clustrio.Cache` brings along.
BROUGHT_ALONG = {"pytest", "Django", "SQLAlchemy", "Flask-Caching"}
BROUGHT_ALONG |= {"pydantic", "pydantic_core"}
#: pytest requires it, and only `make test-windows` imports it.
BROUGHT_ALONG |= {"packaging"}
#: The extra for JSON documents.
JSON = {"google-re2", "orjson"}


@cache
def imported_by(directory: str) -> set[str]:
    """The top-level modules that files in this directory import."""
    names: set[str] = set()
    for path in (ROOT / directory).rglob("*.py"):
        for statement in ast.walk(ast.parse(path.read_text())):
            if isinstance(statement, ast.Import):
                names |= {alias.name.partition(".")[0] for alias in statement.names}
            elif isinstance(statement, ast.ImportFrom) and not statement.level:
                names.add(str(statement.module).partition(".")[0])
    return names


@cache
def imported(*directories: str) -> set[str]:
    """The distributions that files in these directories import from."""
    names = {name for directory in directories for name in imported_by(directory)}
    owners = packages_distributions()
    return {owners.get(name, [name])[0] for name in names - sys.stdlib_module_names}


def names_of(requirements: Iterable[str]) -> set[str]:
    """Normalized names, without versions and extras."""
    return {
        re.split(r"[<>=\[]", each.strip('"'))[0].lower().replace("_", "-") for each in requirements
    }


def declared() -> set[str]:
    return {re.split("[<>=]", line)[0] for line in PROJECT["dependencies"]}


def test_the_server_imports_nothing_that_is_not_declared() -> None:
    assert imported(*SERVER) - declared() - {"clustrio"} - JSON == set()


def test_the_tools_import_nothing_that_is_not_declared() -> None:
    in_extras = JSON | names_of([*EXTRAS["cloud"], *EXTRAS["vectors"]])
    assert imported(*ALL) - declared() - {"clustrio"} - BROUGHT_ALONG - in_extras == set()


def test_nothing_is_declared_that_is_not_imported() -> None:
    assert declared() - imported(*ALL) == set()


def test_one_extra_has_all_that_errors_of_servers_ask_for() -> None:
    texts = [path.read_text() for path in (ROOT / "node").rglob("*.py")]
    wanted = {
        name for text in texts for name in re.findall(r"install ['\"]clustrio\[(\w+)\]", text)
    }
    for_users = EXTRAS.keys() - {"all", "dev", "release"}
    assert wanted <= for_users
    assert EXTRAS["all"] == [f"clustrio[{','.join(sorted(for_users))}]"]
    for name in ("Makefile", "tools/deploy/Dockerfile", "README.md", "docs/overrides/home.html"):
        assert "[all]" in (ROOT / name).read_text()


def test_what_the_first_page_installs_runs_every_tutorial() -> None:
    """A page that needs more says so, with `uv add`."""
    extras = EXTRAS["all"][0].removeprefix("clustrio[").removesuffix("]").split(",")
    installed = names_of([*declared(), *(line for name in extras for line in EXTRAS[name])])
    owners = packages_distributions()
    pages = [ROOT / "README.md", *ROOT.glob("docs/pages/**/*.md")]
    missing = []
    for page in pages:
        text = page.read_text()
        added = names_of(" ".join(re.findall(r"uv add (?:--dev )?([^`\n]*)", text)).split())
        own = set(re.findall(r"^# (\w+)[\w/]*\.py$", text, re.MULTILINE))
        code = "".join(each.code for each in blocks_of("", text) if each.language == "python")
        modules = set(re.findall(r"^ *(?:from|import) (\w+)", code, re.MULTILINE))
        for module in modules - own - sys.stdlib_module_names - {"clustrio"}:
            if not names_of(owners.get(module, [module])) & (installed | added):
                missing.append(f"{page.relative_to(ROOT)}: {module}")
    assert missing == []
