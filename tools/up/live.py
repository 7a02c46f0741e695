"""The live terminal view that `clustrio up` displays."""

import sys

from ...node.platforms import detaching
from ...slots.address import Address as NodeAddress
from ..admin.connection import ConnectionOptions
from ..admin.topology import Cluster
from ..common.argument_parsing import program_command
from ..common.urls import redact_credentials
from ..discovery.control_address import ControlAddress
from ..discovery.remote import RemoteCluster
from ..local.cluster import LocalCluster

_REFRESH_INTERVAL_S = 0.5
#: On a busy machine, a node may need a second to answer.
_NODE_REPLY_TIMEOUT_S = 2.0


def show_live_view(cluster: LocalCluster, control: ControlAddress) -> None:
    """Show the cluster until the user quits; without a terminal, wait for a signal."""
    if not (sys.stdout.isatty() and sys.stdin.isatty()):
        detaching.wait_for_interrupt()
    # Importing prompt_toolkit is slow, so only do it if there is a terminal.
    from ..admin.live_view import LiveView

    node = cluster.nodes[0]
    with Cluster(
        NodeAddress(node.host, node.port),
        ConnectionOptions(password=cluster.password, timeout_s=_NODE_REPLY_TIMEOUT_S),
    ) as topology:
        name = program_command()
        notes = (
            f"live page: {control.page_url}",
            f"prompt: {name} cli",
            redact_credentials(cluster.url),
        )
        LiveView(topology, _REFRESH_INTERVAL_S, RemoteCluster(control), notes).run()
