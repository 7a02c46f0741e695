"""Reads the repository's source files for the checks."""

import ast
import os
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Final

from attrs import frozen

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
    """A Python file, whose `path` is relative to the root."""

    path: str
    text: str
    tree: ast.Module


@cache
def walk(tree: ast.Module) -> Sequence[ast.AST]:
    return [*ast.walk(tree)]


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
    """Return all Python files of the repository."""
    sources = []
    for path in project_files(root):
        if path.suffix != ".py":
            continue
        relative = path.relative_to(root)
        text = path.read_text(encoding="utf-8")
        tree = ast.parse(text, relative.as_posix())
        sources.append(SourceFile(relative.as_posix(), text, tree))
    return sources
