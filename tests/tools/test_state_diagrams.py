"""The generator that draws transition tables."""

from enum import Enum
from pathlib import Path

from clustrio.tools.dev.gen.state_diagrams import draw, updated_pages

Door = Enum("Door", "OPEN CLOSED UNUSED LOCKED BROKEN")
Action = Enum("Action", "RESET TURN_KEY KNOCK KICK")
TABLE = {
    Door.OPEN: {Action.KICK: Door.BROKEN, Action.RESET: Door.CLOSED},
    Door.CLOSED: {Action.TURN_KEY: Door.LOCKED, Action.KNOCK: Door.CLOSED},
    Door.LOCKED: {
        Action.TURN_KEY: Door.CLOSED,
        Action.RESET: Door.CLOSED,
        Action.KICK: Door.BROKEN,
    },
}
DIAGRAM = """\
OPEN
|     CLOSED
|     |     LOCKED
|     |     |     BROKEN
|     |     |     |
o---->|<----o     |     RESET
|     |<----o     |     TURN_KEY
|     o---->|     |     TURN_KEY
|     o<    |     |     KNOCK
o-----------o---->|     KICK"""


def test_diagram_has_an_arrow_for_each_event_and_target() -> None:
    assert draw(TABLE) == DIAGRAM


def test_only_marked_blocks_are_replaced(tmp_path: Path) -> None:
    name = "tests.tools.test_state_diagrams.TABLE"
    head = f"Before\n<!-- {name}: drawn by tools/dev/gen/state_diagrams.py -->\n"
    tail = f"\n<!-- end of {name} -->\nAfter\n"
    (tmp_path / "marked.md").write_text(f"{head}outdated{tail}")
    (tmp_path / "other.md").write_text("No diagram")
    [(path, page)] = updated_pages(tmp_path)
    assert path.name == "marked.md"
    assert page.startswith(f"{head}\n```text\n{DIAGRAM}\n")
    assert page.endswith(f"```\n{tail}")
