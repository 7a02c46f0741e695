"""Checks that the functions and classes in the tour of the code exist."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from .sources import Violation

TOUR_PATH: Final = "docs/pages/how/tour.md"
#: Matches a link from a name, such as `Routing.check_can_serve`, to a Python file.
_NAME_LINK_PATTERN: Final = re.compile(r"\[`([\w.]+)`\]\(([\w./]+\.py)\)")


def check_tour(root: Path) -> Iterator[Violation]:
    """Report names that aren't defined in the file to which they link."""
    page = root / TOUR_PATH
    for number, line in enumerate(page.read_text(encoding="utf-8").splitlines(), 1):
        for name, link in _NAME_LINK_PATTERN.findall(line):
            path = page.parent / link
            if not (path.exists() and name in _qualified_names(ast.parse(path.read_bytes()))):
                yield Violation(TOUR_PATH, number, f"{link} doesn't define {name}: update the tour")


def _qualified_names(scope: ast.AST) -> Iterator[str]:
    for node in ast.iter_child_nodes(scope):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield node.name
            yield from (f"{node.name}.{member}" for member in _qualified_names(node))
