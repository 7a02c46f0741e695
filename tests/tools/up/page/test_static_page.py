"""Tests of the static page in a real browser, where the simulator runs without a server."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from clustrio.tools.dev.browser import Browser, serve_directory
from clustrio.tools.dev.docs.simulator.build import PYODIDE_FILES, build_static_site
from clustrio.tools.dev.docs.simulator.lessons import measure
from clustrio.tools.local.errors import LocalServerError

from ....support.browser import requires_browser
from .layout import VIEWPORTS, check_layout, select_node_with_keyboard

pytestmark = [
    pytest.mark.slow,
    requires_browser,
    pytest.mark.timeout(400),
]

#: Compiling the Python interpreter is slow on a busy machine.
LOADING_TIMEOUT_S = 200.0


@pytest.fixture(scope="module")
def address(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    if shutil.which("npm") is None:
        pytest.skip("there is no npm to fetch Pyodide with")
    directory = tmp_path_factory.mktemp("page")
    build_static_site(directory)
    with serve_directory(directory) as address:
        yield address


@pytest.mark.nightly
def test_static_page_supports_replay_layouts_keyboard_and_lessons(address: str) -> None:
    """The steps build on each other, and share a browser because loading Python is slow."""
    with Browser() as browser:
        browser.page.goto(f"{address}#seed=7&nodes=6&replicas=1&do=kill.1@500")
        browser.wait_until_truthy("document.querySelector('.incident .end')", LOADING_TIMEOUT_S)
        check_shared_link_replays_run(browser)
        for width, scheme in VIEWPORTS:
            check_layout(browser, width, scheme)
        check_keyboard_only_operation(browser)
        check_lesson_measures_on_demand(browser)


def check_shared_link_replays_run(browser: Browser) -> None:
    browser.wait_until_truthy(
        "document.querySelector('#headline').textContent.includes('answered again')"
    )
    assert browser.text("#advice").startswith("Node 4 took over from node 1 after 0.")
    story = browser.texts(".incident li")
    assert story[0].startswith("0 sYou killed node 1.")
    # A new action changes both the run and the link.
    browser.page.keyboard.press("r")
    browser.wait_until_truthy(
        "document.querySelector('#story').textContent.includes('You restarted')"
    )
    browser.page.click("#share")
    browser.wait_until_truthy("location.hash.includes('heal.1@')")
    # After rewinding, the node is down again.
    browser.page.evaluate(
        "(() => { const seek = document.querySelector('#seek'); seek.value = 510;"
        "seek.dispatchEvent(new Event('input')); })()"
    )
    assert browser.text("#headline").startswith("Node 1 is dead.")
    # The election takes a few hundredths of a second, but each step of it can be seen.
    for _ in range(6):
        browser.page.keyboard.press(".")
        browser.wait_until_truthy(
            "document.querySelector('#go').getAttribute('aria-label') === 'Play'"
        )
    assert browser.text(".middle").startswith("2 of 2")
    assert browser.page_errors == []


def check_keyboard_only_operation(browser: Browser) -> None:
    browser.resize(1440, 900)
    browser.page.keyboard.press(" ")
    picked = select_node_with_keyboard(browser)
    browser.page.keyboard.press("p")
    browser.wait_until_truthy("document.querySelector('#tools').textContent.includes('Unfreeze')")
    assert f"You froze node {picked}" in " ".join(browser.texts(".incident:first-of-type li"))
    assert browser.page_errors == []


def check_lesson_measures_on_demand(browser: Browser) -> None:
    browser.page.click("#learn")
    browser.page.click("[data-lesson='3']")
    browser.page.click("[data-choice='0']")
    seconds = int(measure("failover", 0))
    browser.wait_until_truthy(
        f"document.querySelector('#lessons .number').textContent.startsWith('{seconds}.')"
    )
    # This lesson runs the node's eviction code.
    browser.page.click("[data-lesson='']")
    browser.page.click("[data-lesson='6']")
    # The previous lesson's cluster has been removed.
    browser.wait_until_truthy("!document.querySelector('.incident')")
    browser.page.click("[data-choice='0']")
    browser.wait_until_truthy(
        "document.querySelector('#lessons .number').textContent.endsWith('%')", 200
    )
    # The answer is drawn on the stage, and ends with the same number.
    browser.wait_until_truthy(
        "[...document.querySelectorAll('#dot-chart text')].some(text => text.textContent"
        " === document.querySelector('#lessons .number').textContent)"
    )
    assert browser.page_errors == []


def test_static_page_shows_reason_when_simulator_cannot_start(tmp_path: Path) -> None:
    pyodide = tmp_path / "pyodide"
    pyodide.mkdir()
    for name in PYODIDE_FILES:
        (pyodide / name).write_text("export const loadPyodide = () => Promise.reject('Too old');")
    build_static_site(tmp_path / "page", pyodide)
    worker = tmp_path / "page" / "worker.js"
    with serve_directory(worker.parent) as address, Browser() as browser:
        script = worker.read_bytes()
        worker.unlink()
        browser.page.goto(address)
        browser.wait_until_truthy(
            "document.querySelector('#offline')?.textContent.includes('missing')"
        )
        worker.write_bytes(script)
        browser.page.goto(f"{address}?again")
        browser.wait_until_truthy(
            "document.querySelector('#offline')?.textContent.includes('Too old')"
        )
        assert browser.text("#offline") == "The simulator cannot start: Too old"
        # The browser cannot run the page from a file, but says so.
        browser.page.goto((tmp_path / "page" / "index.html").as_uri())
        browser.wait_until_truthy(
            "document.querySelector('#headline')?.innerText.includes('a web server')"
        )


def test_static_page_build_names_missing_pyodide_file(tmp_path: Path) -> None:
    with pytest.raises(LocalServerError, match=r"has no pyodide\.mjs"):
        build_static_site(tmp_path / "page", tmp_path)
