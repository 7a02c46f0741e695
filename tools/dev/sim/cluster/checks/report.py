"""Collects the violations that the checks find during a run."""

from collections.abc import Iterator
from contextlib import contextmanager

from clustrio.node.safeguards import NO_SAFEGUARDS

from ...common.verdict import LimitReached, RunError, Violation
from ..cluster import Cluster
from .known_limits import KnownLimit


class ViolationReporter:
    """Ends the run at the first violation."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._limit: KnownLimit | None = None
        self._errors: list[RunError] = []

    def fail_job(self, invariant: str, text: str) -> None:
        """End the run at its next event. An exception raised here could be caught by a node."""
        if self._cluster.safeguards == NO_SAFEGUARDS:
            return  # Like Redis, a test cluster makes none of these guarantees.
        if self._limit is None:
            self._errors.append(Violation(invariant, text))
        else:
            self._errors.append(LimitReached(self._limit.value, f"{invariant}: {text}"))
        self._cluster.log_line("app", f"== violation of '{invariant}': {text}")
        self._cluster.call_at(self._cluster.now, self._stop)

    def _stop(self) -> None:
        # A limit must not hide a bug that was found in the same step.
        raise min(self._errors, key=lambda error: not error.verdict.is_failure)

    @contextmanager
    def attribute_to(self, limit: KnownLimit | None) -> Iterator[None]:
        """Report the violations in this block as a known limit, if its cause was observed."""
        self._limit = limit
        try:
            yield
        finally:
            self._limit = None
