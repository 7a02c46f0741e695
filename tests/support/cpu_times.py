"""`--cpu-times`: record the CPU time of each test, including that of the processes it uses.

Unlike `--durations`, this barely depends on the machine's load. A shared fixture counts toward the
first test that uses it, and processes that detach from their parents aren't counted.
"""

import os
import time
from collections import Counter
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path

import pytest

_LISTED_COUNT = 25


def _descendants_cpu_ticks(pid: int) -> int:
    """Return the CPU time of a process's running descendants, and of those they have waited for."""
    ticks = 0
    # Threads and processes can exit at any moment.
    with suppress(OSError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):
                for child in map(int, (thread / "children").read_bytes().split()):
                    fields = Path(f"/proc/{child}/stat").read_bytes().rpartition(b")")[2].split()
                    ticks += sum(map(int, fields[11:15])) + _descendants_cpu_ticks(child)
    return ticks


def _cpu_time_s() -> float:
    times = os.times()
    running_s = _descendants_cpu_ticks(os.getpid()) / os.sysconf("SC_CLK_TCK")
    return time.process_time() + times.children_user + times.children_system + running_s


class CpuTimes:
    """A plugin that appends a line for each test to a file: its CPU seconds, a tab and its ID."""

    def __init__(self, config: pytest.Config) -> None:
        self._path = Path(config.option.cpu_times).absolute()
        if not hasattr(config, "workerinput"):
            self._path.parent.mkdir(parents=True, exist_ok=True)
            self._path.write_bytes(b"")

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Generator[None, object, object]:
        before_s = _cpu_time_s()
        result = yield
        with self._path.open("a", encoding="utf-8") as file:
            file.write(f"{max(0, _cpu_time_s() - before_s):.3f}\t{item.nodeid}\n")
        return result

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        rows = [line.split("\t", 1) for line in self._path.read_text(encoding="utf-8").splitlines()]
        for title, separator in (("tests", "["), ("files", "::")):
            totals_ms: Counter[str] = Counter()
            for seconds, test_id in rows:
                totals_ms[test_id.partition(separator)[0]] += round(float(seconds) * 1000)
            total_s = totals_ms.total() / 1000
            terminalreporter.section(f"most expensive {title}, of {total_s:.0f} CPU seconds")
            for name, time_ms in totals_ms.most_common(_LISTED_COUNT):
                terminalreporter.write_line(f"{time_ms / 1000:7.1f} {name}")
