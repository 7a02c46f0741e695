"""A page in the system's Chromium, controlled with Playwright, and a web server for static files.

Playwright is large, so `make install` leaves it out, and this module only imports it on first use.
"""

import shutil
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal, Self

if TYPE_CHECKING:
    from playwright.sync_api import ConsoleMessage

#: The headless shell is preferred because it has no UI and uses a third of the CPU time.
_CHROMIUM_EXECUTABLES: Final = ("chromium-headless-shell", "chromium", "chromium-browser")
_CHROMIUM_PATH: Final = next(filter(None, map(shutil.which, _CHROMIUM_EXECUTABLES)), None)
HAS_BROWSER: Final = _CHROMIUM_PATH is not None and find_spec("playwright") is not None
BROWSER_REQUIREMENTS: Final = "Chromium (apt-get install chromium) and Playwright (make playwright)"
_WAIT_TIMEOUT_S: Final = 50.0

ColorScheme = Literal["light", "dark"]


class _QuietRequestHandler(SimpleHTTPRequestHandler):
    """A file handler that doesn't log requests."""

    def log_message(self, *args: object) -> None:
        pass

    def handle(self) -> None:
        # A browser that leaves a page closes its connections.
        with suppress(ConnectionError):
            super().handle()


class _Server(ThreadingHTTPServer):
    #: On a busy machine, a browser connects faster than connections are accepted.
    request_queue_size = 128


@contextmanager
def serve_directory(directory: Path) -> Iterator[str]:
    """Serve a directory over HTTP and yield its URL."""
    with _Server(
        ("127.0.0.1", 0), partial(_QuietRequestHandler, directory=str(directory))
    ) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/"
        finally:
            server.shutdown()


class Browser:
    """A context manager for one page in a dedicated browser process.

    Playwright occupies the thread's asyncio event loop, so only one can be open at a time.
    """

    def __init__(self) -> None:
        from playwright.sync_api import sync_playwright

        assert _CHROMIUM_PATH is not None
        #: Uncaught exceptions, and the console's errors and warnings, such as failed requests.
        self.page_errors: list[str] = []
        with ExitStack() as stack:
            chromium = stack.enter_context(sync_playwright()).chromium
            process = chromium.launch(executable_path=_CHROMIUM_PATH, args=["--disable-gpu"])
            self.page = stack.enter_context(process).new_page()
            self.page.set_default_timeout(_WAIT_TIMEOUT_S * 1000)
            self.page.on("pageerror", lambda error: self.page_errors.append(str(error)))
            self.page.on("console", self._record_console_message)
            self.resize(1440, 900)
            self._resources = stack.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._resources.close()

    def _record_console_message(self, message: ConsoleMessage) -> None:
        if message.type in ("error", "warning"):
            self.page_errors.append(f"{message.text} {message.location['url']}")

    def resize(self, width: int, height: int) -> None:
        """Set the viewport size."""
        self.page.set_viewport_size({"width": width, "height": height})

    def text(self, selector: str) -> str:
        """Return the text of the first matching element, or an empty string if there is none."""
        return next(iter(self.texts(selector)), "")

    def texts(self, selector: str) -> list[str]:
        """Return the text of every matching element."""
        return [" ".join(text.split()) for text in self.page.locator(selector).all_text_contents()]

    def wait_until_truthy(self, expression: str, timeout_s: float = _WAIT_TIMEOUT_S) -> None:
        """Wait until a JavaScript expression is truthy, or is a promise of a truthy value.

        Playwright's `wait_for_function` stops polling when it gets a promise, whatever its value.
        """
        deadline_s = time.monotonic() + timeout_s
        while not self._is_truthy(expression):
            assert time.monotonic() < deadline_s, (
                f"timed out waiting for: {expression}\n{self.page_errors}"
            )
            time.sleep(0.05)

    def _is_truthy(self, expression: str) -> bool:
        """Evaluate a condition. Return False if the page follows a link in the meantime."""
        from playwright.sync_api import Error

        try:
            return bool(self.page.evaluate(f"Promise.resolve({expression}).then(Boolean)"))
        except Error as failure:
            if "Execution context was destroyed" not in failure.message:
                raise
            return False
