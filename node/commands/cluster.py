"""CLUSTER subcommands for membership and roles, plus READONLY, READWRITE and ASKING."""

from typing import Final

from ...slots.address import is_hostname
from ..callbacks import do_nothing
from ..cluster_mode import Cluster, ask
from ..config.syntax import decode_lossless
from ..core.call.call import parse_int_or_raise
from ..dispatch.checks import ClusterAwareClient
from ..dispatch.clients import Clients
from ..dispatch.parts import NodeParts
from ..dispatch.registry import command_group, since
from ..dispatch.session import ClientKind, Session, Wait
from ..errors import SYNTAX_ERROR, CommandError, subcommand_syntax_error, wrong_arity
from ..replication.rejections import ReadonlyMode, RedirectCapability
from ..replication.shutdown import Shutdown
from ..resp.encoder import OK
from ..values.numbers import parse_integer
from .cluster_requests import CLUSTER_ADMIN_FLAGS, decode_node_id, execute_cluster_request
from .container_commands import declare_container_command

command = command_group("cluster")

_PORT_MAX: Final = 65_535

declare_container_command("CLUSTER", "Manages the cluster.", "3.0.0", "5.0.0", group="cluster")


@command("CLUSTER MEET ip port:integer [cluster-bus-port:integer]", CLUSTER_ADMIN_FLAGS)
@since("3.0.0")
def cluster_meet(session: Session, args: list[bytes], cluster: Cluster, clients: Clients) -> bytes:
    """Connects to another node by IP address or host name, and joins the two clusters."""
    if len(args) > 5:
        raise wrong_arity("cluster|meet")
    port = parse_integer(args[3])
    if port is None:
        raise CommandError(b"ERR Invalid base port specified: %b" % args[3])
    bus_port = port + 10_000
    if len(args) == 5:
        given = parse_integer(args[4])
        if given is None:
            raise CommandError(b"ERR Invalid bus port specified: %b" % args[4])
        bus_port = given
    invalid_address = b"ERR Invalid node address specified: %b:%b" % (args[2], args[3])
    if not (0 < port <= _PORT_MAX and 0 < bus_port <= _PORT_MAX):
        raise CommandError(invalid_address)
    host = decode_lossless(args[2])
    if not is_hostname(host) or not session.may_block:
        return execute_cluster_request(session, ask.MeetNode(host, port, bus_port), cluster)
    wait = Wait(do_nothing)

    def on_found(ip: str) -> None:
        if session.current_wait is not wait:
            return  # The client has disconnected.
        try:
            if not ip:
                raise CommandError(invalid_address)
            reply = execute_cluster_request(session, ask.MeetNode(ip, port, bus_port), cluster)
        except CommandError as failure:
            clients.unpark(session, failure)
        else:
            clients.unpark(session, reply)

    cluster.resolve_hostname(host, on_found)
    return clients.park(session, wait)


@command("CLUSTER FORGET node-id", CLUSTER_ADMIN_FLAGS)
@since("3.0.0")
def cluster_forget(session: Session, args: list[bytes], cluster: Cluster) -> bytes:
    """Removes a node from this node's view, and blocks it for a minute."""
    return execute_cluster_request(session, ask.ForgetNode(decode_node_id(args[2])), cluster)


@command("CLUSTER REPLICATE node-id|no-one:(NO ONE)", CLUSTER_ADMIN_FLAGS, arity=-3)
@since("3.0.0")
def cluster_replicate(session: Session, args: list[bytes], cluster: Cluster) -> bytes:
    """Makes this node a replica of a primary, or an empty primary."""
    if len(args) > 4 or (len(args) == 4 and [arg.upper() for arg in args[2:]] != [b"NO", b"ONE"]):
        raise subcommand_syntax_error("CLUSTER", args[1])
    primary_id = decode_node_id(args[2]) if len(args) == 3 else None
    return execute_cluster_request(session, ask.Replicate(primary_id), cluster)


@command("CLUSTER FAILOVER [FORCE|TAKEOVER]", CLUSTER_ADMIN_FLAGS)
@since("3.0.0")
def cluster_failover(
    session: Session, args: list[bytes], cluster: Cluster, shutdown: Shutdown
) -> bytes:
    """Makes this replica take over from its primary."""
    if len(args) == 5 and args[3].upper() == b"REPLICAID":
        # A primary that is shutting down sends this request via the replication stream. Every
        # replica receives it, but only the named replica acts on it.
        if session.kind is not ClientKind.MASTER or args[2].upper() != b"FORCE":
            raise SYNTAX_ERROR
        if args[4].decode("latin-1") != cluster.routing_state.my_id or shutdown.is_in_progress:
            return OK
        return execute_cluster_request(session, ask.Failover(force=True), cluster)
    if len(args) > 3:
        raise subcommand_syntax_error("CLUSTER", args[1])
    mode = args[2].upper() if len(args) == 3 else b""
    if mode not in (b"", b"FORCE", b"TAKEOVER"):
        raise SYNTAX_ERROR
    request = ask.Failover(force=mode != b"", takeover=mode == b"TAKEOVER")
    return execute_cluster_request(session, request, cluster)


@command("CLUSTER RESET [HARD|SOFT]", "admin noscript stale")
@since("3.0.0", "O(N) in the number of nodes")
def cluster_reset(session: Session, args: list[bytes], cluster: Cluster) -> bytes:
    """Resets this node and removes all other nodes from its view."""
    if len(args) > 3:
        raise subcommand_syntax_error("CLUSTER", args[1])
    mode = args[2].upper() if len(args) == 3 else b"SOFT"
    if mode not in (b"HARD", b"SOFT"):
        raise SYNTAX_ERROR
    return execute_cluster_request(session, ask.Reset(hard=mode == b"HARD"), cluster)


@command("CLUSTER BUMPEPOCH", CLUSTER_ADMIN_FLAGS)
@since("3.0.0", tips="nondeterministic_output")
def bump_epoch(session: Session, args: list[bytes], cluster: Cluster) -> bytes:
    """Gives this node the highest config epoch, without an election."""
    return execute_cluster_request(session, ask.BumpEpoch(), cluster)


@command("CLUSTER SET-CONFIG-EPOCH config-epoch:integer", CLUSTER_ADMIN_FLAGS)
@since("3.0.0")
def set_config_epoch(session: Session, args: list[bytes], cluster: Cluster) -> bytes:
    """Sets the config epoch of a new node."""
    epoch = parse_int_or_raise(args[2])
    return execute_cluster_request(session, ask.SetConfigEpoch(epoch), cluster)


@command("CLUSTER SAVECONFIG", CLUSTER_ADMIN_FLAGS)
@since("3.0.0")
def save_config(session: Session, args: list[bytes], cluster: Cluster) -> bytes:
    """Saves nodes.conf."""
    reason = cluster.nodes_conf.try_save()
    if reason:
        session.context.log.warning(f"CLUSTER SAVECONFIG failed: {reason}")
        raise CommandError(b"ERR error saving the cluster node config: " + reason.encode())
    return OK


@command("CLUSTER MARKBACKUP", "admin noscript stale")
@since("0.1.0")
def mark_backup(session: Session, args: list[bytes], cluster: Cluster) -> bytes:
    """Records that a backup of the cluster has just finished. (Beta. Not available in Redis.)"""
    cluster.nodes_conf.record_backup(session.context.clock.now_ms // 1000)
    return OK


# --- the client's mode ---------------------------------------------------------------------------


@command("ASKING", "fast", categories="connection")
@since("3.0.0")
def asking(session: Session, args: list[bytes], cluster: Cluster) -> bytes:
    """Allows the next request to use a slot that is being imported."""
    session.asking = True
    if ClusterAwareClient not in session.features:
        session.start_feature(ClusterAwareClient())
    return OK


def _require_cluster_or_redirect_capa(session: Session, parts: NodeParts) -> None:
    """Raise an error unless cluster mode is on or the client sent CLIENT CAPA REDIRECT."""
    if RedirectCapability not in session.features:
        parts[Cluster]


@command("READONLY", "loading stale fast", categories="connection")
@since("3.0.0")
def readonly(session: Session, args: list[bytes], parts: NodeParts) -> bytes:
    """Allows this client to read from a replica."""
    _require_cluster_or_redirect_capa(session, parts)
    session.start_feature(ReadonlyMode())
    session.is_readonly = True
    session.start_feature(ClusterAwareClient())
    return OK


@command("READWRITE", "loading stale fast", categories="connection")
@since("3.0.0")
def readwrite(session: Session, args: list[bytes], parts: NodeParts) -> bytes:
    """Redirects this client's reads to the primary again."""
    _require_cluster_or_redirect_capa(session, parts)
    session.stop_feature(ReadonlyMode)
    session.start_feature(ClusterAwareClient())
    return OK
