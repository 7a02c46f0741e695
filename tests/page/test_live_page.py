"""The live page in a real browser, on a real cluster: everything that people can see and do."""

import json
from collections.abc import Iterator

import pytest

from clustrio.node.platforms import terminal
from clustrio.tools.common.web import can_be_seen
from clustrio.tools.dev.browser import CHROMIUM, Browser
from clustrio.tools.laboratory.control.port import ControlPort
from clustrio.tools.local.cluster import LocalCluster
from clustrio.tools.local.internal_options import InternalOptions

from .layout import check_layout, in_any_window, pick_with_keyboard

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(CHROMIUM is None, reason="there is no chromium (apt-get install chromium)"),
    pytest.mark.timeout(300),
]

#: A failover in slow motion, on a busy machine.
SLOW_S = 150.0
IN_ORDER = ["You killed node 1", "refuses", "agree", "asks for votes", "vote", "wins", "answered"]

#: The colour of the arc of slot 0.
OF_FIRST_SLOTS = "document.querySelector('.arcs path[stroke^=\"var(--c\"]').getAttribute('stroke')"


@pytest.fixture(scope="module")
def control() -> Iterator[ControlPort]:
    cluster = LocalCluster(
        mode="processes",
        node_timeout_ms=2000,
        options={"cluster-suspect-on-refusal": "auto"},
        _internal=InternalOptions(direct_clients=True, reports=True),
    )
    with cluster, ControlPort(cluster) as control:
        yield control


@pytest.fixture(scope="module")
def browser(control: ControlPort) -> Iterator[Browser]:
    with Browser() as browser:
        browser.open(control.address.page)
        browser.wait("document.querySelectorAll('.node').length === 6")
        yield browser


def story(browser: Browser) -> list[str]:
    """The lines of the newest incident."""
    return browser.texts(".tale:first-of-type li")


def arcs(browser: Browser) -> int:
    """How many slots the list gives to node 4."""
    row = browser.text("[data-pick='4']")
    return 5461 if "5,461 slots" in row else 0


def test_a_click_kills_a_primary_and_the_story_tells_what_follows(browser: Browser) -> None:
    assert sum("slots" in row for row in browser.texts("#nodes button")) == 3
    assert browser.text("#headline").startswith("All keys are available")
    assert arcs(browser) == 0
    colour = browser.evaluate(OF_FIRST_SLOTS)
    browser.click(".node[data-n='1']")
    browser.click("#tools [data-act='kill']")
    browser.wait("document.querySelector('.end')?.textContent.includes('answered again')", SLOW_S)
    lines = story(browser)
    places = [next(i for i, line in enumerate(lines) if word in line) for word in IN_ORDER]
    assert places == sorted(places), lines
    assert arcs(browser) == 5461
    browser.wait("document.querySelector('#headline').textContent.endsWith('answered again.')")
    # The keys are the same, so they keep their colour.
    assert browser.evaluate(OF_FIRST_SLOTS) == colour
    browser.click("#advice button")
    browser.wait("document.querySelector('#story').textContent.includes('Node 1 is now in sync')")
    assert browser.problems == []


#: Node 4 has taken over from node 1, but the machine is busy.
TAKEN_OVER = [
    {"what": "hello", "timeout": 2000, "slots": [[0, 16383, 1]],
     "nodes": [{"n": 1, "of": None}, {"n": 4, "of": 1}]},
    {"what": "fault", "n": 1, "fault": "kill"},
    {"what": "elected", "n": 4, "place": 1, "after": 2000},
    {"what": "slots", "from": 1, "to": 4, "ranges": [[0, 16383]], "why": "elected"},
    {"what": "load", "ok": 2, "refused": 10, "hear": "no reply"},
]  # fmt: skip


def test_the_headline_follows_the_clients(browser: Browser) -> None:
    events = [{"t": 2000 * number, "seq": number, **e} for number, e in enumerate(TAKEN_OVER)]
    well = {"t": 9900, "seq": 9, "what": "load", "ok": 12, "refused": 0, "hear": "OK"}
    said = browser.evaluate(
        f"""(async () => {{
          const [{{ fold, start }}, {{ headline }}] =
            await Promise.all([import('/fold.js'), import('/headline.js')]);
          const state = start();
          return [{json.dumps(events)}, [{json.dumps(well)}]].map(events => {{
            events.forEach(event => fold(state, event));
            return headline(state, '').text;
          }});
        }})()"""
    )
    assert said == ["The keys are back, but replies are slow.", "All requests are answered again."]


PLAN = {"shards": 1, "replicas": 0, "state": "done", "reason": "x", "spares": [], "warnings": []}
#: The only copy of a shard is lost, in a cluster that runs itself.
GIVEN_UP = [
    {"what": "hello", "timeout": 2000, "slots": [[0, 16383, 1]], "plan": PLAN,
     "nodes": [{"n": 1, "of": None}]},
    {"what": "fault", "n": 1, "fault": "wipe"},
    {"what": "plan", **PLAN, "state": "blocked", "was": "done", "reason": "<b> is silent"},
    {"what": "step", "n": 1, "verb": "give-up", "text": "<b> takes the slots"},
    {"what": "renewed", "n": 1},
    {"what": "plan", **PLAN, "was": "blocked"},
]  # fmt: skip


def test_the_page_tells_what_the_nodes_wait_for_and_what_was_lost(browser: Browser) -> None:
    assert browser.evaluate("document.querySelector('#plan').hidden")
    assert not browser.texts("#tools [data-act='wipe'], .zone")
    events = [{"t": number, "seq": number, **e} for number, e in enumerate(GIVEN_UP)]
    *said, lines = browser.evaluate(
        f"""(async () => {{
          const [{{ fold, start }}, {{ headline }}] =
            await Promise.all([import('/fold.js'), import('/headline.js')]);
          const state = start();
          const said = {json.dumps(events)}.map(event => (fold(state, event), headline(state, '')));
          return [...said, state.tales[0].lines.map(line => line.text)];
        }})()"""
    )
    assert said[2]["text"] == "Node 1 has lost its disk. All keys are unavailable."
    assert said[2]["advice"] == "The nodes need your help: &#60;b&#62; is silent."
    assert said[-1]["text"] == "The cluster is healthy again, but keys were lost."
    assert "&#60;b&#62; takes the slots." in lines
    assert lines[-1] == "The cluster is healthy: 1 shard with 0 replicas."


def test_a_button_sends_requests_and_stops_them(browser: Browser) -> None:
    browser.wait("!document.querySelector('#send').hidden")
    browser.click("#send")
    browser.wait("parseInt(document.querySelector('.middle').textContent) > 20")
    assert browser.text("#send") == "Stop"
    browser.resize(390, 844)
    browser.wait(
        "((button, line) => button.right < 390 && button.top > line.bottom)("
        "...['#send', '.under'].map(e => document.querySelector(e).getBoundingClientRect()))"
    )
    browser.resize(1440, 900)
    browser.wait("document.querySelector('#send').getBoundingClientRect().left > 390")
    browser.click("#send")
    browser.wait("document.querySelector('#send').textContent === 'Send requests'")
    assert browser.problems == []


def test_the_keyboard_alone_suffices(browser: Browser) -> None:
    picked = pick_with_keyboard(browser)
    browser.press("p")
    browser.wait("document.querySelector('#tools').textContent.includes('Unfreeze')")
    assert f"You froze node {picked}" in " ".join(story(browser))
    browser.press("r")
    browser.wait("document.querySelector('#tools').textContent.includes('Freeze')")
    browser.press("/")
    for letter in "foo":
        browser.press(letter)
    assert browser.text("#found").startswith("Slot 12,182, on node")
    browser.press("Escape")
    assert browser.problems == []


def test_a_copy_keeps_the_colour_of_its_number_when_it_is_picked(browser: Browser) -> None:
    browser.prefer(prefers_color_scheme="dark")
    before, after = browser.evaluate(
        """[1, 6].map(n => {
          const node = n => document.querySelector(`.node[data-n='${n}']`);
          node(n).dispatchEvent(new Event('click', { bubbles: true }));
          return getComputedStyle(node(6).querySelector('text')).fill;
        })"""
    )
    assert after == before


@in_any_window
def test_it_fits_into_any_window(browser: Browser, width: int, scheme: str) -> None:
    check_layout(browser, width, scheme)


def test_the_token_leaves_the_address_bar_and_other_windows_get_nothing(
    browser: Browser, control: ControlPort
) -> None:
    assert "#" not in browser.evaluate("location.href")
    token = json.dumps(control.address.token)
    assert browser.evaluate(f"sessionStorage.getItem('token') === {token}")


def test_a_browser_opens_only_where_there_is_a_screen() -> None:
    screen = {"DISPLAY": ":0"}
    assert can_be_seen(screen, is_terminal=True)
    assert can_be_seen({}, is_terminal=True) == terminal.ALWAYS_HAS_DISPLAY
    assert not can_be_seen(screen, is_terminal=False)
    assert not can_be_seen({**screen, "CI": "true"}, is_terminal=True)
