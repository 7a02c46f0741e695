"""Checks the rules on imports, platforms and encodings that ruff and mypy don't cover.

    python -m clustrio.tools.dev.check.tidy

Each rule is a function that takes a source file and yields violations, which suggest a fix. The
rule on import cycles takes all sources.
"""

import ast
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Final

from .. import REPOSITORY_ROOT
from .imports import (
    check_built_in_extension_imports,
    check_import_cycles,
    check_imports_between_tests,
    check_layers,
    check_purity,
    check_relative_imports,
    check_root_modules,
)
from .platform_rules import (
    check_platform_dependencies,
    check_python_starts,
    check_system_calls,
    check_thread_starts,
)
from .sources import SourceFile, Violation, read_sources, walk

_UNSHIPPED_DIRECTORIES: Final = ("docs/", "tests/", "tools/dev/")
_SUBPROCESS_TEXT_KEYWORDS: Final = ("text", "universal_newlines")
_FILE_OPEN_FUNCTIONS: Final = ("open", "fdopen", "TemporaryFile", "NamedTemporaryFile")
_TEXT_OPEN_MODE_PATTERN: Final = re.compile(r"'[rwax][t+]*'")


def check_default_encodings(source: SourceFile) -> Iterator[Violation]:
    """Report text I/O in shipped code that uses the default encoding, a legacy one on Windows.

    ruff's PLW1514 misses `(directory / name).read_text()`, `os.fdopen` and `text=True`.
    """
    if source.path.startswith(_UNSHIPPED_DIRECTORIES):
        return
    for node in walk(source.tree):
        if isinstance(node, ast.Call) and _uses_default_encoding(node):
            yield Violation(source.path, node.lineno, 'default encoding: pass encoding="utf-8"')


def _uses_default_encoding(call: ast.Call) -> bool:
    keywords = {each.arg: each.value for each in call.keywords}
    if "encoding" in keywords:
        return False
    if any(
        ast.unparse(keywords.get(name, ast.Constant(0))) == "True"
        for name in _SUBPROCESS_TEXT_KEYWORDS
    ):
        return True
    function = ast.unparse(call.func)
    name = function.rpartition(".")[2]
    if name in ("read_text", "write_text"):
        return function != name and len(call.args) == (name == "write_text")
    if name not in _FILE_OPEN_FUNCTIONS:
        return False
    mode_index = 1 if function in ("open", "os.fdopen") else 0
    mode = keywords.get("mode") or next(iter(call.args[mode_index:]), None)
    if mode is None:
        return mode_index == 1
    return _TEXT_OPEN_MODE_PATTERN.fullmatch(ast.unparse(mode)) is not None


LintRule = Callable[[SourceFile], Iterator[Violation]]
LINT_RULES: Final[Sequence[LintRule]] = (
    check_layers,
    check_purity,
    check_platform_dependencies,
    check_system_calls,
    check_thread_starts,
    check_python_starts,
    check_built_in_extension_imports,
    check_imports_between_tests,
    check_relative_imports,
    check_root_modules,
    check_default_encodings,
)


def violations(root: Path) -> list[Violation]:
    """Return all violations in a directory tree."""
    sources = read_sources(root)
    found = [each for source in sources for rule in LINT_RULES for each in rule(source)]
    return [*found, *check_import_cycles(sources)]


def main() -> int:
    """Print the violations, and return 1 if there are any."""
    found = violations(REPOSITORY_ROOT)
    for violation in found:
        print(violation)
    print(f"tidy: {len(found)} violations" if found else "tidy: no violations")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
