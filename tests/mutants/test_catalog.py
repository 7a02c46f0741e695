"""The planted bugs still apply to the code, and the record of their catches is complete."""

from collections import Counter

import pytest

from .catalog import (
    ROOT,
    InvalidBugError,
    PlantedBug,
    TextReplacement,
    read_bug_detections,
    read_bugs,
)
from .runner import BaselineError, reject_outdated_bug

pytestmark = pytest.mark.posix

_RECORD_ADVICE = (
    "To record what catches {0}, run:\n    make mutants MUTANTS_ARGUMENTS='{0}'\n"
    "If you know the test, add `--tests FILE::TEST` after the name to skip the search."
)


def test_every_planted_bug_applies_to_current_code() -> None:
    problems = []
    for bug in read_bugs():
        try:
            bug.mutated_files(ROOT)
        except InvalidBugError as failure:
            problems.append(str(failure))
    if problems:
        pytest.fail("\n\n".join(problems), pytrace=False)


@pytest.mark.parametrize(
    ("file", "old", "advice"),
    [
        ("gossip/elections/voting.py", "no such text", "Copy it exactly"),
        ("gossip/elections/voting.py", "epoch", "Add a neighboring line"),
        ("voting.py", "epoch", "Give a path"),
        ("node/core/plain.py", "epoch", "outside node/core"),
    ],
)
def test_bug_that_cannot_be_planted_suggests_fix(file: str, old: str, advice: str) -> None:
    bug = PlantedBug("example", "elections", "", (TextReplacement(file, old, ""),))
    with pytest.raises(InvalidBugError, match=rf"(?s)bugs/elections\.toml.*{advice}"):
        bug.mutated_files(ROOT)


def test_planted_bug_that_crashes_on_renamed_attribute_does_not_count_as_caught() -> None:
    bug = PlantedBug("example", "aof", "")
    reject_outdated_bug(bug, "AttributeError: 'NoneType' object has no attribute 'offset'")
    reject_outdated_bug(bug, "AttributeError: 'list' object has no attribute 'startswith'")
    with pytest.raises(BaselineError, match="example seems to be outdated"):
        reject_outdated_bug(bug, "AttributeError: 'AofBuffer' object has no attribute 'position'")


def test_every_planted_bug_has_unique_name_and_recorded_detection() -> None:
    counts = Counter(bug.name for bug in read_bugs())
    recorded = read_bug_detections().keys()
    problems = [f"Rename one of the bugs named {name}." for name in counts if counts[name] > 1]
    problems += [f"Remove {name} from tests/mutants/caught.toml." for name in recorded - counts]
    problems += [_RECORD_ADVICE.format(name) for name in counts.keys() - recorded]
    if problems:
        pytest.fail("\n".join(problems), pytrace=False)


def test_every_test_recorded_as_catching_planted_bug_exists() -> None:
    for test in filter(None, (catch.test for catch in read_bug_detections().values())):
        file, *_, name = test.partition("[")[0].split("::")
        text = (ROOT / file).read_text(encoding="utf-8") if (ROOT / file).exists() else ""
        if f"def {name}(" not in text:
            pytest.fail(f"Update {test} in tests/mutants/caught.toml: it no longer exists.")
