"""Reads `left_out.toml`, the list of Redis' tests that are not run on Clustrio."""

import tomllib
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from attrs import field, frozen

EXCLUSIONS_PATH: Final = Path(__file__).with_name("left_out.toml")


@frozen
class Exclusions:
    """Unit patterns and test names to skip. A leading slash marks a regular expression."""

    reasons_by_unit_pattern: Mapping[str, str] = field(factory=dict)
    skipped_test_names: Sequence[str] = ()

    def reason_for_unit(self, unit: str) -> str | None:
        """Return the reason for skipping a unit, or None if it should run."""
        return next(
            (
                why
                for pattern, why in self.reasons_by_unit_pattern.items()
                if fnmatchcase(unit, pattern)
            ),
            None,
        )


def read_exclusions(path: Path = EXCLUSIONS_PATH, *, is_cluster: bool = True) -> Exclusions:
    """Read a list of skipped tests."""
    lists = tomllib.loads(path.read_text())
    reasons = lists["left_out"] + (lists.get("left_out_in_clusters", []) if is_cluster else [])
    return Exclusions(
        {pattern: reason["why"] for reason in reasons for pattern in reason.get("units", ())},
        [name for reason in reasons for name in reason.get("tests", ())],
    )
