"""Tests of the built documentation site. `python -m clustrio.tools.dev.docs check` visits every
page.
"""

import shutil
from pathlib import Path

import pytest

from clustrio.tools.dev.browser import Browser, serve_directory
from clustrio.tools.dev.docs.__main__ import build_pages
from clustrio.tools.dev.docs.check import check_in_browser, dead_links
from clustrio.tools.dev.docs.simulator.build import PYODIDE_FILES, build_static_site

from ....support.browser import requires_browser

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
requires_npm = pytest.mark.skipif(shutil.which("npm") is None, reason="needs npm")

#: The page measures time in frames, and a busy machine paints them slowly.
_PLAYBACK_TIMEOUT_S = 200.0
_BAD_PAGE = """<!doctype html><html lang="en"><title>Bad</title><link rel="icon" href="data:,">
<style>@media (prefers-color-scheme: dark) { h1 { color: #eee } }</style>
<main><h1 id="top">Bad</h1><p style="width: 800px">Wide</p>
<a href="#top">fine</a> <a href="#gone">anchor</a> <a href="gone.html">page</a>
<table><tr><td style="height: 700px">Tall</td></tr></table></main>
<script>console.error('broken')</script>"""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the site with a simulator that never finishes loading, as on a very slow network."""
    site = build_pages(tmp_path_factory.mktemp("docs"))
    pyodide = tmp_path_factory.mktemp("pyodide")
    for name in PYODIDE_FILES:
        (pyodide / name).write_text("export const loadPyodide = () => new Promise(() => {});")
    build_static_site(site / "simulator", pyodide)
    (site / "bad.html").write_text(_BAD_PAGE)
    return site


@pytest.mark.nightly
def test_docs_link_check_reports_only_deliberately_broken_page(site: Path) -> None:
    assert list(dead_links(site)) == [
        "bad.html: there is no anchor #gone",
        "bad.html: there is no gone.html",
    ]


@pytest.mark.nightly
@requires_browser
@requires_npm
def test_docs_browser_check_reports_only_deliberately_broken_page(site: Path) -> None:
    pages = ["index.html", "learn/failover.html", "reference/cluster-cli.html", "bad.html"]
    problems = list(check_in_browser(site, pages))
    assert [problem for problem in problems if not problem.startswith("bad.html")] == []

    def where(phrase: str) -> list[str]:
        return [each.partition(", ")[2].partition(":")[0] for each in problems if phrase in each]

    assert where("sideways") == ["390 pixels, light", "390 pixels, dark"]
    assert where("color-contrast") == ["390 pixels, dark", "1440 pixels, dark"]
    assert len(where("broken")) == 1
    assert len(where("pixels tall: Tall")) == 4


@pytest.mark.nightly
@requires_browser
def test_docs_animations_play_next_to_text_before_simulator_loads(site: Path) -> None:
    def says(selector: str, phrase: str) -> str:
        frame = "document.querySelector('.side-by-side iframe')?.contentDocument"
        return f"{frame}?.querySelector('{selector}')?.textContent.includes('{phrase}')"

    with serve_directory(site) as address, Browser() as browser:
        browser.page.goto(f"{address}learn/stampede.html")
        browser.wait_until_truthy(
            says("#lessons .question", "A popular key expires"), _PLAYBACK_TIMEOUT_S
        )
        browser.page.goto(f"{address}learn/slots.html")
        browser.wait_until_truthy("document.querySelector('.side-by-side')")
        browser.page.evaluate(
            "document.querySelector('.side-by-side').scrollIntoView({block: 'center'})"
        )
        browser.wait_until_truthy(says("#story", "moving 2,000 slots"), _PLAYBACK_TIMEOUT_S)
        text, scene = browser.page.evaluate(
            "['.side-by-side > :last-child', '.side-by-side iframe']"
            ".map(each => document.querySelector(each).getBoundingClientRect().toJSON())"
        )
        assert text["right"] < scene["left"]
        assert browser.page_errors == []


@pytest.mark.nightly
@requires_browser
def test_docs_search_ranks_expected_guide_in_top_three(site: Path) -> None:
    guides = {
        "RedisCluster": "/develop/application.html",
        "retry": "/develop/application.html",
        "add a node": "/operate/by-hand.html",
        "CLUSTERDOWN": "/operate/troubleshooting.html",
        "chaos test": "/testing/chaos.html",
    }
    dialog = "[...document.body.children].map(each => each.shadowRoot).find(Boolean)"
    with serve_directory(site) as address, Browser() as browser:
        for query, page in guides.items():
            # Load the page again, so that the results of the previous query are gone.
            browser.page.goto(f"{address}install.html")
            browser.wait_until_truthy(f"{dialog}?.querySelector('input')")
            browser.page.click(".md-search__button")
            browser.wait_until_truthy(f"{dialog}.activeElement?.matches('input')")
            browser.page.keyboard.insert_text(query)
            browser.wait_until_truthy(f"{dialog}.querySelector('ol a')")
            links = f"[...{dialog}.querySelectorAll('ol a')]"
            assert page in browser.page.evaluate(f"{links}.map(link => link.pathname)")[:3], query
