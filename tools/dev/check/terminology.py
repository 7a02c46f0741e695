"""Rejects phrases for which the project uses a standard technical term instead.

    python -m clustrio.tools.dev.check.terminology [PATH ...]

It checks documentation, messages, comments and docstrings, but not names in backticks.
"""

import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from .. import REPOSITORY_ROOT
from .sources import Violation, project_files

#: Regular expressions for phrases that are never right here, with what to write instead.
_REPLACEMENTS: Final[Mapping[str, str]] = {
    r"anew": "again",
    r"as a rule": "usually",
    r"(?:is|are) to be": "should be, or will be",
    r"a person": "an operator, or a user",
    r"blank nodes?": "unconfigured node",
    r"bystanders?": "other clients",
    r"(?:sub)?folders?": "directory",
    r"for good": "permanently",
    r"(?:full|whole) cop(?:y|ies)": "full sync, or in-sync replica",
    r"heirs?": "successor",
    r"(?<=[ ])lifetimes?(?=[ .,;])": "TTL, or expiration time",
    r"mend(?:s|ed|ing)?": "repair, or fix",
    r"plain cores?": "pure-Python core",
    r"plain nodes?": "non-durable node",
    r"(?:takes?|took|taking) the lead": "is promoted",
}
_BANNED_PHRASE_PATTERNS: Final = [
    (re.compile(rf"\b{pattern}\b", re.IGNORECASE), advice)
    for pattern, advice in _REPLACEMENTS.items()
]
_ANY_BANNED_PHRASE_PATTERN: Final = re.compile(
    "|".join(each.pattern for each, _ in _BANNED_PHRASE_PATTERNS), re.IGNORECASE
)
_CHECKED_SUFFIXES: Final = (
    ".md",
    ".py",
    ".pxi",
    ".pyx",
    ".lua",
    ".js",
    ".html",
    ".yaml",
    ".toml",
    ".txt",
)
_CHECKED_FILE_NAMES: Final = ("Makefile", "cluster.conf.example")
#: These files quote the phrases in order to detect them.
_EXEMPT_PATHS: Final = (
    "tools/dev/check/terminology.py",
    "tools/dev/check/words.py",
    "tests/test_tidy.py",
)
_INLINE_CODE_PATTERN: Final = re.compile(r"`[^`]*`")


def violations_in(path: str, text: str) -> Iterator[Violation]:
    """Yield the discouraged phrases in one file."""
    for number, line in enumerate(text.splitlines(), 1):
        if not _ANY_BANNED_PHRASE_PATTERN.search(line):
            continue
        for phrase, advice in _BANNED_PHRASE_PATTERNS:
            if found := phrase.search(_INLINE_CODE_PATTERN.sub("", line)):
                yield Violation(path, number, f"instead of {found[0]!r}, write: {advice}")


def violations(root: Path, prefixes: Sequence[str] = ("",)) -> Iterator[Violation]:
    """Yield the discouraged phrases in the files whose paths start with one of the prefixes."""
    for path in project_files(root):
        name = path.relative_to(root).as_posix()
        is_prose = path.suffix in _CHECKED_SUFFIXES or path.name in _CHECKED_FILE_NAMES
        if is_prose and name not in _EXEMPT_PATHS and name.startswith((*prefixes,)):
            yield from violations_in(name, path.read_text(encoding="utf-8"))


def main() -> int:
    """Print the violations, and return 1 if there are any."""
    found = list(violations(REPOSITORY_ROOT, sys.argv[1:] or [""]))
    print(*found, f"terminology: {len(found)} violations", sep="\n")
    return int(bool(found))


if __name__ == "__main__":
    sys.exit(main())
