"""CLUSTER subcommands that report this node's view of the cluster."""

from ..cluster_mode import Cluster, MigrationTasks, ask, views
from ..dispatch.registry import command, since
from ..dispatch.session import Session
from ..errors import CommandError
from ..resp.encoder import bulk, bulk_array
from .cluster_requests import CLUSTER_TOPOLOGY_FLAGS, decode_node_id, execute_cluster_request


@command("CLUSTER NODES", CLUSTER_TOPOLOGY_FLAGS)
@since("3.0.0", "O(N) in the number of nodes", tips="nondeterministic_output")
def cluster_nodes(session: Session, args: list[bytes], cluster: Cluster) -> bytes:
    """Lists all nodes, in the format of nodes.conf."""
    text = views.format_cluster_nodes(cluster.core, cluster.routing.client_view_options(session))
    return session.encoder.verbatim(text.encode())


@command("CLUSTER SLOTS", CLUSTER_TOPOLOGY_FLAGS)
@since(
    "3.0.0",
    "O(N) in the number of nodes",
    tips="nondeterministic_output",
    deprecated=("7.0.0", "`CLUSTER SHARDS`"),
)
def cluster_slots(session: Session, args: list[bytes], cluster: Cluster) -> bytes:
    """Lists the slot ranges, each with its primary and its replicas."""
    return cluster.topology_replies.slots(
        session.encoder, cluster.routing.client_view_options(session)
    )


@command("CLUSTER SHARDS", CLUSTER_TOPOLOGY_FLAGS)
@since("7.0.0", "O(N) in the number of nodes", tips="nondeterministic_output")
def cluster_shards(session: Session, args: list[bytes], cluster: Cluster) -> bytes:
    """Lists the shards with their slots and nodes."""
    return cluster.topology_replies.shards(
        session.encoder, cluster.routing.client_view_options(session)
    )


@command("CLUSTER LINKS", CLUSTER_TOPOLOGY_FLAGS)
@since("7.0.0", "O(N) in the number of nodes", tips="nondeterministic_output")
def cluster_links(session: Session, args: list[bytes], cluster: Cluster) -> bytes:
    """Lists the connections of the cluster bus."""
    return session.encoder.encode(views.links_view(cluster.core, cluster.buffered_bytes_by_link()))


@command("CLUSTER INFO", CLUSTER_TOPOLOGY_FLAGS)
@since("3.0.0", tips="nondeterministic_output")
def cluster_info(
    session: Session, args: list[bytes], cluster: Cluster, tasks: MigrationTasks
) -> bytes:
    """Returns the state of the cluster: slots, nodes, epochs, messages."""
    text = cluster.info_text()
    migration = tasks.info_fields()
    text += "".join(f"{name}:{value}\r\n" for name, value in migration.items())
    return session.encoder.verbatim(text.encode())


@command("CLUSTER MYID", CLUSTER_TOPOLOGY_FLAGS)
@since("3.0.0")
def my_id(session: Session, args: list[bytes], cluster: Cluster) -> bytes:
    """Returns the ID of this node."""
    return bulk(cluster.core.node_id.encode())


@command("CLUSTER MYSHARDID", CLUSTER_TOPOLOGY_FLAGS)
@since("7.2.0", tips="nondeterministic_output")
def cluster_myshardid(session: Session, args: list[bytes], cluster: Cluster) -> bytes:
    """Returns the ID of this node's shard."""
    return bulk(cluster.core.view.myself.shard_id.encode())


def _cluster_replicas_reply(session: Session, args: list[bytes], cluster: Cluster) -> bytes:
    node_id = decode_node_id(args[2])
    node = cluster.core.view.find_member(node_id)
    if node is None:
        raise CommandError(b"ERR Unknown node %b" % args[2])
    if node.is_replica:
        raise CommandError(b"ERR The specified node is not a master")
    lines = views.format_cluster_replicas(
        cluster.core, node_id, cluster.routing.client_view_options(session)
    )
    return bulk_array([line.encode() for line in lines])


@command("CLUSTER REPLICAS node-id", "admin loading stale")
@since("5.0.0", "O(N) in the number of replicas", tips="nondeterministic_output")
def cluster_replicas(session: Session, args: list[bytes], cluster: Cluster) -> bytes:
    """Lists the replicas of a primary."""
    return _cluster_replicas_reply(session, args, cluster)


@command("CLUSTER SLAVES node-id", "admin loading stale")
@since(
    "3.0.0",
    "O(N) in the number of replicas",
    tips="nondeterministic_output",
    deprecated=("5.0.0", "`CLUSTER REPLICAS`"),
)
def cluster_slaves(session: Session, args: list[bytes], cluster: Cluster) -> bytes:
    """Lists the replicas of a primary: the old name of CLUSTER REPLICAS."""
    return _cluster_replicas_reply(session, args, cluster)


@command("CLUSTER COUNT-FAILURE-REPORTS node-id", "admin loading stale")
@since("3.0.0", "O(N) in the number of reports", tips="nondeterministic_output")
def count_failure_reports(session: Session, args: list[bytes], cluster: Cluster) -> bytes:
    """Counts the recent reports that a node is failing."""
    return execute_cluster_request(
        session, ask.CountFailureReports(decode_node_id(args[2])), cluster
    )
