"""Layout and keyboard checks that the page must pass at every window size."""

from typing import Final

import pytest

from clustrio.tools.dev.browser import Browser, ColorScheme

_BACKGROUND_COLORS: Final[dict[ColorScheme, str]] = {
    "light": "rgb(251, 250, 246)",
    "dark": "rgb(19, 20, 23)",
}

#: The widths and color schemes to check.
VIEWPORTS: Final = [(width, scheme) for width in (1440, 1024, 390) for scheme in _BACKGROUND_COLORS]

for_each_viewport = pytest.mark.parametrize(("width", "scheme"), VIEWPORTS)


def check_layout(browser: Browser, width: int, scheme: ColorScheme) -> None:
    """Assert that the page fits a window of this width, in light or dark mode."""
    browser.resize(width, 900)
    browser.page.emulate_media(color_scheme=scheme)
    browser.wait_until_truthy("new Promise(done => requestAnimationFrame(() => done(true)))")
    # A busy browser may need more than one frame to redraw the ring.
    browser.wait_until_truthy(f"document.documentElement.scrollWidth <= {width}")
    # Every node must be inside the ring's drawing area, so that none overlaps the toolbar.
    outside = browser.page.evaluate(
        """(() => { const ring = document.querySelector('#ring').getBoundingClientRect();
        return [...document.querySelectorAll('.node .disc')].map(e => e.getBoundingClientRect())
          .filter(r => r.left < ring.left || r.right > ring.right || r.top < ring.top
            || r.bottom > ring.bottom).length; })()"""
    )
    assert outside == 0
    assert (
        browser.page.evaluate("getComputedStyle(document.body).backgroundColor")
        == _BACKGROUND_COLORS[scheme]
    )


def select_node_with_keyboard(browser: Browser) -> str:
    """Focus the ring with Tab, move to the next node with an arrow key, and return that node's
    number.
    """
    browser.page.evaluate("document.activeElement.blur()")
    for _ in range(60):
        browser.page.keyboard.press("Tab")
        if browser.page.evaluate("document.activeElement.matches('.node')"):
            break
    start = browser.page.evaluate("document.activeElement.dataset.n")
    browser.page.keyboard.press("ArrowRight")
    picked = str(browser.page.evaluate("document.activeElement.dataset.n"))
    assert picked != start
    return picked
