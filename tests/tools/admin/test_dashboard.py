"""Tests for the layout and key bindings of the terminal dashboard. They need no cluster."""

import threading

import pytest
from prompt_toolkit.input import create_pipe_input

from clustrio.tools.admin.dashboard import Dashboard, Row, sparkline
from clustrio.tools.admin.keyboard import Keyboard
from clustrio.tools.admin.screen import strip_colors
from clustrio.tools.observe.plans import ClusterPlanReply


def row(number: int, *, primaries: int = 3, health: str = "ok") -> Row:
    """Return the dashboard row for a node. The lowest numbers are primaries."""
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


def board(count: int = 6, primaries: int = 3, *, can_act: bool = False) -> Dashboard:
    board = Dashboard(can_act)
    board.update([row(number, primaries=primaries) for number in range(1, count + 1)])
    return board


@pytest.mark.parametrize("width", [60, 80, 160])
@pytest.mark.parametrize("count", [6, 24])
def test_dashboard_fits_terminal_and_shows_nodes_summary_and_events(width: int, count: int) -> None:
    view = board(count, count // 2)
    view.events.extend(["12:00:00  node 4 was killed"] * 10)
    lines = [strip_colors(line) for line in view.render_lines(width, 24)]
    assert len(lines) <= 24
    assert max(map(len, lines)) <= width
    assert lines[0].split()[:4] == ["node", "address", "state", "slots"]
    assert lines[1].split()[:3] == ["1", "127.0.0.1:7001", "ok"]
    assert any(f"{count} nodes, all slots served" in line for line in lines)
    assert any("q quit" in line for line in lines)
    assert any("node 4 was killed" in line for line in lines)
    assert ("0-" in lines[1]) == (width == 160)


def test_dashboard_scrolls_to_keep_selected_node_visible() -> None:
    view = board(24, 12)
    for _ in range(30):
        view.handle_key("down")
    assert view.selected_address == "127.0.0.1:7024"
    assert any("127.0.0.1:7024" in line for line in view.render_lines(80, 12))


def test_dashboard_kill_key_targets_selected_node() -> None:
    view = board(can_act=True)
    assert view.handle_key("k") is None
    assert "select a node" in view.footer_message
    view.handle_key("down")
    view.handle_key("down")
    order = view.handle_key("k")
    assert order is not None
    assert (order[0], order[1]["number"]) == ("kill", 2)
    view.handle_key("q")
    assert view.should_quit


def test_read_only_dashboard_rejects_kill_key() -> None:
    view = board()
    view.handle_key("down")
    assert view.handle_key("k") is None
    assert "clustrio up" in view.footer_message


def test_dashboard_filter_applies_until_cleared_with_escape() -> None:
    view = board()
    for key in ["/", "r", "e", "p", "x", "backspace", "enter"]:
        view.handle_key(key)
    assert [each["number"] for each in view.visible_rows()] == [4, 5, 6]
    assert any("filter: rep" in line for line in view.render_lines(80, 24))
    view.handle_key("escape")
    assert len(view.visible_rows()) == 6


def test_dashboard_reports_unserved_slots_and_unreachable_nodes() -> None:
    view = Dashboard()
    view.update([row(1, health="down"), row(2), row(3)])
    text = strip_colors("\n".join(view.render_lines(80, 24)))
    assert "3 nodes, 10,923 of 16,384 slots served, 1 not ok" in text
    view.update([])
    assert strip_colors(view.render_lines(80, 24)[1]) == "no node is reachable"
    assert strip_colors(Dashboard().render_lines(80, 24)[1]) == "querying the nodes ..."


def test_dashboard_omits_notes_that_do_not_fit_width() -> None:
    view = Dashboard(footer_notes=["the first", "and a longer one", "last"])
    assert [strip_colors(view.render_lines(width, 24)[3]) for width in (80, 20)] == [
        "the first   and a longer one   last",
        "the first   last",
    ]


def test_sparkline_bar_heights_scale_with_values() -> None:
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
def test_keyboard_decodes_terminal_bytes_into_key_names(data: bytes, names: list[str]) -> None:
    assert parse_key_presses(data) == names


def parse_key_presses(data: bytes) -> list[str]:
    wake = threading.Event()
    with create_pipe_input() as source:
        source.send_bytes(data)
        wake.set()
        return Keyboard(source).wait_for_keys(60, wake)


def test_ctrl_c_raises_keyboard_interrupt_in_raw_terminal() -> None:
    with pytest.raises(KeyboardInterrupt):
        parse_key_presses(b"\x03")


def test_dashboard_shows_full_planner_status_and_enables_planner_keys() -> None:
    view = board(can_act=True)
    view.handle_key("down")
    assert [view.handle_key("w"), view.handle_key("+")] == [None, None]
    assert not any("shard" in line or "zone" in line for line in view.render_lines(80, 24))
    reason = "node-1 is unreachable, and node-4 has not been elected; restart it, or use a takeover"
    view.plan = ClusterPlanReply("blocked", reason, 3, 1, warnings=("all copies are in one zone",))
    view.update([{**row(number), "zone": "zone-a"} for number in range(1, 7)])
    lines = [strip_colors(line) for line in view.render_lines(80, 24)]
    assert max(map(len, lines)) <= 80
    assert "zone-a" in lines[1]
    expected = (
        f"3 shards with 1 replica each; blocked: {reason} warning: all copies are in one zone"
    )
    assert expected in " ".join(lines)
    assert lines[-1].endswith("q quit")
    assert view.handle_key("w") == ("wipe", view.visible_rows()[0])
    assert view.handle_key("-") == ("shape", {"shards": 2, "replicas": 1})
