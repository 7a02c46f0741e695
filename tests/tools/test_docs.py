"""The sources of the documentation site; `make docs` builds it."""

import inspect
import re
import tomllib
from collections import defaultdict
from pathlib import Path
from pkgutil import resolve_name

import attrs
import pytest

import clustrio
from clustrio.tools.chaos import plan
from clustrio.tools.cli.command_syntax import full_command_name
from clustrio.tools.dev import REPOSITORY_ROOT
from clustrio.tools.dev.docs import classes, commands
from clustrio.tools.dev.docs.__main__ import write_pages
from clustrio.tools.dev.docs.collect import (
    convert_to_page,
    copy_documented_modules,
    format_parameters_as_list,
)
from clustrio.tools.dev.docs.examples import read_examples, record_transcript
from clustrio.tools.dev.docs.status import Navigation, page_statuses
from clustrio.tools.dev.gen import differences
from clustrio.tools.discovery.node_names import TARGET_KINDS

from ..support.servers import start_clustrio


@pytest.mark.slow
def test_docs_navigation_and_pages_match(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Links between pages are also checked, because `write_pages` exits on a broken link."""
    # A source archive has no Git repository.
    monkeypatch.setenv("GIT_DIR", str(tmp_path / "missing"))
    write_pages(tmp_path, defaultdict(str))
    text = (REPOSITORY_ROOT / "docs" / "zensical.toml").read_text(encoding="utf-8")
    tomllib.loads(text)
    pages = re.findall(r"""= "([^"]+\.md)\"""", text)
    assert len(pages) > 60
    assert [page for page in pages if not (tmp_path / "docs" / page).exists()] == []
    assert "**Experimental.**" in (tmp_path / "docs/operate/durable.md").read_text("utf-8")
    written = (
        path.relative_to(REPOSITORY_ROOT / "docs/pages")
        for path in REPOSITORY_ROOT.glob("docs/pages/**/*.md")
    )
    assert {path.as_posix() for path in written} - set(pages) == set()


def test_tour_shows_the_paths_of_its_source_links() -> None:
    path = REPOSITORY_ROOT / "docs/pages/how/tour.md"
    assert "slots/router.py" in convert_to_page(path.read_text("utf-8"), path)


def test_docs_page_inherits_section_status_unless_it_has_its_own() -> None:
    navigation: Navigation = [
        {"Core": "a.md"},
        {"Extras (beta)": [{"One": "b.md"}, {"Two (experimental)": "c.md"}]},
    ]
    assert dict(page_statuses(navigation)) == {"b.md": "beta", "c.md": "experimental"}


def test_docs_list_of_differences_from_redis_is_up_to_date() -> None:
    assert differences.updated_page() == differences.PAGE_PATH.read_text(encoding="utf-8")


def test_docs_list_conformance_exclusions_as_differences_unless_internal() -> None:
    exclusions = """left_out = [
        {topic = "Scripts", why = "known gap: there is no debugger"},
        {topic = "internal", why = "this inspects a hash table"},
        {why = "`PING` differs"},
    ]"""
    assert differences.format_topic_sections(exclusions) == (
        "### Other\n\n* `PING` differs.\n\n### Scripts\n\n* There is no debugger."
    )


def test_chaos_reference_mentions_every_setting_of_a_plan() -> None:
    text = (REPOSITORY_ROOT / "docs/pages/reference/chaos.md").read_text(encoding="utf-8")
    tables = (plan.Plan, plan.WorkloadPlan, plan.FaultPlan, plan.RandomFaultPlan, plan.Guarantees)
    names = {field.name for table in tables for field in attrs.fields(table)}
    # In a file, these are `[[workload]]`, `[[fault]]` and the settings of each kind of fault.
    names -= {"workloads", "faults", "settings"}
    names |= {name for settings in plan.FAULT_DEFAULTS.values() for name in settings}
    names |= {
        *plan.FAULT_DEFAULTS,
        *plan.WORKLOAD_DESCRIPTIONS,
        *plan.GROUP_TARGETS,
        *TARGET_KINDS,
    }
    assert not [name for name in names if not re.search(rf"`\[?{name}(:[A-Z]+|\])?`", text)]


def test_command_reference_shows_syntax_summary_and_example() -> None:
    text = dict(commands.pages(defaultdict(str, GET="(its example)")))["string"]
    assert "## GETEX\n\n`GETEX key [" in text
    assert "\n\nReturns the string value of a key.\n\n(its example)\n" in text


def test_each_command_has_exactly_one_documented_example() -> None:
    """A new command needs a line in tools/dev/docs/examples.txt."""
    titles = [
        full_command_name(spec) for specs in commands.commands_by_group().values() for spec in specs
    ]
    assert sorted(example.name for example in read_examples()) == sorted(titles)


@pytest.mark.slow
def test_docs_transcript_shows_real_replies_and_rejects_unexpected_ones() -> None:
    with start_clustrio() as server:
        variables = {"$port1": str(server.port)}
        steps = ["RPUSH jobs a", "LRANGE jobs 0 0", "@other ECHO $reply.1", "! INCR jobs"]
        assert record_transcript(steps, variables).splitlines()[1:-2] == [
            "> RPUSH jobs a",
            "(integer) 1",
            "> LRANGE jobs 0 0",
            '1) "a"',
            "another client> ECHO a",
            '"a"',
            "> INCR jobs",
        ]
        for wrong in ("GET", "! GET jobs"):
            with pytest.raises(SystemExit, match="unexpected reply"):
                record_transcript([wrong], variables)


def test_error_reference_lists_only_errors_that_exist() -> None:
    text = (REPOSITORY_ROOT / "docs/pages/reference/errors.md").read_text(encoding="utf-8")
    names = {
        error_name
        for line in re.findall("^### (.*)", text, re.M)
        for error_name in line.split(", ")
    }
    exceptions = {name for name in names if name.endswith("Error")}
    assert exceptions - set(dir(clustrio)) == set()
    source = "".join(path.read_text("utf-8") for path in (REPOSITORY_ROOT / "node").rglob("*.py"))
    assert [name for name in names - exceptions if name not in source] == []


@pytest.mark.slow
def test_classes_in_api_reference_have_no_internal_methods() -> None:
    names = re.findall(r"::: (\S+)", "\n".join(dict(classes.pages()).values()))
    assert "clustrio.extension.Key" in names
    internal = [
        f"{name}.{attribute}"
        for name in names
        for attribute, member in inspect.getmembers_static(resolve_name(name))
        if not attribute.startswith("_") and "Internal to" in (member.__doc__ or "")
    ]
    assert internal == []


@pytest.mark.slow
def test_api_reference_has_the_source_of_every_documented_class(tmp_path: Path) -> None:
    copy_documented_modules(tmp_path)
    names = re.findall(r"::: (\S+)", "\n".join(dict(classes.pages()).values()))
    modules = {each.__module__ for each in map(resolve_name, names) if isinstance(each, type)}
    # Exceptions report their public package instead of the module that defines them.
    modules -= {"clustrio", "clustrio.extension"}
    modules |= {module for module in clustrio._EXPORTS_BY_MODULE if module.endswith(".errors")}
    assert modules
    assert [m for m in modules if not (tmp_path / f"{m.replace('.', '/')}.py").exists()] == []


def test_project_description_is_identical_in_readme_package_and_docs() -> None:
    project = tomllib.loads((REPOSITORY_ROOT / "pyproject.toml").read_text(encoding="utf-8"))[
        "project"
    ]
    for name in ("README.md", "__init__.py", "docs/zensical.toml", "docs/overrides/home.html"):
        assert project["description"] in (REPOSITORY_ROOT / name).read_text(encoding="utf-8"), name


def test_docstring_parameters_are_rendered_as_markdown_list() -> None:
    docstring = """Stores a value.

        key, value: what to store
        ttl: how long; the server
            deletes it then
        """
    assert format_parameters_as_list(docstring).count("\n        * ") == 2
