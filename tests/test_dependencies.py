"""Every imported package is a declared dependency, and every declared dependency is imported."""

import ast
import re
import sys
import tomllib
from collections.abc import Iterable
from functools import cache
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest

from .support.selection import SLOW_MODULE_PATTERN
from .test_readmes import blocks_of

#: These tests parse all of the source code.
pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS = PROJECT["optional-dependencies"]
SERVER_PACKAGES = ("slots", "gossip", "node")
ALL_PACKAGES = (*SERVER_PACKAGES, "tools")
#: Optional imports of packages that users of LocalCluster or `clustrio.Cache` install themselves.
USER_PROVIDED_DISTRIBUTIONS = {"pytest", "Django", "SQLAlchemy", "Flask-Caching"}
USER_PROVIDED_DISTRIBUTIONS |= {"pydantic", "pydantic_core"}
#: pytest requires it, and only development tools import it.
USER_PROVIDED_DISTRIBUTIONS |= {"packaging"}
#: The development dependency with which the benchmarks create certificates.
USER_PROVIDED_DISTRIBUTIONS |= {"trustme"}
#: The development dependency with which tests and screenshots control a browser.
USER_PROVIDED_DISTRIBUTIONS |= {"playwright"}
#: The extra for JSON documents.
JSON_EXTRA_DISTRIBUTIONS = {"google-re2", "orjson"}


@cache
def modules_imported_by(directory: str) -> set[str]:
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
def imported_distributions(*directories: str) -> set[str]:
    """The distributions that files in these directories import from."""
    names = {name for directory in directories for name in modules_imported_by(directory)}
    owners = packages_distributions()
    return {owners.get(name, [name])[0] for name in names - sys.stdlib_module_names}


def requirement_names(requirements: Iterable[str]) -> set[str]:
    """Normalized names, without versions and extras."""
    return {
        re.split(r"[<>=\[]", each.strip('"'))[0].lower().replace("_", "-") for each in requirements
    }


def declared_dependencies() -> set[str]:
    return {re.split("[<>=]", line)[0] for line in PROJECT["dependencies"]}


def test_server_imports_only_declared_dependencies() -> None:
    assert (
        imported_distributions(*SERVER_PACKAGES)
        - declared_dependencies()
        - {"clustrio"}
        - JSON_EXTRA_DISTRIBUTIONS
        == set()
    )


def test_tools_import_only_declared_dependencies() -> None:
    in_extras = JSON_EXTRA_DISTRIBUTIONS | requirement_names([*EXTRAS["cloud"], *EXTRAS["vectors"]])
    assert (
        imported_distributions(*ALL_PACKAGES)
        - declared_dependencies()
        - {"clustrio"}
        - USER_PROVIDED_DISTRIBUTIONS
        - in_extras
        == set()
    )


def test_every_declared_dependency_is_imported() -> None:
    assert declared_dependencies() - imported_distributions(*ALL_PACKAGES) == set()


def test_all_extra_includes_every_extra_that_server_errors_suggest() -> None:
    texts = [path.read_text() for path in (ROOT / "node").rglob("*.py")]
    suggested_extras = {
        name for text in texts for name in re.findall(r"install ['\"]clustrio\[(\w+)\]", text)
    }
    for_users = EXTRAS.keys() - {"all"}
    assert suggested_extras <= for_users
    assert EXTRAS["all"] == [f"clustrio[{','.join(sorted(for_users))}]"]
    for name in ("Makefile", "tools/deploy/Dockerfile", "README.md", "docs/overrides/home.html"):
        assert "[all]" in (ROOT / name).read_text()


def test_all_extra_covers_every_import_in_documentation_examples() -> None:
    """A page that needs additional packages must install them with `uv add`."""
    extras = EXTRAS["all"][0].removeprefix("clustrio[").removesuffix("]").split(",")
    installed = requirement_names(
        [*declared_dependencies(), *(line for name in extras for line in EXTRAS[name])]
    )
    owners = packages_distributions()
    pages = [ROOT / "README.md", *ROOT.glob("docs/pages/**/*.md")]
    missing = []
    for page in pages:
        text = page.read_text()
        added = requirement_names(
            " ".join(re.findall(r"uv add (?:--dev )?([^`\n]*)", text)).split()
        )
        own = set(re.findall(r"^# (\w+)[\w/]*\.py$", text, re.MULTILINE))
        code = "".join(each.code for each in blocks_of("", text) if each.language == "python")
        modules = set(re.findall(r"^ *(?:from|import) (\w+)", code, re.MULTILINE))
        for module in modules - own - sys.stdlib_module_names - {"clustrio"}:
            if not requirement_names(owners.get(module, [module])) & (installed | added):
                missing.append(f"{page.relative_to(ROOT)}: {module}")
    assert missing == []


def test_quick_tests_import_only_packages_that_make_test_installs() -> None:
    """CI has all development packages, so running the quick tests there wouldn't reveal this."""
    locks = [ROOT / f"tools/dev/locks/{name}.txt" for name in ("build", "base", "quick")]
    installed = requirement_names(line for lock in locks for line in lock.read_text().splitlines())
    owners = packages_distributions()
    missing = [
        f"{path.relative_to(ROOT)}: {module}"
        for pattern in ("**/test_*.py", "**/conftest.py", "support/**/*.py")
        for path in (ROOT / "tests").glob(pattern)
        if not SLOW_MODULE_PATTERN.search(path.read_bytes())
        for module in re.findall(r"^(?:from|import) (\w+)", path.read_text(), re.MULTILINE)
        if module in owners and not requirement_names(owners[module]) & {"clustrio", *installed}
    ]
    assert missing == [], "mark these modules as slow"


def test_architecture_page_describes_every_dependency() -> None:
    table = (ROOT / "docs/pages/how/overview.md").read_text().partition("## Dependencies")[2]
    first_column = " ".join(re.findall(r"^\|(.*?)\|", table, re.MULTILINE))
    assert declared_dependencies() <= set(re.findall(r"[\w-]+", first_column))
