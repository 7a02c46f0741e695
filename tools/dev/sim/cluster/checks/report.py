"""Collects the violations that the checks find during a run."""

from ...common.verdict import Violation
from ..cluster import Cluster


class ViolationReporter:
    """Ends the run at the first violation."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def fail_job(self, invariant: str, text: str) -> None:
        """End the run at its next event. An exception raised here could be caught by a node."""

        def stop() -> None:
            raise Violation(invariant, text)

        self._cluster.log_line("app", f"== violation of '{invariant}': {text}")
        self._cluster.call_at(self._cluster.now, stop)
