"""Tests of the live page in a real browser, connected to a real cluster."""

import json
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from clustrio.node.platforms import terminal
from clustrio.tools.common.web import has_local_display
from clustrio.tools.dev.browser import Browser, ColorScheme
from clustrio.tools.discovery.remote import RemoteCluster
from clustrio.tools.local.cluster import LocalCluster, with_internal_options
from clustrio.tools.local.internal_options import InternalOptions
from clustrio.tools.local.node import reports_ok
from clustrio.tools.up.control.port import ControlPort

from ....support.browser import requires_browser
from ....support.platforms import kill_process
from .layout import check_layout, for_each_viewport, select_node_with_keyboard

pytestmark = [
    pytest.mark.slow,
    requires_browser,
    pytest.mark.timeout(300),
]

#: A failover or its replay, on a busy machine.
FAILOVER_TIMEOUT_S = 150.0
FAILOVER_PHRASES_IN_ORDER = [
    "You killed node 1",
    "refuses",
    "agree",
    "asks for votes",
    "vote",
    "wins",
    "answered",
]

#: Evaluates to the color of the arc that contains slot 0.
FIRST_ARC_COLOR_JS = (
    "document.querySelector('.arcs path[stroke^=\"var(--c\"]').getAttribute('stroke')"
)


def new_cluster() -> LocalCluster:
    return with_internal_options(
        LocalCluster(mode="processes", node_timeout_ms=2000, like_redis=False),
        InternalOptions(clients_bypass_relay=True, reports_gossip_events=True),
    )


@pytest.fixture(scope="module")
def control() -> Iterator[ControlPort]:
    with new_cluster() as cluster, ControlPort(cluster) as control:
        yield control


@pytest.fixture(scope="module")
def browser(control: ControlPort) -> Iterator[Browser]:
    with Browser() as browser:
        open_page(browser, control)
        yield browser


def open_page(browser: Browser, control: ControlPort) -> None:
    browser.page.goto(control.address.page_url)
    browser.wait_until_truthy("document.querySelectorAll('.node').length === 6")


def latest_incident_lines(browser: Browser) -> list[str]:
    """Return the lines of the newest incident."""
    return browser.texts(".incident:first-of-type li")


def slot_count_of_node_4(browser: Browser) -> int:
    """Return the number of slots that the node list shows for node 4."""
    row = browser.text("[data-pick='4']")
    return 5461 if "5,461 slots" in row else 0


def test_live_page_kill_button_shows_failover_steps_in_order(browser: Browser) -> None:
    assert sum("slots" in row for row in browser.texts("#nodes button")) == 3
    assert browser.text("#headline").startswith("All keys are available")
    assert slot_count_of_node_4(browser) == 0
    color = browser.page.evaluate(FIRST_ARC_COLOR_JS)
    browser.page.click(".node[data-n='1']")
    browser.page.click("#tools [data-act='kill']")
    browser.wait_until_truthy(
        "document.querySelector('.end')?.textContent.includes('answered again')", FAILOVER_TIMEOUT_S
    )
    lines = latest_incident_lines(browser)
    positions = [
        next(i for i, line in enumerate(lines) if phrase in line)
        for phrase in FAILOVER_PHRASES_IN_ORDER
    ]
    assert positions == sorted(positions), lines
    assert slot_count_of_node_4(browser) == 5461
    browser.wait_until_truthy(
        "document.querySelector('#headline').textContent.endsWith('answered again.')"
    )
    # The keys are the same, so they keep their color.
    assert browser.page.evaluate(FIRST_ARC_COLOR_JS) == color
    browser.page.click("#advice button")
    browser.wait_until_truthy(
        "document.querySelector('#story').textContent.includes('Node 1 is now in sync')"
    )
    assert browser.page_errors == []


def test_live_page_offers_to_restart_a_node_that_another_program_killed(
    browser: Browser, control: ControlPort
) -> None:
    node = control._cluster.node(5)
    kill_process(node.pid)
    browser.wait_until_truthy("document.querySelector('#advice').textContent.endsWith('node 5')")
    browser.page.click("#advice button")
    browser.wait_until_truthy(
        "document.querySelector('#story').textContent.includes('Node 5 is now in sync')"
    )
    assert browser.page_errors == []


def wait_for_headline(browser: Browser, text: str) -> None:
    browser.wait_until_truthy(
        f"document.querySelector('#headline').textContent.includes({text!r})", FAILOVER_TIMEOUT_S
    )


def test_live_page_forgets_faults_when_the_cluster_is_reset(
    browser: Browser, control: ControlPort
) -> None:
    cluster = RemoteCluster(control.address)
    cluster.node_action("pause", 2)
    wait_for_headline(browser, "Node 2")
    cluster.send_action("/reset")
    browser.wait_until_truthy("document.querySelector('#advice').textContent.includes('Kill a')")
    assert browser.text("#headline") == "All keys are available."
    assert browser.page_errors == []


def test_live_page_matches_cluster_when_primary_and_then_its_replica_are_killed(
    browser: Browser, control: ControlPort
) -> None:
    with new_cluster() as cluster, ControlPort(cluster) as own, ExitStack() as cleanup:
        cleanup.callback(open_page, browser, control)
        open_page(browser, own)
        wait_for_headline(browser, "All keys are available")
        cluster.node(1).call("SET", "b", "value")
        cluster.node(1).wait_for_replicas()
        browser.page.click("#tools [data-act='kill']")
        wait_for_headline(browser, "answered again")
        assert cluster.primary_of("b").number == 4
        # On a busy machine, a late failed request can replace this advice for a moment.
        advice = "document.querySelector('#advice').textContent"
        browser.wait_until_truthy(f"{advice}.startsWith('Node 4 took over from node 1 after')")
        assert (browser.text("#behind"), browser.text("#pace")) == ("", "")

        browser.page.click("[data-do='again']")
        browser.wait_until_truthy("document.querySelector('#pace').textContent.includes('slower')")
        # An action ends the replay.
        browser.page.dispatch_event(".node[data-n='4']", "dblclick")
        wait_for_headline(browser, "All requests fail, and node 4 has no replica")
        assert (browser.text("#behind"), browser.text("#pace")) == ("", "")
        assert not reports_ok(cluster.node(2))
        for node in cluster.nodes:
            assert ("killed" in browser.text(f"[data-pick='{node.number}']")) != node.is_running

        for number in (4, 1):
            browser.page.dispatch_event(f".node[data-n='{number}']", "dblclick")
        browser.wait_until_truthy(
            "document.querySelector('#story').textContent.includes('is now in sync')",
            FAILOVER_TIMEOUT_S,
        )
        wait_for_headline(browser, "keys were lost")
        assert cluster.primary_of("b").call("GET", "b") is None
        assert browser.page_errors == []


#: Node 4 has taken over from node 1, but the machine is busy.
SLOW_FAILOVER_EVENTS = [
    {"what": "hello", "timeout": 2000, "slots": [[0, 16383, 1]],
     "nodes": [{"n": 1, "of": None}, {"n": 4, "of": 1}]},
    {"what": "fault", "n": 1, "fault": "kill"},
    {"what": "elected", "n": 4, "place": 1, "after": 2000},
    {"what": "slots", "from": 1, "to": 4, "ranges": [[0, 16383]], "why": "elected"},
    {"what": "load", "ok": 2, "refused": 10, "hear": "no reply"},
]  # fmt: skip


@pytest.mark.nightly
def test_live_page_headline_reflects_client_request_results(browser: Browser) -> None:
    events = [
        {"t": 2000 * number, "seq": number, **e} for number, e in enumerate(SLOW_FAILOVER_EVENTS)
    ]
    healthy_load = {"t": 9900, "seq": 9, "what": "load", "ok": 12, "refused": 0, "hear": "OK"}
    headlines = browser.page.evaluate(
        f"""(async () => {{
          const [{{ applyEvent, initialState }}, {{ headlineFor }}] =
            await Promise.all([import('/state.js'), import('/headline.js')]);
          const state = initialState();
          return [{json.dumps(events)}, [{json.dumps(healthy_load)}]].map(events => {{
            events.forEach(event => applyEvent(state, event));
            return headlineFor(state, '').text;
          }});
        }})()"""
    )
    assert headlines == [
        "Replies are slow.",
        "All requests are answered again.",
    ]


@pytest.mark.nightly
def test_live_page_shows_hostile_key_and_zone_as_text_within_side_panel(browser: Browser) -> None:
    markup = "\"'><u>" + "x" * 200
    node = {"n": 1, "of": None, "addr": markup, "zone": markup}
    events = [
        {"what": "hello", "timeout": 2000, "slots": [[0, 16383, 1]], "nodes": [node]},
        {"what": "load", "ok": 1, "refused": 0, "hot": [[f"\u202e{markup}", 1]]},
    ]
    key, injected_count, overflow = browser.page.evaluate(
        """async events => {
          const { applyEvent, initialState } = await import('/state.js');
          const { paintNodeList } = await import('/panels.js');
          const state = initialState();
          events.forEach((event, seq) => applyEvent(state, { t: seq, seq, ...event }));
          paintNodeList(state, {});
          const side = document.querySelector('#side');
          return [
            side.querySelector('#hot span').textContent,
            side.querySelectorAll('u').length,
            side.scrollWidth - side.clientWidth,
          ];
        }""",
        events,
    )
    assert (key, injected_count, overflow) == (f"\ufffd{markup}", 0, 0)


PLAN = {"shards": 1, "replicas": 0, "state": "done", "reason": "x", "spares": [], "warnings": []}
#: A self-managing cluster loses the only node of a shard.
SHARD_LOSS_EVENTS = [
    {"what": "hello", "timeout": 2000, "slots": [[0, 16383, 1]], "plan": PLAN,
     "nodes": [{"n": 1, "of": None}]},
    {"what": "fault", "n": 1, "fault": "wipe"},
    {"what": "plan", **PLAN, "state": "blocked", "was": "done", "reason": "<b> is silent"},
    {"what": "step", "n": 1, "verb": "give-up", "text": "<b> takes the slots"},
    {"what": "renewed", "n": 1},
    {"what": "plan", **PLAN, "was": "blocked"},
]  # fmt: skip


@pytest.mark.nightly
def test_live_page_reports_blocked_plan_and_lost_keys(browser: Browser) -> None:
    assert browser.page.evaluate("document.querySelector('#plan').hidden")
    assert not browser.texts("#tools [data-act='wipe'], .zone")
    events = [{"t": number, "seq": number, **e} for number, e in enumerate(SHARD_LOSS_EVENTS)]
    *headlines, lines = browser.page.evaluate(
        f"""(async () => {{
          const [{{ applyEvent, initialState }}, {{ headlineFor }}] =
            await Promise.all([import('/state.js'), import('/headline.js')]);
          const state = initialState();
          const said = {json.dumps(events)}
            .map(event => (applyEvent(state, event), headlineFor(state, '')));
          return [...said, state.incidents[0].lines.map(line => line.text)];
        }})()"""
    )
    assert headlines[2]["text"] == "Node 1 has lost its disk. All keys are unavailable."
    assert headlines[2]["advice"] == "The nodes need your help: &#60;b&#62; is silent."
    assert headlines[-1]["text"] == "The cluster is healthy again, but keys were lost."
    assert "&#60;b&#62; takes the slots." in lines
    assert lines[-1] == "The cluster is healthy: 1 shard with 0 replicas."


@pytest.mark.nightly
def test_live_page_send_button_starts_and_stops_requests(browser: Browser) -> None:
    browser.wait_until_truthy("!document.querySelector('#send').hidden")
    browser.page.click("#send")
    browser.wait_until_truthy("parseInt(document.querySelector('.middle').textContent) > 20")
    assert browser.text("#send") == "Stop"
    browser.resize(390, 844)
    browser.wait_until_truthy(
        "((button, line) => button.right < 390 && button.top > line.bottom)("
        "...['#send', '.under'].map(e => document.querySelector(e).getBoundingClientRect()))"
    )
    browser.resize(1440, 900)
    browser.wait_until_truthy("document.querySelector('#send').getBoundingClientRect().left > 390")
    browser.page.click("#send")
    browser.wait_until_truthy("document.querySelector('#send').textContent === 'Send requests'")
    assert browser.page_errors == []


@pytest.mark.nightly
def test_live_page_is_usable_with_keyboard_only(browser: Browser) -> None:
    picked = select_node_with_keyboard(browser)
    browser.page.keyboard.press("p")
    browser.wait_until_truthy("document.querySelector('#tools').textContent.includes('Unfreeze')")
    assert f"You froze node {picked}" in " ".join(latest_incident_lines(browser))
    browser.page.keyboard.press("r")
    browser.wait_until_truthy("document.querySelector('#tools').textContent.includes('Freeze')")
    browser.page.keyboard.press("/")
    for letter in "foo":
        browser.page.keyboard.press(letter)
    assert browser.text("#found").startswith("Slot 12,182, on node")
    browser.page.keyboard.press("Escape")
    assert browser.page_errors == []


@pytest.mark.nightly
def test_live_page_keeps_replica_label_color_when_selected(browser: Browser) -> None:
    browser.page.emulate_media(color_scheme="dark")
    before, after = browser.page.evaluate(
        """[1, 6].map(n => {
          const node = n => document.querySelector(`.node[data-n='${n}']`);
          node(n).dispatchEvent(new Event('click', { bubbles: true }));
          return getComputedStyle(node(6).querySelector('text')).fill;
        })"""
    )
    assert after == before


@pytest.mark.nightly
@for_each_viewport
def test_live_page_fits_every_viewport(browser: Browser, width: int, scheme: ColorScheme) -> None:
    check_layout(browser, width, scheme)


def test_live_page_moves_token_from_url_to_session_storage(
    browser: Browser, control: ControlPort
) -> None:
    assert "#" not in browser.page.evaluate("location.href")
    token = json.dumps(control.address.token)
    assert browser.page.evaluate(f"sessionStorage.getItem('token') === {token}")


def test_live_page_without_token_says_how_to_get_one(
    browser: Browser, control: ControlPort
) -> None:
    try:
        browser.page.evaluate("sessionStorage.clear()")
        browser.page.reload()
        browser.page.wait_for_selector("#headline:has-text('has no access token')")
        assert "Simulated" not in browser.text("#top")
    finally:
        browser.page.goto("about:blank")
        # The console has reported the rejected request.
        browser.page_errors.clear()
        open_page(browser, control)


def test_browser_opens_only_with_display_and_terminal_outside_ci() -> None:
    screen = {"DISPLAY": ":0"}
    assert has_local_display(screen, is_terminal=True)
    assert has_local_display({}, is_terminal=True) == terminal.ALWAYS_HAS_DISPLAY
    assert not has_local_display(screen, is_terminal=False)
    assert not has_local_display({**screen, "CI": "true"}, is_terminal=True)
