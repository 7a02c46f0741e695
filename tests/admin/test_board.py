"""The live view: what fits into which terminal, and what keys do. No cluster is needed."""

import threading

import pytest
from prompt_toolkit.input import create_pipe_input

from clustrio.tools.admin.dashboard import Board, Row, sparkline
from clustrio.tools.admin.keyboard import Keyboard
from clustrio.tools.admin.screen import plain
from clustrio.tools.observe.plans import NodePlan


def row(number: int, *, primaries: int = 3, health: str = "ok") -> Row:
    """A node; primaries come first."""
    is_primary = number <= primaries
    first = (number - 1) * 16384 // primaries
    last = number * 16384 // primaries - 1
    return {
        "id": f"id{number}",
        "number": number,
        "address": f"127.0.0.1:{7000 + number}",
        "role": "primary" if is_primary else "replica",
        "health": health,
        "slots": last - first + 1 if is_primary else 0,
        "slot_ranges": f"{first}-{last}" if is_primary else "",
        "keys": 1_234_567,
        "ops_per_second": 100.0 * number,
        "hit_percent": 98.5,
        "memory_bytes": 15_000_000,
        "memory_limit_bytes": 100_000_000,
        "clients": 12,
        "lag_bytes": None if is_primary else 0,
        "durable": None,
        "link": None if is_primary else "up",
    }


def board(count: int = 6, primaries: int = 3, *, can_act: bool = False) -> Board:
    board = Board(can_act)
    board.update([row(number, primaries=primaries) for number in range(1, count + 1)])
    return board


@pytest.mark.parametrize("width", [60, 80, 160])
@pytest.mark.parametrize("count", [6, 24])
def test_it_fits_and_shows_what_matters(width: int, count: int) -> None:
    view = board(count, count // 2)
    view.events.extend(["12:00:00  node 4 was killed"] * 10)
    lines = [plain(line) for line in view.lines(width, 24)]
    assert len(lines) <= 24
    assert max(map(len, lines)) <= width
    assert lines[0].split()[:4] == ["node", "address", "state", "slots"]
    assert lines[1].split()[:3] == ["1", "127.0.0.1:7001", "ok"]
    assert any(f"{count} nodes, all slots served" in line for line in lines)
    assert any("q quit" in line for line in lines)
    assert any("node 4 was killed" in line for line in lines)
    assert ("0-" in lines[1]) == (width == 160)


def test_the_selected_node_stays_in_sight() -> None:
    view = board(24, 12)
    for _ in range(30):
        view.press("down")
    assert view.selected == "127.0.0.1:7024"
    assert any("127.0.0.1:7024" in line for line in view.lines(80, 12))


def test_keys_act_on_the_selected_node() -> None:
    view = board(can_act=True)
    assert view.press("k") is None
    assert "select a node" in view.message
    view.press("down")
    view.press("down")
    order = view.press("k")
    assert order is not None
    assert (order[0], order[1]["number"]) == ("kill", 2)
    view.press("q")
    assert view.is_over


def test_nodes_of_others_cannot_be_broken() -> None:
    view = board()
    view.press("down")
    assert view.press("k") is None
    assert "clustrio up" in view.message


def test_a_filter_is_typed_kept_and_cleared() -> None:
    view = board()
    for key in ["/", "r", "e", "p", "x", "backspace", "enter"]:
        view.press(key)
    assert [each["number"] for each in view.visible()] == [4, 5, 6]
    assert any("filter: rep" in line for line in view.lines(80, 24))
    view.press("escape")
    assert len(view.visible()) == 6


def test_lost_slots_are_counted() -> None:
    view = Board()
    view.update([row(1, health="down"), row(2), row(3)])
    text = plain("\n".join(view.lines(80, 24)))
    assert "3 nodes, 10,923 of 16,384 slots served, 1 not ok" in text
    view.update([])
    assert plain(view.lines(80, 24)[1]) == "no node is reachable"
    assert plain(Board().lines(80, 24)[1]) == "querying the nodes ..."


def test_notes_are_shown_as_a_whole_or_not_at_all() -> None:
    view = Board(notes=["the first", "and a longer one", "last"])
    assert [plain(view.lines(width, 24)[3]) for width in (80, 20)] == [
        "the first   and a longer one   last",
        "the first   last",
    ]


def test_bars_follow_the_values() -> None:
    assert sparkline([0, 100, 200]) == "▁▅█"
    assert sparkline([0, 1]) == "▁▁"
    assert sparkline([0, 0]) == ""


@pytest.mark.parametrize(
    ("data", "names"),
    [
        (b"\x1b[A\x1b[B", ["up", "down"]),
        (b"\x1b", ["escape"]),
        (b"\x1bq", ["escape", "q"]),
        (b"\x1b[15~", []),
        ("é\r".encode(), ["é", "enter"]),
        (b"\x00k", ["k"]),
    ],
)
def test_bytes_of_a_terminal_are_keys(data: bytes, names: list[str]) -> None:
    assert keys_of(data) == names


def keys_of(data: bytes) -> list[str]:
    wake = threading.Event()
    with create_pipe_input() as source:
        source.send_bytes(data)
        wake.set()
        return Keyboard(source).wait_for_keys(60, wake)


def test_ctrl_c_interrupts_although_the_terminal_is_raw() -> None:
    with pytest.raises(KeyboardInterrupt):
        keys_of(b"\x03")


def test_a_plan_is_shown_whole_and_brings_its_keys() -> None:
    view = board(can_act=True)
    view.press("down")
    assert [view.press("w"), view.press("+")] == [None, None]
    assert not any("shard" in line or "zone" in line for line in view.lines(80, 24))
    reason = "node-1 is unreachable, and node-4 has not been elected; restart it, or use a takeover"
    view.plan = NodePlan("blocked", reason, 3, 1, warnings=("all copies are in one zone",))
    view.update([{**row(number), "zone": "zone-a"} for number in range(1, 7)])
    lines = [plain(line) for line in view.lines(80, 24)]
    assert max(map(len, lines)) <= 80
    assert "zone-a" in lines[1]
    said = f"3 shards with 1 replica each; blocked: {reason} warning: all copies are in one zone"
    assert said in " ".join(lines)
    assert lines[-1].endswith("q quit")
    assert view.press("w") == ("wipe", view.visible()[0])
    assert view.press("-") == ("shape", {"shards": 2, "replicas": 1})
