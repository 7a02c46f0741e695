"""Checks the repository's rules that ruff and mypy don't cover.

    python -m clustrio.tools.dev.check.tidy

Each rule is a function that takes a source file and yields violations, which suggest a fix. Rules
that span files take all sources. Cython and Lua files are checked as plain text.
"""

import ast
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path, PurePosixPath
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
    imports_of,
    is_module_or_submodule,
)
from .platform_rules import check_platform_dependencies, check_system_calls
from .sources import SourceFile, Violation, read_sources, walk
from .tour import check_tour
from .words import BANNED_WORDS, THIRD_PARTY_NAMES

COLUMNS_MAX: Final = 100
FUNCTION_LINES_MAX: Final = 70
#: Directive names are those of Redis.
_NAME_CHECK_EXEMPT_PATH_PREFIX: Final = "node/config/declarations"
_UNFINISHED_WORK_MARKER: Final = re.compile(r"\b(TODO|FIXME)\b")
_MACHINE_SPECIFIC_PATH_PATTERN: Final = re.compile(r"(?<![\w.:/])/(?:work|home|root|Users)/\w")
#: The functions with which tests wait for other processes.
_TEST_WAITING_MODULE_PATH: Final = "tests/support/waiting.py"
_UNSHIPPED_DIRECTORIES: Final = ("docs/", "tests/", "tools/dev/")
_SUBPROCESS_TEXT_KEYWORDS: Final = ("text", "universal_newlines")
_FILE_OPEN_FUNCTIONS: Final = ("open", "fdopen", "TemporaryFile", "NamedTemporaryFile")
_TEXT_OPEN_MODE_PATTERN: Final = re.compile(r"'[rwax][t+]*'")
_GOSSIP_STATE_PATTERN: Final = re.compile(r"\b(ClusterState|(cluster\.|gossip_)core\.state)\b")
_IDENTIFIER_PATTERN: Final = re.compile(r"[^\W\d]\w*")
#: Cython's syntax for the C name of a struct member.
_CYTHON_C_NAME_PATTERN: Final = re.compile(r'(?<=\w) "\w+"$')
#: These patterns capture the indentation and name of a function, class, struct or constant.
_FUNCTION_PATTERN: Final = re.compile(
    r"( *)(?:(?:async )?def|cdef(?! class)|(?:local )?function)\b[^=(]*?(\w+)\("
)
_TYPE_OR_CONSTANT_PATTERN: Final = re.compile(
    r"()(?:cdef )?(?:class|struct) (\w+)|()(?:cdef [^=]*?)?(_?[A-Z]\w*)(?:: [^=]*)? = "
    r"|( {4})([A-Z][A-Z_0-9]+) = [-0-9]"
)


# --- names ---------------------------------------------------------------------------------------


def _defined_names(tree: ast.Module) -> Iterator[tuple[int, str]]:
    for node in walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield node.lineno, node.name
        elif isinstance(node, ast.arg):
            yield node.lineno, node.arg
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.lineno, node.id


def _split_identifier(name: str) -> list[str]:
    return re.sub(r"(?<=[a-z0-9])(?=[A-Z])", "_", name).lower().split("_")


def check_banned_names(source: SourceFile) -> Iterator[Violation]:
    """Report abbreviations and vague words in names."""
    if source.path.startswith(_NAME_CHECK_EXEMPT_PATH_PREFIX):
        return
    names = [(1, PurePosixPath(source.path).stem), *_defined_names(source.tree)]
    if not source.is_python:
        names += [
            (number, name)
            for number, line in enumerate(source.text.splitlines(), 1)
            for name in _IDENTIFIER_PATTERN.findall(_CYTHON_C_NAME_PATTERN.sub("", line))
        ]
    for line, name in names:
        for word in _split_identifier(name):
            if word in BANNED_WORDS and name not in THIRD_PARTY_NAMES:
                yield Violation(
                    source.path, line, f"the name {name!r} holds {word!r}: {BANNED_WORDS[word]}"
                )


# --- text ----------------------------------------------------------------------------------------


def check_cython_and_lua_lines(source: SourceFile) -> Iterator[Violation]:
    """Report long lines and markers of unfinished work in the files that ruff can't read."""
    if source.is_python:
        return
    for number, line in enumerate(source.text.splitlines(), 1):
        if len(line) > COLUMNS_MAX:
            yield Violation(source.path, number, f"{len(line)} columns, {COLUMNS_MAX} at most")
        if found := _UNFINISHED_WORK_MARKER.search(line):
            yield Violation(source.path, number, f"{found[0]} left: do it, or open an issue")


def check_function_length(source: SourceFile) -> Iterator[Violation]:
    """Report long functions. Comments and docstrings don't count."""
    prose = source.comment_and_docstring_lines()
    for line, name, text in source.definitions(_FUNCTION_PATTERN):
        count = sum(number not in prose for number in range(line, line + text.count("\n") + 1))
        # Lua has no classes, so a function with nested functions is treated as one.
        is_class = source.path.endswith(".lua") and "\n    local function " in text
        if count > FUNCTION_LINES_MAX and not is_class:
            excess = f"{name} has {count} lines, {FUNCTION_LINES_MAX} at most: split it"
            yield Violation(source.path, line, excess)


def check_unpacked_literals(source: SourceFile) -> Iterator[Violation]:
    """Report literals that are unpacked where they are written, which only hides lines."""
    for node in walk(source.tree):
        if isinstance(node, ast.Starred) and isinstance(node.value, ast.Tuple | ast.List | ast.Set):
            yield Violation(source.path, node.lineno, "an unpacked literal: list its items instead")


def check_machine_specific_paths(source: SourceFile) -> Iterator[Violation]:
    """Report machine-specific paths."""
    for number, line in enumerate(source.text.splitlines(), 1):
        if found := _MACHINE_SPECIFIC_PATH_PATTERN.search(line):
            yield Violation(source.path, number, f"{found[0]}... is a path of one machine only")


def check_attribute_docstrings(source: SourceFile) -> Iterator[Violation]:
    """Report attribute docstrings, which should be `#:` comments above the attribute."""
    for node in ast.walk(source.tree):
        body = getattr(node, "body", None)
        for before, after in pairwise(body if isinstance(body, list) else []):
            is_docstring = isinstance(after, ast.Expr) and isinstance(after.value, ast.Constant)
            if is_docstring and isinstance(before, ast.Assign | ast.AnnAssign):
                yield Violation(source.path, after.lineno, "a note below: write `#: ...` above")


# --- behavior -------------------------------------------------------------------------------------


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


def check_nested_attribute_assignments(source: SourceFile) -> Iterator[Violation]:
    """Report assignments to another object's nested attributes. Increments are allowed."""
    if not source.path.startswith("node/"):
        return
    for node in walk(source.tree):
        if not isinstance(node, ast.Assign):
            continue
        for target in node.targets:
            for each in target.elts if isinstance(target, ast.Tuple) else [target]:
                text = ast.unparse(each).removeprefix("self.")
                if isinstance(each, ast.Attribute) and text.count(".") > 1:
                    yield Violation(source.path, node.lineno, f"sets {text}: call a method instead")


def check_gossip_state_access(source: SourceFile) -> Iterator[Violation]:
    """Report server code that bypasses the gossip core's `ClusterView`."""
    if not source.path.startswith("node/"):
        return
    for number, line in enumerate(source.text.splitlines(), 1):
        if found := _GOSSIP_STATE_PATTERN.search(line):
            yield Violation(source.path, number, f"uses {found[0]}: use the gossip core's `view`")


def check_sleeps_in_tests(source: SourceFile) -> Iterator[Violation]:
    """Report sleeps in tests that don't use real processes or sockets."""
    if not source.path.startswith("tests/") or source.path == _TEST_WAITING_MODULE_PATH:
        return
    if any(
        is_module_or_submodule(name, "subprocess") or is_module_or_submodule(name, "socket")
        for _, name in imports_of(source)
    ):
        return
    for node in walk(source.tree):
        if isinstance(node, ast.Call) and ast.unparse(node.func) in ("time.sleep", "trio.sleep"):
            yield Violation(source.path, node.lineno, "sleeps: hand in a later `now` instead")


LintRule = Callable[[SourceFile], Iterator[Violation]]
LINT_RULES: Final[Sequence[LintRule]] = (
    check_layers,
    check_purity,
    check_platform_dependencies,
    check_system_calls,
    check_built_in_extension_imports,
    check_imports_between_tests,
    check_relative_imports,
    check_root_modules,
    check_banned_names,
    check_cython_and_lua_lines,
    check_function_length,
    check_unpacked_literals,
    check_machine_specific_paths,
    check_attribute_docstrings,
    check_default_encodings,
    check_nested_attribute_assignments,
    check_gossip_state_access,
    check_sleeps_in_tests,
)


# --- the whole tree ------------------------------------------------------------------------------


def check_unused_names(sources: Sequence[SourceFile]) -> Iterator[Violation]:
    """Report names that are never used. Decorated functions and tests count as used."""
    uses = Counter(word for source in sources for word in _IDENTIFIER_PATTERN.findall(source.text))
    for source in sources:
        before = ["", *source.text.splitlines()]
        for line, name, text in source.definitions(_FUNCTION_PATTERN):
            # Skip methods, which frameworks may call.
            if not (source.is_python and (text.startswith(" ") or before[line - 1])):
                yield from _report_if_unused(source, line, name, text, uses)
        for line, name, text in source.definitions(_TYPE_OR_CONSTANT_PATTERN):
            yield from _report_if_unused(source, line, name, text, uses)


def _report_if_unused(
    source: SourceFile, line: int, name: str, text: str, uses: Mapping[str, int]
) -> Iterator[Violation]:
    is_foreign = name.startswith(("test_", "Test", "pytest_", "__"))
    if uses[name] == _IDENTIFIER_PATTERN.findall(text).count(name) and not is_foreign:
        yield Violation(source.path, line, f"nothing uses {name}: remove it")


def violations(root: Path) -> list[Violation]:
    """Return all violations in a directory tree."""
    sources = read_sources(root)
    found = [each for source in sources for rule in LINT_RULES for each in rule(source)]
    return [*found, *check_import_cycles(sources), *check_unused_names(sources)]


def main() -> int:
    """Print the violations, and return 1 if there are any."""
    found = [*violations(REPOSITORY_ROOT), *check_tour(REPOSITORY_ROOT)]
    for violation in found:
        print(violation)
    print(f"tidy: {len(found)} violations" if found else "tidy: no violations")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
