"""A headless Chromium controlled via the DevTools protocol over pipes, and a web server.

Console errors and failed resource loads are collected in `Browser.page_errors`. Waits poll until a
deadline, and then report the condition that wasn't met.
"""

import base64
import json
import os
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Final, Self

#: The headless shell is preferred because it has no UI and uses a third of the CPU time.
_CHROMIUM_EXECUTABLES: Final = ("chromium-headless-shell", "chromium", "chromium-browser")
CHROMIUM_PATH: Final = next(filter(None, map(shutil.which, _CHROMIUM_EXECUTABLES)), None)
_WAIT_TIMEOUT_S: Final = 50.0
_KEY_CODES: Final = {"Enter": 13, "Tab": 9, "ArrowRight": 39, "ArrowLeft": 37, "Escape": 27}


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
    """A context manager for one page in a dedicated browser process."""

    def __init__(self, width: int = 1440, height: int = 900) -> None:
        assert CHROMIUM_PATH is not None
        self.page_errors: list[str] = []
        # The browser's child processes may still write to the directory briefly after it exits.
        self._profile_directory = tempfile.TemporaryDirectory(
            prefix="clustrio-", ignore_cleanup_errors=True
        )
        theirs_in, ours_out = os.pipe()
        ours_in, theirs_out = os.pipe()
        args = [
            CHROMIUM_PATH,
            "--headless=new",
            "--remote-debugging-pipe",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--no-first-run",
            "--disable-background-networking",
            "--hide-scrollbars",
            f"--user-data-dir={self._profile_directory.name}",
            f"--window-size={width},{height}",
            "about:blank",
        ]
        # The protocol requires file descriptors 3 and 4, so use a shell to redirect the pipes.
        redirected = f'exec "$@" 3<&{theirs_in} 4>&{theirs_out}'
        self._process = subprocess.Popen(
            ["bash", "-c", redirected, "chromium", *args],
            pass_fds=(theirs_in, theirs_out),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        os.close(theirs_in)
        os.close(theirs_out)
        self._devtools_write_pipe = os.fdopen(ours_out, "wb", buffering=0)
        self._devtools_read_pipe = os.fdopen(ours_in, "rb", buffering=0)
        self._read_buffer = b""
        self._last_command_id = 0
        self._devtools_session_id = ""
        target = self.call("Target.createTarget", url="about:blank")["targetId"]
        attached = self.call("Target.attachToTarget", targetId=target, flatten=True)
        self._devtools_session_id = attached["sessionId"]
        for domain in ("Page", "Runtime", "Log"):
            self.call(f"{domain}.enable")
        self.resize(width, height)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._process.terminate()
        self._process.wait(30)
        self._devtools_write_pipe.close()
        self._devtools_read_pipe.close()
        self._profile_directory.cleanup()

    # --- the protocol -----------------------------------------------------------------------

    def call(self, method: str, **parameters: object) -> Any:
        """Send a DevTools command and return its result."""
        self._last_command_id += 1
        number = self._last_command_id
        command = {"id": number, "method": method, "params": parameters}
        if self._devtools_session_id:
            command["sessionId"] = self._devtools_session_id
        self._devtools_write_pipe.write(json.dumps(command).encode() + b"\0")
        while True:
            answer = self._receive()
            if answer.get("id") == number:
                assert "error" not in answer, answer["error"]
                return answer["result"]
            self._record_page_error(answer)

    def _receive(self) -> Any:
        while b"\0" not in self._read_buffer:
            data = self._devtools_read_pipe.read(1 << 20)
            assert data, "the browser exited"
            self._read_buffer += data
        line, _, self._read_buffer = self._read_buffer.partition(b"\0")
        return json.loads(line)

    def _record_page_error(self, event: Mapping[str, Any]) -> None:
        details = event.get("params", {})
        match event.get("method"):
            case "Runtime.exceptionThrown":
                thrown = details["exceptionDetails"]
                self.page_errors.append(
                    str(thrown.get("exception", thrown).get("description", thrown))
                )
            case "Runtime.consoleAPICalled" if details["type"] in ("error", "warning"):
                self.page_errors.append(str(details["args"]))
            case "Log.entryAdded" if details["entry"]["level"] in ("error", "warning"):
                entry = details["entry"]
                self.page_errors.append(f"{entry['text']} {entry.get('url', '')}")

    # --- user actions -----------------------------------------------------------------------------

    def open(self, url: str) -> None:
        """Go to a page."""
        self.call("Page.navigate", url=url)

    def resize(self, width: int, height: int) -> None:
        """Set the viewport size."""
        self.call(
            "Emulation.setDeviceMetricsOverride",
            width=width, height=height, deviceScaleFactor=1, mobile=False,
        )  # fmt: skip

    def emulate_media(self, **features: str) -> None:
        """Emulate media features, such as `prefers_color_scheme="dark"`."""
        requested = [{"name": k.replace("_", "-"), "value": v} for k, v in features.items()]
        self.call("Emulation.setEmulatedMedia", features=requested)

    def evaluate(self, expression: str) -> Any:
        """Evaluate a JavaScript expression and return its value."""
        answer = self.call(
            "Runtime.evaluate", expression=expression, returnByValue=True, awaitPromise=True
        )
        assert "exceptionDetails" not in answer, answer["exceptionDetails"]
        return answer["result"].get("value")

    def text(self, selector: str) -> str:
        """Return the text of the first matching element."""
        found = self.evaluate(f"document.querySelector({json.dumps(selector)})?.textContent ?? ''")
        return " ".join(str(found).replace("\u00a0", " ").split())

    def texts(self, selector: str) -> list[str]:
        """Return the text of every matching element."""
        found = self.evaluate(
            f"[...document.querySelectorAll({json.dumps(selector)})].map(e => e.textContent)"
        )
        return [" ".join(text.replace("\u00a0", " ").split()) for text in found]

    def click(self, selector: str) -> None:
        """Click the center of an element."""
        x, y = self.evaluate(
            f"(() => {{ const e = document.querySelector({json.dumps(selector)});"
            "e.scrollIntoView({block: 'nearest'}); const r = e.getBoundingClientRect();"
            "return [r.x + r.width / 2, r.y + r.height / 2]; })()"
        )
        for kind in ("mousePressed", "mouseReleased"):
            self.call("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=1)

    def press(self, key: str) -> None:
        """Press a key."""
        text = "\r" if key == "Enter" else key
        more: dict[str, object] = {"text": text} if len(text) == 1 else {}
        code = _KEY_CODES.get(key) or ord(key.upper())
        self.call(
            "Input.dispatchKeyEvent", type="keyDown", key=key, windowsVirtualKeyCode=code, **more
        )
        self.call("Input.dispatchKeyEvent", type="keyUp", key=key, windowsVirtualKeyCode=code)

    def type(self, text: str) -> None:
        """Type into the focused element."""
        self.call("Input.insertText", text=text)

    def wait_until_truthy(self, expression: str, timeout_s: float = _WAIT_TIMEOUT_S) -> Any:
        """Wait until a JavaScript expression is truthy, and return its value."""
        deadline_s = time.monotonic() + timeout_s
        # DOM elements can't be serialized, so return true instead.
        asked = f"Promise.resolve({expression}).then(it => it instanceof Element || it)"
        while not (value := self._evaluate_unless_navigating(asked)):
            assert time.monotonic() < deadline_s, (
                f"timed out waiting for: {expression}\n{self.page_errors}"
            )
            time.sleep(0.05)
        return value

    def _evaluate_unless_navigating(self, expression: str) -> Any:
        """Evaluate an expression, and return None if the page navigates in the meantime."""
        try:
            return self.evaluate(expression)
        except AssertionError as failure:
            if "navigated or closed" not in str(failure):
                raise
            return None

    def save_screenshot(self, path: Path) -> None:
        """Save a screenshot."""
        data = self.call("Page.captureScreenshot", format="png")["data"]
        path.write_bytes(base64.b64decode(data))
