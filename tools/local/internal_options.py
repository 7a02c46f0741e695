"""Options of `LocalCluster` for Clustrio's own tools and tests. They are not public API."""

from collections.abc import Callable

from attrs import frozen

from .views import NodeView


@frozen(kw_only=True)
class InternalOptions:
    """The options that `with_internal_options()` gives to a `LocalCluster`."""

    #: Route traffic through the relay, which is required for injecting network faults.
    uses_relay: bool = True
    #: Let clients bypass the relay, so that network faults only affect links between nodes. This
    #: requires the mode "processes".
    clients_bypass_relay: bool = False
    #: Make the nodes report their gossip decisions (see `observe/reports.py`).
    reports_gossip_events: bool = False
    #: Use settings for tests: no snapshots, no sync delay, DEBUG enabled.
    uses_test_presets: bool = True
    #: The node timeout if none is requested. It is increased on a busy machine.
    default_node_timeout_ms: int = 1000
    #: After a start, or a reset that restarts the nodes, wait until they vote in a fast failover.
    waits_for_fast_failover: bool = False
    #: Called during startup with the view of each polled node and the total number of nodes.
    on_startup_poll: Callable[[NodeView, int], None] | None = None

    @property
    def relays_clients(self) -> bool:
        """Whether client connections go through the relay."""
        return self.uses_relay and not self.clients_bypass_relay
