"""The implementation of `wait_for_replicas()`, for cluster nodes and Sentinel's servers."""

from collections.abc import Callable

from ..common.polling import poll_until
from ..common.replicas import ReplicationCheckpoint
from ..common.wire import Reply
from .errors import WaitTimeoutError
from .system_load import busy_machine_hint, timeout_scale_factor


def wait_for_replicas(name: str, call: Callable[..., Reply], timeout_s: float) -> None:
    """Wait until a primary's connected replicas, and at least one, have all its writes so far."""
    checkpoint = ReplicationCheckpoint(call)
    replica_count = max(1, checkpoint.connected_replica_count)

    def on_pending(_: str, elapsed_s: float) -> None:
        if elapsed_s > timeout_s and elapsed_s > timeout_s * timeout_scale_factor():
            raise WaitTimeoutError(
                f"timed out after {elapsed_s:.1f} s: a replica of {name} is behind or isn't "
                f"connected{busy_machine_hint()}"
            )

    poll_until(lambda: not checkpoint.is_acknowledged_by(replica_count), on_pending)
