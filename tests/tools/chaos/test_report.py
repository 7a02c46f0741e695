"""Tests for the text, JSON and HTML reports of a chaos run."""

import json
import re
from html.parser import HTMLParser
from xml.etree import ElementTree

import pytest
from attrs import evolve

from clustrio.tools.chaos.history import History
from clustrio.tools.chaos.page import DESKTOP_WIDTH, PHONE_WIDTH, html_report
from clustrio.tools.chaos.plan import Guarantees
from clustrio.tools.chaos.report import (
    abbreviate_node_names,
    describe_fault,
    fault_rows,
    headline,
    json_report,
    text_report,
)
from clustrio.tools.chaos.timeline_svg import draw_timeline, node_state_bars, shard_owner_bars
from clustrio.tools.chaos.verdict import check_history
from clustrio.tools.common.timeline.canvas import CHAR_WIDTH
from clustrio.tools.common.timeline.faults import Fault, pack_into_rows
from clustrio.tools.local.links import CLIENTS_ENDPOINT_INDEX

from .histories import fault_span, final_read, make_history, probe_op, view_span, write_op


def failover_history(taken_over_ms: int = 2500) -> History:
    run_history = make_history(
        [
            write_op("<k>", 1, 900),
            write_op("<k>", 2, 950),
            *(probe_op(moment) for moment in range(100, 1000, 100)),
            *(probe_op(moment, 3) for moment in range(taken_over_ms, 4000, 100)),
        ],
        [final_read("<k>", [1])],
        [fault_span("kill", 1000, 3000)],
        [view_span(0, 0, 990), view_span(3, 0, 2400, role="replica"), view_span(3, 2500, 4000)],
    )
    run_history.notes.append("<b>nothing</b> & more")
    return run_history


def test_chaos_text_report_shows_plan_faults_lost_writes_and_verdict() -> None:
    run_history = failover_history()
    text = text_report(run_history, check_history(run_history))
    assert "by-hand on clustrio" in text
    assert "kill n1" in text
    assert re.search(r"lost writes +1 of 26 +if explained +acknowledged", text)
    assert text.startswith("PASSED: all guarantees held\n")
    assert re.search(r"1.0 s +kill n1 +1.5 s +1 \(allowed\) +cluster-durable yes, append", text)
    assert "fast failover" in text
    run_history.plan = evolve(run_history.plan, like_redis=True)
    assert "fails over like Redis" in text_report(run_history, check_history(run_history))
    quick = failover_history(taken_over_ms=1200)
    assert re.search(r"kill n1 +0.2\d s", text_report(quick, check_history(quick)))


@pytest.mark.parametrize(
    ("guarantees", "row"),
    [
        (Guarantees(), r"split brain +0.00 s +no limit"),
        (Guarantees(split_brain_s=0.5), r"split brain +0.00 s +up to 0.5 s"),
        (Guarantees(), r"consistent keys +0 of 0 +any .* lost write"),
        (Guarantees(linearizable=True), r"consistent keys +0 of 0 +only all"),
        (Guarantees(unavailable_s=6), r"unavailable +[\d.]+ s +6 s per outage"),
        (Guarantees(failovers_max=1, failover_s=3), r"failovers +1 +up to 1, 3 s each"),
    ],
)
def test_report_row_shows_what_the_plan_allows(guarantees: Guarantees, row: str) -> None:
    run_history = failover_history()
    run_history.plan = evolve(run_history.plan, guarantees=guarantees)
    assert re.search(row, text_report(run_history, check_history(run_history)))


@pytest.mark.parametrize(
    ("tolerance", "code", "start", "loss"),
    [("expected", 3, "INCONCLUSIVE: 1 of", "1 (allowed)"), ("none", 1, "FAILED", "1 NOT allowed")],
)
def test_run_with_missed_step_is_inconclusive_unless_it_violates_a_guarantee(
    tolerance: str, code: int, start: str, loss: str
) -> None:
    run_history = failover_history()
    run_history.plan = evolve(run_history.plan, guarantees=Guarantees(lost_writes=tolerance))
    run_history.faults.append(fault_span("migrate", 10, 3000, peers=(1,), has_happened=False))
    verdict = check_history(run_history)
    assert (verdict.exit_code, verdict.has_passed) == (code, False)
    assert [(e.outage_s, e.lost_writes) for e in verdict.fault_effects] == [(0, 0), (1.5, 1)]
    text = text_report(run_history, verdict)
    assert text.startswith(start)
    assert loss in text
    assert f"<h1>{start}" in html_report(run_history, verdict)


@pytest.mark.parametrize(("node", "limit", "is_reported"), [(0, None, 1), (0, 0, 0), (4, None, 0)])
def test_report_states_that_a_fault_of_a_primary_caused_no_failover(
    node: int, limit: int | None, is_reported: int
) -> None:
    run_history = failover_history()
    assert "no failover" not in text_report(run_history, check_history(run_history))
    run_history.operations = [evolve(each, node=0) for each in run_history.operations]
    run_history.views.clear()
    run_history.faults = [evolve(run_history.faults[0], nodes=(node,))]
    run_history.plan = evolve(run_history.plan, guarantees=Guarantees("any", failovers_max=limit))
    first, rest = text_report(run_history, check_history(run_history)).split("\n", 1)
    assert first.startswith("PASSED")
    assert [first.count("caused no failover"), rest.count("(no failover)")] == [is_reported] * 2


def test_failover_without_fault_is_counted_but_migration_is_not() -> None:
    run_history = failover_history()
    run_history.faults = [fault_span("migrate", 10, 20, slots=(probe_op(0).slot,))]
    assert re.search(r"failovers +1 ", text_report(run_history, check_history(run_history)))
    run_history.views.clear()
    assert check_history(run_history).stats.primary_changes == 0


def test_chaos_json_report_contains_verdict_stats_faults_and_plan() -> None:
    run_history = failover_history()
    report = json.loads(json_report(run_history, check_history(run_history)))
    assert report["has_passed"] is True
    assert report["stats"]["lost_writes"] == 1
    assert report["faults"][0]["nodes"] == [0]
    assert report["plan"]["name"] == "by-hand"


@pytest.mark.parametrize(
    ("what", "words"),
    [
        (fault_span("kill", 1, 2, (0, 4)), "kill n1, n5"),
        (
            fault_span("partition", 1, 2, (0,), peers=(1, CLIENTS_ENDPOINT_INDEX)),
            "partition n1 | n2, clients",
        ),
        (fault_span("partition", 1, 2, (0,), peers=(1,), is_one_way=True), "partition n1 → n2"),
        (fault_span("migrate", 1, 2, (0,), peers=(1,), note="3 keys"), "migrate n1 → n2 (3 keys)"),
        (fault_span("ring", 1, 2, ()), "ring"),
    ],
)
def test_fault_description_names_kind_and_affected_nodes(what: object, words: str) -> None:
    assert describe_fault(what) == words  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("nodes", "words"), [((), ""), ((3,), "n4"), ((3, 0, 1), "n4 +2"), (tuple(range(6)), "all")]
)
def test_short_fault_label_abbreviates_node_list(nodes: tuple[int, ...], words: str) -> None:
    assert abbreviate_node_names(nodes, 6) == words


@pytest.mark.parametrize("width", [PHONE_WIDTH, DESKTOP_WIDTH])
def test_chaos_timeline_is_valid_svg_with_all_bars_inside_viewbox(width: int) -> None:
    run_history = failover_history()
    root = ElementTree.fromstring(draw_timeline(run_history, width))
    _, _, right, bottom = map(float, root.attrib["viewBox"].split())
    assert right == width
    rects = [node for node in root.iter() if node.tag.endswith("rect")]
    assert len(rects) > 8
    for rect in rects:
        x, y, w, h = (float(rect.attrib[name]) for name in ("x", "y", "width", "height"))
        assert x >= 0
        assert y >= 0
        assert x + w <= width
        assert y + h <= bottom


def test_chaos_timeline_renders_empty_history() -> None:
    run_history = make_history()
    ElementTree.fromstring(draw_timeline(run_history, DESKTOP_WIDTH))


def test_timeline_puts_overlapping_faults_in_separate_lanes() -> None:
    one = Fault(0, 10, ("kill",))
    two = Fault(5, 8, ("pause",))
    three = Fault(12, 15, ("kill",))
    assert pack_into_rows([one, two, three], 1) == [[one, three], [two]]


def test_timeline_bars_split_at_role_and_slot_owner_changes() -> None:
    run_history = failover_history()
    assert [(bar.start_ms, bar.end_ms) for bar in node_state_bars(run_history, 3)] == [
        (0, 2500),
        (2500, 4000),
    ]
    probes = [each for each in run_history.operations if each.workload == "probe"]
    assert [(bar.start_ms, bar.end_ms) for bar in shard_owner_bars("p", probes)] == [
        (99, 900),
        (2499, 3900),
    ]


class TagBalanceChecker(HTMLParser):
    """An HTML parser that checks that tags are balanced, and collects references to external
    resources.
    """

    def __init__(self) -> None:
        super().__init__()
        self.open: list[str] = []
        self.external_references: list[str] = []

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.external_references += [str(value) for name, value in attrs if name in ("src", "href")]
        if tag not in ("meta", "br"):
            self.open.append(tag)

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        pass

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag


def test_chaos_html_report_is_self_contained_and_escapes_text() -> None:
    run_history = failover_history()
    page = html_report(run_history, check_history(run_history))
    tags = TagBalanceChecker()
    tags.feed(page)
    assert tags.open == []
    assert tags.external_references == []
    assert "<script" not in page
    assert "&lt;b&gt;nothing&lt;/b&gt; &amp; more" in page
    assert page.count('role="img"') == 3


@pytest.mark.parametrize("width", [PHONE_WIDTH, DESKTOP_WIDTH])
@pytest.mark.parametrize("end_ms", [1001, 1200, 2000, 2500, 4000, 9000])
def test_timeline_label_never_crosses_edge_of_bar(end_ms: float, width: int) -> None:
    move = fault_span("migrate", 1000, end_ms, (0,), peers=(1,), note="3 keys")
    crash = fault_span("kill", end_ms + 300, 10_000, (2,))
    run_history = make_history([probe_op(100), probe_op(9_990)], [], [move, crash])
    elements = list(ElementTree.fromstring(draw_timeline(run_history, width)).iter())
    edges = [each.attrib for each in elements if each.get("class") == "edge"]
    bars = [(float(edge["x"]), float(edge["x"]) + float(edge["width"])) for edge in edges]
    top = float(edges[0]["y"])
    height = float(edges[0]["height"])
    labels = [
        (float(each.attrib["x"]), float(each.attrib["x"]) + CHAR_WIDTH * len(each.text or ""))
        for each in elements
        if each.tag.endswith("text") and top < float(each.attrib["y"]) < top + height
    ]
    assert len(bars) == 2
    assert 1 <= len(labels) <= 2
    for left, right in labels:
        for first, last in bars:
            assert (first < left and right <= last + 0.1) or right <= first + 0.1 or left > last


def test_chaos_report_headline_summarizes_downtime_and_lost_writes() -> None:
    assert headline(check_history(failover_history())) == (
        "Some keys were unavailable once, for 1.6 s. 1 of 26 acknowledged writes were lost, as "
        "asynchronous replication allows."
    )
    baseline = make_history([probe_op(moment) for moment in range(100, 1000, 100)])
    assert (
        headline(check_history(baseline))
        == "Your users noticed nothing. No acknowledged write was lost."
    )


@pytest.mark.parametrize(("description", "ending"), [("", ""), ("a crash", ": a crash")])
def test_chaos_report_title_has_colon_only_if_plan_has_description(
    description: str, ending: str
) -> None:
    run_history = failover_history()
    run_history.plan = evolve(run_history.plan, description=description)
    title = f"{run_history.plan.name} on {run_history.server}{ending}"
    assert title in text_report(run_history, check_history(run_history)).splitlines()


def partition_history(timeout_ms: int, healed_ms: int) -> History:
    """Return a run that loses two writes to a failover 1.5 s after the start of a partition."""
    run_history = failover_history()
    run_history.plan = evolve(run_history.plan, node_timeout_ms=timeout_ms)
    run_history.faults = [fault_span("isolate", 1000, healed_ms)]
    run_history.operations.append(write_op("<k>", 3, 1700))
    return run_history


@pytest.mark.parametrize(("healed_ms", "is_preventable"), [(5000, True), (31_000, False)])
def test_report_names_failover_before_node_timeout_as_cause_of_loss(
    healed_ms: int, is_preventable: bool
) -> None:
    run_history = partition_history(15_000, healed_ms)
    verdict = check_history(run_history)
    assert "2 of them in a failover before the node timeout" in headline(verdict)
    assert "cluster-fast-failover no" in headline(verdict)
    assert "asynchronous replication" not in headline(verdict)
    (row,) = fault_rows(run_history, verdict)
    assert "cluster-durable yes" in row[-1]
    # Waiting for the timeout would lose even more writes in the long partition.
    assert ("cluster-fast-failover no" in row[-1]) == is_preventable


@pytest.mark.parametrize(
    ("server", "like_redis", "timeout_ms"),
    [("clustrio", False, 1000), ("clustrio", True, 15_000), ("redis-server", False, 15_000)],
)
def test_report_does_not_blame_fast_failover_if_it_was_off_or_the_timeout_had_passed(
    server: str, like_redis: bool, timeout_ms: int
) -> None:
    run_history = partition_history(timeout_ms, 5000)
    run_history.server = server
    run_history.plan = evolve(run_history.plan, like_redis=like_redis)
    text = text_report(run_history, check_history(run_history))
    assert "as asynchronous replication allows" in text
    assert "cluster-fast-failover" not in text


def test_report_shows_seconds_from_first_to_last_lost_write_of_fault() -> None:
    run_history = partition_history(15_000, 5000)
    assert "2 in 0.75 s (allowed)" in text_report(run_history, check_history(run_history))


def test_report_names_fast_failover_if_only_the_first_write_came_after_the_timeout() -> None:
    run_history = partition_history(1400, 5000)
    (failover,) = check_history(run_history).failovers
    run_history.views.append(view_span(failover.successor, 2300, 5000))
    assert "before the node timeout" in headline(check_history(run_history))


def test_report_ignores_the_case_of_option_values() -> None:
    run_history = partition_history(15_000, 5000)
    run_history.plan = evolve(run_history.plan, options={"cluster-fast-failover": "YES"})
    assert "before the node timeout" in headline(check_history(run_history))
