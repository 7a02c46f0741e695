"""The view "Data" in a real browser: on Clustrio, on redis-server, and through a failover."""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from clustrio import Server
from clustrio.slots.address import Address
from clustrio.tools.browse.cli import BrowseServer
from clustrio.tools.browse.view import DataView
from clustrio.tools.common.wire import LocalConnection
from clustrio.tools.dev.browser import Browser, ColorScheme
from clustrio.tools.dev.docs.check import ACCESSIBILITY_CHECK_SCRIPT, AXE_PACKAGE
from clustrio.tools.dev.docs.simulator.build import fetch_npm_package
from clustrio.tools.local.cluster import LocalCluster, with_internal_options
from clustrio.tools.local.errors import LocalServerError
from clustrio.tools.local.internal_options import InternalOptions
from clustrio.tools.up.control.port import ControlPort

from ...support.browser import requires_browser
from .conftest import CONNECTION_OPTIONS, XSS_PAYLOAD

pytestmark = [
    pytest.mark.slow,
    requires_browser,
    pytest.mark.timeout(300),
]

#: Each key as the user types it, with the expected text of the headline and of the value.
EXPECTED_KEY_TEXTS = [
    ("text", "is a string of 5 bytes", "hello"),
    ("bin:\\xff\\x00\\x5cx41", "is a string of 6 bytes", "89 50 4e 47 00 ff"),
    (XSS_PAYLOAD, "is a string", XSS_PAYLOAD),
    ("document", "is a string that holds JSON", 'name: "Ada"'),
    ("pickled", "is a string that holds a pickle", "a: 1"),
    ("cached", "is fresh for another", f'title: "{XSS_PAYLOAD}"id: 9223372036854775809'),
    ("hash", "is a hash of 3 fields", XSS_PAYLOAD * 2),
    ("set", "is a set of one member", "red"),
    ("zset", "is a sorted set of 2 members", "high7"),
    ("stream", "is a stream of one entry", "1-1state paid"),
    ("huge", "is a string of 100 MB", "0000 00 00"),
    ("wide", "is a hash of 1 million fields", "vEditRemove"),
    ("list", "is a list of 150 elements", "99item 99"),
]


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with Browser() as browser:
        yield browser


@pytest.fixture
def viewer(browser: Browser, view: DataView) -> Iterator[Browser]:
    with BrowseServer(view) as port:
        browser.page_errors.clear()
        browser.page.goto(port.page_url)
        wait_for_text(browser, "#keys", "All keys")
        yield browser
        assert browser.page_errors == []
        browser.page.goto("about:blank")


def wait_for_text(browser: Browser, selector: str, text: str) -> None:
    browser.wait_until_truthy(
        f"document.querySelector({json.dumps(selector)})?.textContent.replace(/\\s+/g, ' ')"
        f".includes({json.dumps(text)})"
    )


def replace_input_text(browser: Browser, text: str) -> None:
    """Replace the text of the field that has the focus."""
    browser.page.evaluate("document.activeElement.select()")
    browser.page.keyboard.insert_text(text)


def search_for(browser: Browser, text: str) -> None:
    browser.page.evaluate("document.activeElement.blur()")
    browser.page.keyboard.press("/")
    replace_input_text(browser, text)
    browser.page.keyboard.press("Enter")


def activate_with_keyboard(browser: Browser, text: str) -> None:
    """Go to a button or a link with Tab, and press Enter."""
    for _ in range(80):
        if browser.page.evaluate(
            "(it => it.matches('a, button') && it.textContent)(document.activeElement) || ''"
        ).startswith(text):
            return browser.page.keyboard.press("Enter")
        browser.page.keyboard.press("Tab")
    raise AssertionError(f"Tab does not lead to {text!r}")


@pytest.mark.ci_cases("clustrio")
def test_data_browser_finds_opens_and_edits_keys_by_keyboard(
    viewer: Browser, client: LocalConnection
) -> None:
    has_json = client.call("EXISTS", "json") == 1
    for key, headline, value in [
        ("json", "is a JSON document", "since: 2017")
    ] * has_json + EXPECTED_KEY_TEXTS:
        search_for(viewer, key)
        wait_for_text(viewer, "#headline", key[:60])
        wait_for_text(viewer, "#headline", headline)
        wait_for_text(viewer, ".value", value)
    assert viewer.page.evaluate("window.owned ?? document.querySelectorAll('main img').length") == 0
    viewer.page.evaluate("document.querySelector('.note button').focus()")
    activate_with_keyboard(viewer, "Next")
    wait_for_text(viewer, ".value", "149item 149")
    search_for(viewer, "te*")
    wait_for_text(viewer, "#headline", "te* matches one key.")
    activate_with_keyboard(viewer, "text")
    wait_for_text(viewer, "#headline", "text is a string")

    activate_with_keyboard(viewer, "Edit")
    activate_with_keyboard(viewer, "Unlock")
    wait_for_text(viewer, "#question", "Change the value")
    replace_input_text(viewer, 'a "b" \\xff')
    wait_for_text(viewer, "dialog code", 'SET text "a \\"b\\" \\xff" XX KEEPTTL')
    activate_with_keyboard(viewer, "Send")
    wait_for_text(viewer, "#headline", "7 bytes")
    assert client.call("GET", "text") == b'a "b" \xff'
    assert client.call("TTL", "text") != -1
    client.call("SET", "text", "hello", "KEEPTTL")


@pytest.mark.nightly
def test_data_browser_console_autocompletes_and_blocks_writes_while_locked(
    viewer: Browser, client: LocalConnection
) -> None:
    viewer.page.click("#command")
    viewer.page.keyboard.insert_text("hse")
    wait_for_text(viewer, "#offers", "HSET key")
    viewer.page.keyboard.press("Tab")
    viewer.page.keyboard.insert_text("ha")
    viewer.page.keyboard.press("Tab")
    viewer.page.keyboard.insert_text("name Eve")
    viewer.page.keyboard.press("Enter")
    wait_for_text(viewer, "#replies", "HSET hash name Eve Not sent: HSET may write")
    viewer.page.keyboard.insert_text(f"GET '{XSS_PAYLOAD}'")
    viewer.page.keyboard.press("Enter")
    wait_for_text(viewer, "#replies", f'"{XSS_PAYLOAD}"')
    # A script in the page has the token, but no more rights than the page shows.
    forged = viewer.page.evaluate(
        "import('./api.js').then(({ callApi }) => "
        "callApi('change', { command: ['HSET', 'hash', 'name', 'Eve'], if: [], version: '' }))"
    )
    assert forged["is_locked"]
    assert client.call("HGET", "hash", "name") == b"Ada"
    assert viewer.page.evaluate("window.owned") is None


@pytest.mark.nightly
def test_data_browser_abbreviates_long_key_names_and_deletes_by_pattern(browser: Browser) -> None:
    prefix = ":1:django.contrib.sessions.cache"
    tile = ".tile[title*=django]"
    with Server() as server:
        client = server.client(socket_timeout=120)
        client.mset({f"{prefix}{number}x": "x" * 200 for number in range(60)})
        client.mset({f"{name}:{n}": "x" * 500 for name in ("user", "cart") for n in range(80)})
        view = DataView([Address("127.0.0.1", server.port)], CONNECTION_OPTIONS)
        with contextlib.closing(view), BrowseServer(view) as port:
            browser.page.goto(port.page_url)
            wait_for_text(browser, "#legend", "Counted: 220 keys")
            for width in (390, 1440):
                browser.resize(width, 900)
                # Unlike textContent, innerText omits hidden elements.
                browser.wait_until_truthy(
                    rf"/sessions[^]*KB/.test(document.querySelector('{tile}')?.innerText)"
                )
            search_for(browser, f"{prefix}*")
            wait_for_text(browser, "#headline", "matches 60 keys.")
            wait_for_text(browser, "#keys", f"All start with {prefix}")
            wait_for_text(browser, "#keys", "…59x")
            browser.page.evaluate("document.querySelector('#detail .tools button').click()")
            activate_with_keyboard(browser, "Unlock")
            wait_for_text(browser, "dialog .go", "Delete 60 keys")
            assert client.dbsize() == 220
            activate_with_keyboard(browser, "Delete 60 keys")
            wait_for_text(browser, "#headline", "matches nothing")
            assert client.dbsize() == 160
            browser.page.goto("about:blank")


def test_empty_data_browser_only_suggests_a_node_that_answers(browser: Browser) -> None:
    down = {"address": "127.0.0.1:7001", "role": "primary", "answers": False}
    running = {"address": "127.0.0.1:7002", "role": "primary", "answers": True}
    script = """async nodes => {
      const { latest } = await import('./api.js');
      const { showOverview } = await import('./screens.js');
      latest.memory = { ...latest.memory, keys: 0, patterns: [], notes: [] };
      latest.activity = { ...latest.activity, server: nodes[0].address, nodes };
      showOverview();
      return document.querySelector('#advice').textContent;
    }"""
    with Server() as server:
        view = DataView([Address("127.0.0.1", server.port)], CONNECTION_OPTIONS)
        with contextlib.closing(view), BrowseServer(view) as port:
            browser.page.goto(port.page_url)
            wait_for_text(browser, "#advice", f"clustrio cli -h 127.0.0.1 -p {server.port} SET")
            assert "-p 7002 SET" in browser.page.evaluate(script, [down, running])
            assert browser.page.evaluate(script, [down]) == ""
            browser.page.goto("about:blank")


@pytest.fixture(
    scope="module",
    params=["clustrio", pytest.param("redis-server", marks=pytest.mark.redis_server)],
)
def cluster(request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
    server = None if request.param == "clustrio" else request.param
    with with_internal_options(
        LocalCluster(mode="processes", server=server, node_timeout_ms=2000),
        InternalOptions(reports_gossip_events=True, clients_bypass_relay=True),
    ) as cluster:
        cluster.wait_for_ok()
        with cluster.client() as client, client.pipeline() as pipeline:
            for number in range(150):
                pipeline.hset(f"user:{number}:cart", "items", "x" * 500)
                pipeline.set(f"{{jobs}}:{number}", "x" * 100, ex=5000)
            pipeline.execute()
        yield cluster


@pytest.mark.nightly
def test_data_browser_reports_dead_primary_and_switches_to_promoted_replica(
    browser: Browser, cluster: LocalCluster, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    primary = cluster.primary_of("user:1:cart")
    (replica,) = cluster.replicas_of(primary)
    cluster.wait_for(lambda: replica.call("DBSIZE") == primary.call("DBSIZE"))
    with ControlPort(cluster) as control:
        browser.page.goto(control.address.page_url)
        browser.wait_until_truthy("document.querySelector('#views')?.hidden === false")
        activate_with_keyboard(browser, "Data")
        wait_for_text(browser, "#headline", "user:*:cart fills")
        wait_for_text(browser, "#legend", "Counted: 300 keys")
        wait_for_text(browser, ".tile.skewed", "{jobs}:*")
        if "clustrio" in request.node.name:
            assert_page_is_accessible(browser, tmp_path)
        cluster.kill(primary)
        wait_for_text(browser, "#notes", f"Node {primary.index + 1} was skipped: {primary.address}")
        search_for(browser, "user:1:cart")
        wait_for_text(browser, ".home", f"Node {replica.index + 1}")
        browser.page.keyboard.press("Escape")
        wait_for_text(browser, "#headline", "user:*:cart fills")
        wait_for_text(browser, "#legend", "Counted: 300 keys")
        browser.page.goto("about:blank")


def assert_page_is_accessible(browser: Browser, directory: Path) -> None:
    """Check that the page fits phone and desktop widths, and passes axe-core if that is
    available.
    """
    with contextlib.suppress(LocalServerError):
        browser.page.evaluate(
            (fetch_npm_package(AXE_PACKAGE, directory) / "axe.min.js").read_text(encoding="utf-8")
        )
    views: list[tuple[str, str, int, ColorScheme]] = [
        ("key=user:1:cart", ".facts", 390, "dark"),
        ("", "body:not(.inside)", 1440, "light"),
    ]
    for fragment, selector, width, scheme in views:
        browser.resize(width, 900)
        browser.page.emulate_media(color_scheme=scheme, reduced_motion="reduce")
        browser.page.evaluate(f"location.hash = '{fragment}'")
        browser.wait_until_truthy(f"document.querySelector('{selector}')")
        browser.wait_until_truthy(f"document.documentElement.scrollWidth === {width}")
        # All rows have the same markup, and axe-core is slow, so only keep the first one.
        browser.page.evaluate(
            "document.querySelectorAll('#keys a + a').forEach(row => row.remove())"
        )
        assert browser.page.evaluate(f"window.axe ? {ACCESSIBILITY_CHECK_SCRIPT} : []") == []
