"""The mark of tests that open a page in a browser."""

import pytest

from clustrio.tools.dev.browser import BROWSER_REQUIREMENTS, HAS_BROWSER

requires_browser = pytest.mark.skipif(not HAS_BROWSER, reason=f"needs {BROWSER_REQUIREMENTS}")
