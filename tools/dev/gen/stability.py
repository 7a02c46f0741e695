"""Generates the snapshot of the stable interface, and the lists on its reference page.

`python -m clustrio.tools.dev.gen.stability` updates both files. With `--check`, it writes nothing,
and exits with 1 if either of them is outdated.
"""

import sys
import textwrap
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final

from .. import REPOSITORY_ROOT
from ..interface import Entry, Status, chart, python, server, shell
from . import replace_between_markers, write_or_check

SNAPSHOT_PATH: Final = REPOSITORY_ROOT / "tests" / "data" / "stable-interface.txt"
PAGE_PATH: Final = REPOSITORY_ROOT / "docs" / "pages" / "reference" / "stability.md"
_EXPERIMENTAL_TITLE_BY_KIND: Final = {
    "python": "Python",
    "object": "Returned objects",
    "pytest-option": "pytest options",
    "shell": "Shell commands",
    "directive": "Directives",
    "command": "Server commands",
    "metric": "Metrics",
}


def collect_entries() -> list[Entry]:
    """Return the stable, experimental and private entries, sorted by name."""
    entries = {
        *python.python_entries(),
        *python.pytest_entries(),
        *shell.shell_entries(),
        *server.directive_entries(),
        *server.command_entries(),
        *server.metric_entries(),
        *server.format_entries(),
        *chart.chart_entries(),
    }
    return sorted(entries, key=lambda entry: (entry.kind, entry.name, entry.member, entry.detail))


def snapshot_text(entries: Sequence[Entry]) -> str:
    """Return one line for each stable entry."""
    lines = (
        " ".join(filter(None, (entry.kind, _full_name(entry), entry.detail))) + "\n"
        for entry in entries
        if entry.status is Status.STABLE
    )
    return "".join(sorted(lines))


def _full_name(entry: Entry) -> str:
    separator = "." if entry.kind in ("python", "object") else " "
    return f"{entry.name}{separator}{entry.member}" if entry.member else entry.name


def updated_page(entries: Sequence[Entry]) -> str:
    """Return the page with updated lists."""
    stable = defaultdict[str, dict[str, list[str]]](dict)
    experimental = defaultdict[str, list[str]](list)
    for entry in entries:
        if entry.status is Status.EXPERIMENTAL:
            experimental[entry.kind].append(_full_name(entry))
        elif entry.status is Status.STABLE:
            members = stable[entry.kind].setdefault(entry.name, [])
            if entry.member and not entry.member.startswith("__"):
                members.append(entry.member)
    names_by_module = defaultdict[str, list[str]](list)
    for module, _, name in (name.rpartition(".") for name in stable["python"]):
        names_by_module[module].append(name)
    members_by_class = {name.rpartition(".")[2]: each for name, each in stable["python"].items()}
    lists = {
        "modules": _bullets((f"`{module}`", each) for module, each in names_by_module.items()),
        "classes": _bullets((f"`{name}`", each) for name, each in members_by_class.items()),
        "objects": _bullets((f"`{name}`", each) for name, each in stable["object"].items()),
        "pytest": _bullets(
            [("Fixtures", stable["pytest-fixture"]), ("Options", stable["pytest-option"])]
        ),
        "shell": _bullets(
            [
                ("`clustrio`", [name for name in stable["shell"] if " " not in name]),
                *_grouped_by_first_word(stable["shell"]),
            ]
        ),
        "json": _bullets(
            (f"`clustrio {name}`", fields)
            for name, fields in stable["json"].items()
            if not name.startswith("cluster")
        ),
        "server": _bullets([("Directives", stable["directive"]), ("Commands", stable["command"])]),
        "chart": _bullets([("Values", stable["chart"])]),
        "metrics": _bullets(
            (
                f"`{prefix}`",
                [n.removeprefix(prefix) for n in stable["metric"] if n.startswith(prefix)],
            )
            for prefix in ("redis_", "clustrio_cache_")
        ),
        "formats": _bullets(
            (name[0].upper() + name[1:], markers)
            for name, markers in stable["format"].items()
            if not name.startswith("chaos")
        ),
        "experimental": _bullets(
            (title, experimental[kind]) for kind, title in _EXPERIMENTAL_TITLE_BY_KIND.items()
        ),
    }
    page = PAGE_PATH.read_text(encoding="utf-8")
    for name, text in lists.items():
        begin = f"<!-- {name}: computed by tools/dev/gen/stability.py -->"
        page = replace_between_markers(page, begin, f"<!-- end of {name} -->", text)
    return page


def _grouped_by_first_word(names: Iterable[str]) -> Iterable[tuple[str, list[str]]]:
    groups = defaultdict[str, list[str]](list)
    for parent, _, name in (name.partition(" ") for name in names if " " in name):
        groups[f"`clustrio {parent}`"].append(name)
    return groups.items()


def _bullets(rows: Iterable[tuple[str, Iterable[str]]]) -> str:
    """Format a list item for each title that has names. Lines never break within a name."""
    items = (
        f"* **{title}:** {listed}"
        for title, names in rows
        if (listed := ", ".join(f"`{name}`".replace(" ", "\xa0") for name in names))
    )
    wrapper = textwrap.TextWrapper(100, subsequent_indent="  ", break_on_hyphens=False)
    return "\n".join(map(wrapper.fill, items)).replace("\xa0", " ")


if __name__ == "__main__":
    found = collect_entries()
    texts = {SNAPSHOT_PATH: snapshot_text(found), PAGE_PATH: updated_page(found)}
    sys.exit(max(write_or_check(*each, sys.argv[1:], __spec__.name) for each in texts.items()))
