"""Checks that the code and the documentation stay within their size budgets.

    python -m clustrio.tools.dev.check.size

It counts the words of all Markdown files, and every line of the source files that aren't generated.
See "Keeping it small" in CONTRIBUTING.md before you raise a limit.
"""

import sys
from collections import Counter
from pathlib import Path
from typing import Final

from .. import REPOSITORY_ROOT
from .sources import project_files

LINE_LIMITS: Final = {
    "server": 149_200,
    "shipped tools": 61_500,
    "tools/dev": 37_200,
    "tests": 133_900,
}
MARKDOWN_WORD_LIMIT: Final = 121_600
#: The first prefix that matches a path determines its part.
_PARTS_BY_PREFIX: Final = {
    **dict.fromkeys(("slots/", "gossip/", "node/"), "server"),
    "tools/dev/": "tools/dev",
    "tools/": "shipped tools",
    "tests/": "tests",
}
_CODE_SUFFIXES: Final = (".py", ".pyx", ".pxi", ".h", ".c", ".lua", ".js", ".css", ".html")
_GENERATED_PATHS: Final = ("node/core/compiled.c", "node/core/store/crc_tables.pxi")


def count_lines(root: Path) -> Counter[str]:
    """Return the number of handwritten lines in each part of a repository."""
    counts: Counter[str] = Counter()
    for path in project_files(root):
        name = path.relative_to(root).as_posix()
        part = next((part for at, part in _PARTS_BY_PREFIX.items() if name.startswith(at)), None)
        if part is not None and path.suffix in _CODE_SUFFIXES and name not in _GENERATED_PATHS:
            counts[part] += path.read_bytes().count(b"\n")
    return counts


def main(root: Path = REPOSITORY_ROOT) -> int:
    """Print the size of each part, and return 1 if any exceeds its limit."""
    sizes = [(part, count, LINE_LIMITS[part], "lines") for part, count in count_lines(root).items()]
    pages = [path.read_bytes() for path in project_files(root) if path.suffix == ".md"]
    sizes.append(("Markdown", sum(len(p.split()) for p in pages), MARKDOWN_WORD_LIMIT, "words"))
    for part, count, limit, unit in sizes:
        print(f"size: {part:<13} {count:>7,} of {limit:>7,} {unit}")
    exceeded = [part for part, count, limit, _ in sizes if count > limit]
    if exceeded:
        print(f'Over budget: {", ".join(exceeded)}. See "Keeping it small" in CONTRIBUTING.md.')
    return 1 if exceeded else 0


if __name__ == "__main__":
    sys.exit(main())
