"""What has been done to a `LocalCluster` since it was started or reset."""

from ...node.platforms.clocks import monotonic


class ClusterHistory:
    """The injected faults and other actions, for `reset()` and the report of a failed test."""

    def __init__(self) -> None:
        #: The `monotonic()` value at which the cluster became ready after a start or a reset.
        self.started_at_s = 0.0
        #: The `monotonic()` value and the description of each action.
        self.entries: list[tuple[float, str]] = []
        #: The number of actions that a reset can only undo by restarting the nodes.
        self.change_count = 0

    def record_event(self, description: str) -> None:
        """Record an action that doesn't require a restart, such as injecting an error."""
        self.entries.append((monotonic(), description))

    def record_change(self, description: str) -> None:
        """Record an action after which a reset must restart the nodes."""
        self.change_count += 1
        self.record_event(description)

    def clear(self) -> None:
        """Remove all actions."""
        self.entries.clear()
        self.change_count = 0

    def mark_ready(self) -> None:
        """Record that a start or a reset has finished."""
        self.started_at_s = monotonic()
