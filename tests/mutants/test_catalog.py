"""The planted bugs still apply to the code, and the record of their catches is complete."""

import pytest

from .catalog import (
    ROOT,
    PlantedBug,
    StaleBugError,
    TextReplacement,
    read_bug_detections,
    read_bugs,
)
from .runner import BaselineError, reject_outdated_bug

pytestmark = pytest.mark.posix


def test_every_planted_bug_applies_to_current_code() -> None:
    problems = []
    for bug in read_bugs():
        try:
            bug.mutated_files(ROOT)
        except StaleBugError as failure:
            problems.append(str(failure))
    assert not problems, "\n\n".join(problems)


def test_planted_bug_whose_target_text_is_missing_is_reported_as_stale() -> None:
    bug = PlantedBug(
        "example",
        "elections",
        "",
        (TextReplacement("gossip/elections/voting.py", "no such text", ""),),
    )
    with pytest.raises(StaleBugError, match=r"Update it in tests/mutants/bugs/elections\.toml"):
        bug.mutated_files(ROOT)


def test_planted_bug_that_crashes_on_renamed_attribute_does_not_count_as_caught() -> None:
    bug = PlantedBug("example", "aof", "")
    reject_outdated_bug(bug, "AttributeError: 'NoneType' object has no attribute 'offset'")
    reject_outdated_bug(bug, "AttributeError: 'list' object has no attribute 'startswith'")
    with pytest.raises(BaselineError, match="example seems to be outdated"):
        reject_outdated_bug(bug, "AttributeError: 'AofBuffer' object has no attribute 'position'")


def test_every_planted_bug_has_unique_name_and_recorded_detection() -> None:
    assert sorted(bug.name for bug in read_bugs()) == sorted(read_bug_detections())


def test_every_test_recorded_as_catching_planted_bug_exists() -> None:
    for test in filter(None, (catch.test for catch in read_bug_detections().values())):
        file, *_, name = test.partition("[")[0].split("::")
        assert f"def {name}(" in (ROOT / file).read_text(encoding="utf-8"), test
