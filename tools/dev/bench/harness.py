"""The shared harness of the benchmarks that stop nodes: `crash`, `failover` and `restarts`."""

import argparse
import time
from collections.abc import Callable

from ....slots.hashing import hash_tag_for_slot
from ...common.wire import CallError
from ...local.errors import LocalServerError
from ...local.node import Node
from .report import print_progress


def key_served_by(node: Node) -> str:
    """Return a key in one of the node's slots."""
    return hash_tag_for_slot(next(iter(node.myself().slots))).decode()


def accepts_writes(node: Node, key: str) -> bool:
    """Return whether a SET of the key succeeds on the node."""
    try:
        return node.call("SET", key, "value") == b"OK"
    except CallError:
        return False


class OutageTimer:
    """A stopwatch that starts when it is created, at the moment of a fault."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._started_s = time.perf_counter()

    @property
    def elapsed_s(self) -> float:
        """The seconds since the fault."""
        return time.perf_counter() - self._started_s

    def wait_until_recovered(self, pending: Callable[[], str], *, fast_s: float) -> float:
        """Poll until nothing is pending, and return the seconds since the fault.

        `pending` describes what hasn't happened yet, or returns an empty string. It is called every
        2 ms for the first `fast_s` seconds of the outage, and every 20 ms after that.
        """
        while what := pending():
            if self.elapsed_s > self._timeout_s:
                raise LocalServerError(f"timed out after {self._timeout_s:g} s waiting for {what}")
            time.sleep(0.002 if self.elapsed_s < fast_s else 0.02)
        return self.elapsed_s


def new_parser(name: str, description: str | None) -> argparse.ArgumentParser:
    """Return a parser with the output options that these benchmarks share."""
    parser = argparse.ArgumentParser(
        prog=f"python -m clustrio.tools.dev.bench.{name}", description=description
    )
    parser.add_argument("--markdown", action="store_true", help="print a Markdown table")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    return parser


def run_benchmark(
    benchmark: Callable[[argparse.Namespace], int], options: argparse.Namespace
) -> int:
    """Run a benchmark and return its exit code, or report a cluster error and return 1."""
    try:
        return benchmark(options)
    except (LocalServerError, CallError) as failure:
        print_progress(str(failure))
        return 1
