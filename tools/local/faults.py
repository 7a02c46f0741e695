"""`Fault`: the value that `Server` and `LocalCluster` return for a fault that can be undone."""

from collections.abc import Callable
from typing import Any


class Fault[NodeT_co]:
    """An injected fault, which is already in effect.

    To undo it, use it in a `with` statement, or call `undo()`:

    ```python
    with cluster.kill(1) as node:
        cluster.wait_for_failover(node)
    ```

    The methods of `LocalCluster` accept a fault in place of the node that it affects.
    """

    def __init__(
        self,
        node: NodeT_co,
        undo: Callable[[], object],
        check_fired: Callable[[], object] = lambda: None,
    ) -> None:
        #: The affected `Node` or `Server`, or None if the fault has no single node.
        self.node = node
        self._undo: Callable[[], object] | None = undo
        self._check_fired = check_fired

    def __repr__(self) -> str:
        return f"<fault of {self.node}>"

    def undo(self) -> None:
        """Remove the fault, without waiting for a cluster to recover. This method is idempotent."""
        undo = self._undo
        self._undo = None
        if undo is not None:
            undo()

    def __enter__(self) -> NodeT_co:
        return self.node

    def __exit__(self, error_type: object, *exc_info: object) -> None:
        self.undo()
        # An exception may have ended the block early, and must not be hidden.
        if error_type is None:
            self._check_fired()


def check_fired(fault: Fault[Any]) -> None:
    """Raise LocalServerError if a scripted reply was never used, as the end of its block does."""
    fault._check_fired()
