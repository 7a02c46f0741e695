"""Every story about a durable shard must produce the output that its file records."""

from pathlib import Path

import pytest

from ....support.gossip_stories import STORY_DIRECTORY, is_rewriting, rerun_story
from .stories import Story

STORIES = sorted((STORY_DIRECTORY.parent / "durable").glob("*.txt"))


@pytest.mark.parametrize("path", STORIES, ids=lambda path: path.stem)
def test_durable_story_produces_expected_output(path: Path) -> None:
    expected = path.read_text()
    actual = rerun_story(expected, Story().perform)
    if is_rewriting():
        path.write_text(actual)
    else:
        assert actual == expected


def test_durable_story_files_are_discovered() -> None:
    assert len(STORIES) >= 10
