"""Reads the repository's source files for the checks."""

import ast
import os
import re
from collections.abc import Iterator, Sequence
from functools import cache
from itertools import takewhile
from pathlib import Path
from typing import Final

from attrs import frozen

_SOURCE_SUFFIXES: Final = frozenset({".py", ".pyx", ".pxi", ".lua"})
_CYTHON_DOCSTRING_PATTERN: Final = re.compile(r'^ *""".*?"""', re.MULTILINE | re.DOTALL)
_SKIPPED_FILE_NAMES: Final = frozenset(
    {"commands.pxi", "build", "dist", "__pycache__", "node_modules"}
)


@frozen
class Violation:
    """A broken rule, and what to do instead."""

    path: str
    line: int
    text: str

    def __str__(self) -> str:
        return f"{self.path}:{self.line}: {self.text}"


@frozen
class SourceFile:
    """A file; `path` is relative to the root. `tree` is empty if it isn't Python."""

    path: str
    text: str
    tree: ast.Module

    @property
    def is_python(self) -> bool:
        return self.path.endswith(".py")

    def comment_and_docstring_lines(self) -> set[int]:
        """Return the numbers of the lines that hold only a comment or a part of a docstring."""
        lines = self.text.splitlines()
        mark = "--" if self.path.endswith(".lua") else "#"
        found = {number for number, line in enumerate(lines, 1) if line.lstrip().startswith(mark)}
        for docstring in filter(None, map(docstring_of, walk(self.tree))):
            found.update(range(docstring.lineno, (docstring.end_lineno or 0) + 1))
        for match in () if self.is_python else _CYTHON_DOCSTRING_PATTERN.finditer(self.text):
            first = self.text.count("\n", 0, match.start()) + 1
            found.update(range(first, first + match[0].count("\n") + 1))
        return found

    def definitions(self, pattern: re.Pattern[str]) -> Iterator[tuple[int, str, str]]:
        """Yield the line, name and text of each block whose first line matches the pattern."""
        lines = self.text.splitlines()
        for number, line in enumerate(lines):
            if found := pattern.match(line):
                indent, name = (text for text in found.groups() if text is not None)
                inside = re.compile(rf"{indent}[ )\]]|$")
                rest = takewhile(inside.match, lines[number + 1 :])
                yield number + 1, name, "\n".join([line, *rest]).rstrip()


@cache
def walk(tree: ast.Module) -> Sequence[ast.AST]:
    return [*ast.walk(tree)]


def docstring_of(node: ast.AST) -> ast.stmt | None:
    """Return the statement that is the docstring of a module, class or function."""
    if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
        return None if ast.get_docstring(node, clean=False) is None else node.body[0]
    return None


def project_files(root: Path) -> list[Path]:
    """Return all files of the repository, except hidden, built and installed ones."""
    found = []
    for parent, directories, files in os.walk(root):
        directories[:] = filter(_is_project_entry, directories)
        found += [Path(parent, name) for name in files if _is_project_entry(name)]
    return sorted(found)


def _is_project_entry(name: str) -> bool:
    return not (name.startswith(".") or name in _SKIPPED_FILE_NAMES or name.endswith(".egg-info"))


def read_sources(root: Path) -> list[SourceFile]:
    """Return all source files of the repository."""
    sources = []
    for path in project_files(root):
        if path.suffix not in _SOURCE_SUFFIXES:
            continue
        relative = path.relative_to(root)
        text = path.read_text(encoding="utf-8")
        tree = ast.parse(text if path.suffix == ".py" else "", relative.as_posix())
        sources.append(SourceFile(relative.as_posix(), text, tree))
    return sources
