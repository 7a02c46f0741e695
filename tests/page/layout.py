"""What must hold for the page in every window."""

from typing import Final

import pytest

from clustrio.tools.dev.browser import Browser

_PAPER: Final = {"light": "rgb(251, 250, 246)", "dark": "rgb(19, 20, 23)"}

#: The widths and color schemes to check.
VIEWPORTS: Final = [(width, scheme) for width in (1440, 1024, 390) for scheme in _PAPER]

in_any_window = pytest.mark.parametrize(("width", "scheme"), VIEWPORTS)


def check_layout(browser: Browser, width: int, scheme: str) -> None:
    """The page fits into a window of this width, in light or dark mode."""
    browser.resize(width, 900)
    browser.prefer(prefers_color_scheme=scheme)
    browser.wait("new Promise(done => requestAnimationFrame(() => done(true)))")
    # A busy browser may need more than one frame to draw the ring anew.
    browser.wait(f"document.documentElement.scrollWidth <= {width}")
    # Every node is inside the picture, and nothing lies on the tools.
    outside = browser.evaluate(
        """(() => { const ring = document.querySelector('#ring').getBoundingClientRect();
        return [...document.querySelectorAll('.node .disc')].map(e => e.getBoundingClientRect())
          .filter(r => r.left < ring.left || r.right > ring.right || r.top < ring.top
            || r.bottom > ring.bottom).length; })()"""
    )
    assert outside == 0
    assert browser.evaluate("getComputedStyle(document.body).backgroundColor") == _PAPER[scheme]


def pick_with_keyboard(browser: Browser) -> str:
    """Go to the ring with Tab, and to the next node with an arrow; returns its number."""
    browser.evaluate("document.activeElement.blur()")
    for _ in range(60):
        browser.press("Tab")
        if browser.evaluate("document.activeElement.matches('.node')"):
            break
    start = browser.evaluate("document.activeElement.dataset.n")
    browser.press("ArrowRight")
    picked = str(browser.evaluate("document.activeElement.dataset.n"))
    assert picked != start
    return picked
