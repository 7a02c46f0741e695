"""Run a server, and count the Python calls of its main thread.

    python -m clustrio.tools.dev.workloads.call_counter [options of clustrio-server]

SIGUSR1 starts counting. SIGUSR2 stops, and writes the calls per second of each function to
`calls.json` in the server's directory.
"""

import json
import signal
import sys
import time
from collections import Counter
from pathlib import Path
from types import FrameType
from typing import Final

from clustrio.node.__main__ import main

COMMAND: Final = (sys.executable, "-m", "clustrio.tools.dev.workloads.call_counter")
REPORT_FILE: Final = "calls.json"


class _CallCounter:
    def __init__(self) -> None:
        self._calls: Counter[str] = Counter()
        self._started_s = 0.0

    def start(self, *_: object) -> None:
        self._calls = Counter()
        self._started_s = time.monotonic()
        sys.setprofile(self._on_event)

    def _on_event(self, frame: FrameType, event: str, _: object) -> None:
        if event == "call":
            self._calls[frame.f_code.co_qualname] += 1

    def report(self, *_: object) -> None:
        sys.setprofile(None)
        seconds = time.monotonic() - self._started_s
        temporary = Path(f"{REPORT_FILE}.tmp")
        rates = {name: count / seconds for name, count in self._calls.most_common()}
        temporary.write_text(json.dumps(rates), encoding="utf-8")
        temporary.replace(REPORT_FILE)


if __name__ == "__main__":
    counter = _CallCounter()
    signal.signal(signal.SIGUSR1, counter.start)
    signal.signal(signal.SIGUSR2, counter.report)
    sys.exit(main())
