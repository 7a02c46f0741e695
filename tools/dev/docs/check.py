"""Checks the built site for broken links, and for problems that only show in a browser."""

import os
import tempfile
from collections.abc import Iterable, Iterator
from html.parser import HTMLParser
from itertools import product
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

from ..browser import Browser, ColorScheme, serve_directory
from .simulator.build import fetch_npm_package

#: The accessibility checker.
AXE_PACKAGE: Final = "axe-core@4.14.2"
#: A phone and a desktop.
_VIEWPORT_SIZES: Final = ((390, 844), (1440, 900))
#: Maps `prefers-color-scheme` values to the theme's scheme names.
_COLOR_SCHEMES: Final[dict[ColorScheme, str]] = {"light": "default", "dark": "slate"}
ACCESSIBILITY_CHECK_SCRIPT: Final = """\
axe.run({ iframes: false, resultTypes: ['violations'] }).then(found =>
  found.violations.map(({ id, help, nodes }) =>
    `${help} (${id}): ${nodes.slice(0, 3).map(node => node.target).join(', ')}`))"""
_EXTERNAL_RESOURCES_SCRIPT: Final = """\
performance.getEntriesByType('resource').map(entry => entry.name)
  .filter(name => !name.startsWith(location.origin))"""
#: Lists the table rows that fill most of the window, usually because of a squeezed column.
_FIND_TALL_TABLE_ROWS_SCRIPT: Final = """[...document.querySelectorAll('tr')]
  .filter(row => row.offsetHeight > 0.6 * innerHeight)
  .map(row => `${row.offsetHeight} pixels tall: ${row.cells[0].textContent.slice(0, 40)}`)"""
_ANIMATIONS_DONE_SCRIPT: Final = """\
new Promise(done => requestAnimationFrame(() => requestAnimationFrame(() =>
  done(document.getAnimations().every(each => each.playState !== 'running')))))"""


class _LinkParser(HTMLParser):
    """The links and anchors of a page."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.links: set[str] = set()
        self.anchors = {""}
        self.feed(path.read_text(encoding="utf-8"))

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if value and name in ("href", "src", "data-src"):
                self.links.add(value)
            elif value and name == "id":
                self.anchors.add(value)


def list_pages(site: Path) -> list[str]:
    """Return the paths of all pages, relative to the site."""
    return sorted(path.relative_to(site).as_posix() for path in site.rglob("*.html"))


def dead_links(site: Path) -> Iterator[str]:
    """Yield broken links and anchors."""
    pages = {name: _LinkParser(site / name) for name in list_pages(site)}
    for name, page in pages.items():
        for link in sorted(page.links):
            parts = urlsplit(link)
            if parts.scheme:
                continue
            location = Path(name).parent / unquote(parts.path) if parts.path else name
            target = os.path.normpath(location)
            # A link that leaves the site's directory would only work if the site is served at the
            # root.
            if target.startswith(("..", "/")) or not (site / target).is_file():
                yield f"{name}: there is no {link}"
            elif target in pages and unquote(parts.fragment) not in pages[target].anchors:
                yield f"{name}: there is no anchor {link}"


def check_in_browser(site: Path, pages: Iterable[str]) -> Iterator[str]:
    """Yield the problems of each page at phone and desktop sizes, in light and dark mode."""
    with tempfile.TemporaryDirectory() as directory:
        axe = (fetch_npm_package(AXE_PACKAGE, Path(directory)) / "axe.min.js").read_text(
            encoding="utf-8"
        )
    with serve_directory(site) as address, Browser() as browser:
        browser.page.emulate_media(reduced_motion="reduce")
        for name in pages:
            browser.page.goto(address + name)
            browser.page.evaluate(axe)
            for (width, height), scheme in product(_VIEWPORT_SIZES, _COLOR_SCHEMES):
                browser.resize(width, height)
                for problem in _check_page(browser, width, scheme):
                    yield f"{name}, {width} pixels, {scheme}: {problem}"


def _check_page(browser: Browser, width: int, scheme: ColorScheme) -> Iterator[str]:
    browser.page.emulate_media(color_scheme=scheme)
    # The simulator is a page without the theme.
    browser.wait_until_truthy(
        f"[undefined, '{_COLOR_SCHEMES[scheme]}'].includes(document.body.dataset.mdColorScheme)"
    )
    # Wait for transitions to end, to avoid checking intermediate colors.
    browser.wait_until_truthy(_ANIMATIONS_DONE_SCRIPT)
    needed = browser.page.evaluate("document.documentElement.scrollWidth")
    if needed > width:
        yield f"scrolls sideways, since it needs {needed} pixels"
    yield from (
        f"a table row is {row}" for row in browser.page.evaluate(_FIND_TALL_TABLE_ROWS_SCRIPT)
    )
    yield from browser.page.evaluate(ACCESSIBILITY_CHECK_SCRIPT)
    yield from (f"loads {name}" for name in browser.page.evaluate(_EXTERNAL_RESOURCES_SCRIPT))
    yield from browser.page_errors
    browser.page_errors.clear()
