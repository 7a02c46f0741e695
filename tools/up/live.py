"""The live terminal view that `clustrio up` displays."""

import sys

from ...node.platforms import detaching
from ...slots.address import Address as NodeAddress
from ..admin.connection import Access
from ..admin.topology import Cluster
from ..common.parsing import own_command
from ..local.cluster import LocalCluster
from ..local.control_address import ControlAddress
from ..local.remote import RemoteCluster

_INTERVAL_S = 0.5
#: On a busy machine, a node may need a second to answer.
_PATIENCE_S = 2.0


def watch(cluster: LocalCluster, control: ControlAddress) -> None:
    """Show the cluster until the user quits; without a terminal, wait for a signal."""
    if not (sys.stdout.isatty() and sys.stdin.isatty()):
        detaching.wait_for_interrupt()
    # Importing prompt_toolkit is slow, so only do it if there is a terminal.
    from ..admin.live_view import LiveView

    node = cluster.nodes[0]
    with Cluster(NodeAddress(node.host, node.port), Access(timeout_s=_PATIENCE_S)) as seen:
        name = own_command()
        notes = (f"live page: {control.page}", f"prompt: {name} cli", cluster.url)
        LiveView(seen, _INTERVAL_S, RemoteCluster(control), notes).run()
