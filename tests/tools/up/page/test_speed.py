"""Tests of the page's rendering time and layout with a large, busy cluster."""

import json
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from importlib import resources
from queue import SimpleQueue
from typing import TYPE_CHECKING

import pytest

from clustrio.slots.hashing import SLOT_COUNT
from clustrio.tools.dev.browser import Browser

from ....support.browser import requires_browser

if TYPE_CHECKING:
    from playwright.sync_api import CDPSession

pytestmark = [
    pytest.mark.slow,
    requires_browser,
    pytest.mark.timeout(300),
]

_NODES = 40
_PRIMARIES = 20
_EVENTS_PER_S = 1000
_FRAMES = 60
_ATTEMPTS = 30
#: A screen shows 60 frames a second.
_FRAMES_PER_S = 60
_FRAME_BUDGET_MS = 16.0


def _hello_event() -> dict[str, object]:
    share = SLOT_COUNT // _PRIMARIES
    return {
        "seq": 1, "t": 0, "what": "hello", "timeout": 1000,
        "nodes": [
            {"n": n, "id": f"{n:040x}", "addr": f"127.0.0.1:{7000 + n}", "fault": None,
             "of": None if n <= _PRIMARIES else n - _PRIMARIES, "copying": False}
            for n in range(1, _NODES + 1)
        ],
        "slots": [
            [n * share, SLOT_COUNT - 1 if n == _PRIMARIES - 1 else (n + 1) * share - 1, n + 1]
            for n in range(_PRIMARIES)
        ],
    }  # fmt: skip


def _synthetic_event(number: int, t: float) -> dict[str, object]:
    """Return a load event, or an event in which one node starts or stops suspecting another."""
    if number % (_EVENTS_PER_S // 10) == 0:
        load = {"ok": 12, "refused": 0, "slowest": 1.5, "hear": "OK", "keys": 1000}
        beats = [[n, n % _NODES + 1] for n in range(1, 21)]
        return {"seq": number, "t": t, "what": "load", "beats": beats, **load}
    what = "cleared" if number // 1000 % 2 else "suspected"
    node = number % _NODES + 1
    by = number // _NODES % _PRIMARIES + 1
    votes = {"count": 1, "needed": 11, "left": 0}
    return {"seq": number, "t": t, "what": what, "n": node, "by": by, **votes}


class _EventFeedHandler(SimpleHTTPRequestHandler):
    """Serves the page and a stream of synthetic events."""

    #: The number of frames that the page has painted. Events are paced by frames, so that each
    #: frame has the same amount of work even on a busy machine.
    painted_frames: SimpleQueue[int] = SimpleQueue()

    def log_message(self, *args: object) -> None:
        pass

    def do_GET(self) -> None:
        if not self.path.startswith("/events"):
            super().do_GET()
            return
        self.send_response(200)
        self.end_headers()
        frames = self.painted_frames
        sent = 1
        lines = [_hello_event()]
        try:
            while True:
                self.wfile.write(b"".join(json.dumps(line).encode() + b"\n" for line in lines))
                painted = frames.get()
                due = painted * _EVENTS_PER_S // _FRAMES_PER_S
                now_ms = painted * 1000 / _FRAMES_PER_S
                lines = [_synthetic_event(number, now_ms) for number in range(sent + 1, due + 1)]
                sent = max(sent, due)
        except OSError:
            return  # The browser has closed the page.


@pytest.fixture
def address() -> Iterator[str]:
    _EventFeedHandler.painted_frames = SimpleQueue()
    with resources.as_file(resources.files("clustrio.tools.up.page") / "static") as directory:
        handler = partial(_EventFeedHandler, directory=str(directory))
        with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
            server.daemon_threads = True
            threading.Thread(target=server.serve_forever, daemon=True).start()
            yield f"http://127.0.0.1:{server.server_port}/"
            server.shutdown()


@pytest.mark.nightly
def test_page_frame_takes_under_16_ms_with_40_nodes_and_1000_events_per_s(address: str) -> None:
    with Browser() as browser:
        browser.page.goto(address)
        browser.wait_until_truthy(f"document.querySelectorAll('.node').length === {_NODES}")
        browser.page.evaluate(
            "(() => { window.painted = 0;"
            "const next = () => { window.painted += 1; requestAnimationFrame(next); }; next(); })()"
        )
        # Measure the thread's CPU time, so that other processes don't affect the result.
        devtools = browser.page.context.new_cdp_session(browser.page)
        devtools.send("Performance.enable", {"timeDomain": "threadTicks"})
        # Other processes can still slow the thread down temporarily, so retry.
        for _ in range(_ATTEMPTS):
            before_s = _page_cpu_time_s(devtools)
            frames = _paint_frames(browser)
            frame_ms = (_page_cpu_time_s(devtools) - before_s) / frames * 1000
            if frame_ms < _FRAME_BUDGET_MS:
                break
        assert frame_ms < _FRAME_BUDGET_MS
        assert browser.page_errors == []


def _paint_frames(browser: Browser) -> int:
    """Feed events to the page while it paints some frames, and return the number of frames."""
    start = int(browser.page.evaluate("window.painted"))
    painted = start
    while painted < start + _FRAMES:
        _EventFeedHandler.painted_frames.put(painted)
        painted = int(browser.page.evaluate("window.painted"))
    return painted - start


def _page_cpu_time_s(devtools: CDPSession) -> float:
    """Return the page's CPU time, excluding the time spent on this test's commands."""
    metrics = devtools.send("Performance.getMetrics")["metrics"]
    spent = {each["name"]: float(each["value"]) for each in metrics}
    return spent["TaskDuration"] - spent["DevToolsCommandDuration"]


@pytest.mark.nightly
def test_page_center_text_does_not_overlap_ring_of_40_nodes(address: str) -> None:
    """This must hold even if the window is resized while the page is paused."""
    with Browser() as browser:
        browser.page.goto(address)
        browser.wait_until_truthy(f"document.querySelectorAll('.node').length === {_NODES}")
        _EventFeedHandler.painted_frames.put(_FRAMES_PER_S)
        browser.wait_until_truthy("document.querySelector('#ring .big')")
        browser.page.keyboard.press(" ")
        for width in (1440, 1024, 390):
            browser.resize(width, 900)
            browser.wait_until_truthy(
                """(() => {
                  const boxes = what => [...document.querySelectorAll(what)]
                    .map(element => element.getBoundingClientRect());
                  const [number] = boxes('#ring .big');
                  const discs = boxes('#ring .disc');
                  const sides = discs.flatMap(disc => [disc.left, disc.right]);
                  const off = Math.min(...sides) + Math.max(...sides) - number.left - number.right;
                  const lies = text => discs.some(disc => text.right > disc.left
                    && text.left < disc.right && text.bottom > disc.top && text.top < disc.bottom);
                  return Math.abs(off) < 9 && !boxes('#ring .big, #ring .under').some(lies);
                })()"""
            )
        assert browser.page_errors == []
