"""The numbers that each lesson measures must support its explanation on the page."""

import json
import re
import subprocess
import sys
from importlib import resources
from pathlib import Path

import pytest

from clustrio.tools.dev.docs.simulator.build import _build_simulator_zip
from clustrio.tools.dev.docs.simulator.lessons import MEASUREMENTS_BY_LESSON, measure, story_of


@pytest.mark.slow
@pytest.mark.parametrize(
    ("lesson", "first", "second"),
    [
        # Three out of four keys move, or only a quarter.
        ("slots", (74, 77), (24, 26)),
        # Two out of three requests go to the wrong node, or only one request does.
        ("moved", (620, 710), (1, 1)),
        # Writes that weren't replicated yet are lost, but writes that a replica confirmed are not.
        ("replicas", (1, 10), (0, 0)),
        # The node timeout, or less than a tenth of a second.
        ("failover", (5.0, 6.3), (0.0, 0.2)),
        # One write every 25 ms, until the primary's lease of 800 ms ends.
        ("split", (20, 32), (0, 0)),
        # The writes that the primary accepted without its replicas.
        ("durable", (5, 8), (0, 0)),
        # The node's own eviction code, with a report that reads 10,000 other keys.
        ("eviction", (40, 65), (75, 100)),
        ("expiry", (1000, 1000), (34, 60)),
        # The hot key alone accounts for 40%.
        ("hot", (50, 60), (19, 22)),
        # 200 ms at 2,000 requests a second, or one client.
        ("stampede", (350, 450), (1, 1)),
        ("order", (1_000, 3_000), (50, 150)),
    ],
)
def test_lesson_measurements_are_deterministic_and_in_expected_range(
    lesson: str, first: tuple[float, float], second: tuple[float, float]
) -> None:
    for button, (minimum, maximum) in enumerate((first, second)):
        assert minimum <= measure(lesson, button) <= maximum
        assert measure(lesson, button) == measure(lesson, button)


def test_durable_lesson_events_match_its_measured_number() -> None:
    for button, expected_ok_count in enumerate((13, 6)):
        events = json.loads(story_of("durable", button))
        lost = events[-1]["lost"]
        assert (events[-1]["what"], lost) == ("read", measure("durable", button))
        assert sum(event["what"] == "ok" for event in events) == expected_ok_count
    assert json.loads(story_of("slots", 0)) is None


def test_every_lesson_on_page_has_measurement() -> None:
    script = resources.files("clustrio.tools.dev.docs.simulator").joinpath("static", "lessons.js")
    names = re.findall(r"name: '(\w+)'", script.read_text(encoding="utf-8"))
    assert names == list(MEASUREMENTS_BY_LESSON)


@pytest.mark.slow
def test_browser_simulator_imports_without_installed_packages(tmp_path: Path) -> None:
    archive = tmp_path / "clustrio.zip"
    archive.write_bytes(_build_simulator_zip())
    script = (
        "import sys; sys.path.append(sys.argv[1])\n"
        "import clustrio.tools.dev.docs.simulator.lessons\n"
        "import clustrio.tools.dev.docs.simulator.session\n"
        "assert clustrio.slots.hashing.key_slot(b'123456789') == 12739"
    )
    subprocess.run([sys.executable, "-I", "-S", "-c", script, archive], check=True)
