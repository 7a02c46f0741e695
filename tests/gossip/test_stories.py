"""Each scenario file produces its recorded output, and together they cover every event and
reason.
"""

import enum
from pathlib import Path
from typing import get_args

import attrs
import pytest

from clustrio.gossip.model import events, reasons

from ..support.gossip_stories import STORY_DIRECTORY, is_rewriting, run_story_file

SCENARIO_FILES = sorted(STORY_DIRECTORY.glob("*.txt"))
REASONS = [
    reason
    for kind in vars(reasons).values()
    if isinstance(kind, type) and issubclass(kind, enum.Enum) and kind is not enum.Enum
    for reason in kind
]


@pytest.mark.parametrize("path", SCENARIO_FILES, ids=lambda path: path.stem)
def test_gossip_scenario_output_matches_golden_file(path: Path) -> None:
    expected, actual, _ = run_story_file(path)
    if is_rewriting():
        path.write_text(actual)
    else:
        assert actual == expected


@pytest.mark.nightly
def test_gossip_scenarios_cover_every_event_and_reason() -> None:
    kinds: set[type] = set()
    seen_reasons: set[enum.Enum] = set()
    for path in SCENARIO_FILES:
        for _, _, event in run_story_file(path)[2]:
            kinds.add(type(event))
            for field in attrs.fields(type(event)):
                value = getattr(event, field.name)
                if isinstance(value, enum.Enum):
                    seen_reasons.add(value)
    # Only a bug makes an assertion fail. `sim/cluster/test_assertions.py` plants one.
    # The other two are covered by `test_late_replies.py` and `test_failback.py` in `sim/cluster`.
    missing = {events.AssertionFailed, events.LeaseTooShort, events.FailbackStarted}
    missing.add(events.FastFailoverSuspended)  # See `sim/test_large_clusters.py`.
    assert set(get_args(events.Event)) - kinds == missing
    # These need real data, and are covered by `test_avoidable_losses.py` and
    # `test_data_history.py` in `sim/cluster`.
    assert set(REASONS) - seen_reasons == {
        reasons.LinkCloseReason.CLONE,
        reasons.NoElectionReason.AWAITING_PRIMARY,
        reasons.VoteRefusal.BEHIND,
        reasons.VoteRefusal.OUTDATED,
    }


def test_every_gossip_event_class_is_in_event_union() -> None:
    declared = {
        kind
        for kind in vars(events).values()
        if isinstance(kind, type) and attrs.has(kind) and kind.__module__ == events.__name__
    }
    assert declared == set(get_args(events.Event))
