"""REPLICAOF and related commands, and the commands that replicas send to their primary."""

from typing import Final

from ..cluster_mode import Cluster, NodeAuthentication, ShardLinks
from ..core.call.call import parse_int_or_raise
from ..dispatch.parts import NodeParts
from ..dispatch.registry import command_group, since
from ..dispatch.session import ClientKind, Session
from ..errors import LOADING, MUST_BE_POSITIVE, NOT_AN_INTEGER, SYNTAX_ERROR, CommandError
from ..info.replication_section import role_reply
from ..persistence.status import AofState, Persistence
from ..replication.failover import FailoverState
from ..replication.primary import ConnectedReplica
from ..replication.state import Replication
from ..replication.waiting import NO_LOCAL_AOF_ERROR
from ..resp.encoder import NO_REPLY, OK, simple_string
from ..values.numbers import parse_integer
from ..values.timeouts import parse_milliseconds_timeout
from .arguments import parse_options
from .cluster_requests import decode_node_id

command = command_group("server")

_PORT_MAX: Final = 65_535
_REPLICAOF_SYNTAX: Final = "host-port:(host port:integer)|no-one:(NO ONE)"
_REPLICAOF_FLAGS: Final = "admin noscript stale no_async_loading"


_DURABLE_SHARD_SYNC_DENIED: Final = CommandError(
    b"ERR This shard is durable, so it can only be replicated by nodes of its cluster that have "
    b"cluster-durable yes, too"
)


def _parse_port(arg: bytes) -> int | None:
    port = parse_integer(arg)
    return port if port is not None and 0 <= port <= _PORT_MAX else None


@command(f"REPLICAOF {_REPLICAOF_SYNTAX}", _REPLICAOF_FLAGS, arity=3)
@since("5.0.0")
def replicaof(session: Session, args: list[bytes], replication: Replication) -> bytes:
    """Makes this server a replica, or with NO ONE a primary."""
    if session.context.config.cluster_enabled:
        raise CommandError(b"ERR REPLICAOF not allowed in cluster mode.")
    if replication.failover.state is not FailoverState.NONE:
        raise CommandError(b"ERR REPLICAOF not allowed while failing over.")
    if args[1].lower() == b"no" and args[2].lower() == b"one":
        if replication.is_replica:
            replication.become_primary()
            session.context.log.notice(
                f"MASTER MODE enabled (user request from '{session.address}')"
            )
        return OK
    if session.kind is ClientKind.REPLICA:
        raise CommandError(b"ERR Command is not valid when client is a replica.")
    port = _parse_port(args[2])
    if port is None:
        raise CommandError(b"ERR Invalid master port")
    host = args[1].decode("utf-8", "surrogateescape")
    current_primary = replication.primary
    if current_primary is not None and (current_primary.host.lower(), current_primary.port) == (
        host.lower(),
        port,
    ):
        return simple_string(b"OK Already connected to specified master")
    replication.replicate_from(host, port)
    session.context.log.notice(
        f"REPLICAOF {host}:{port} enabled (user request from '{session.address}')"
    )
    return OK


@command(f"SLAVEOF {_REPLICAOF_SYNTAX}", _REPLICAOF_FLAGS, arity=3)
@since("1.0.0", deprecated=("5.0.0", "`REPLICAOF`"))
def slaveof(session: Session, args: list[bytes], replication: Replication) -> bytes:
    """Makes this server a replica, or with NO ONE a primary."""
    return replicaof(session, args, replication)


@command("ROLE", "noscript loading stale fast", categories="admin dangerous")
@since("2.8.12")
def role(session: Session, args: list[bytes], replication: Replication) -> bytes:
    """Returns the replication role and its state."""
    return role_reply(replication)


def _check_can_serve_sync(replication: Replication, cluster: Cluster | None) -> None:
    """Raise an error that makes a replica retry later, if this node's data may be outdated."""
    if cluster is not None and not cluster.core.view.availability.has_verified_data:
        raise CommandError(b"NOMASTERLINK Can't SYNC while a replica may have more data")
    if replication.is_replica and not replication.is_link_up:
        raise CommandError(b"NOMASTERLINK Can't SYNC while not connected with my master")


def _replconf_history(session: Session, value: bytes, parts: NodeParts) -> bytes:
    """Reply to REPLCONF history. `value` has the arguments of the replica's next PSYNC."""
    if session.context.clock.is_loading_data:
        raise LOADING
    _check_can_serve_sync(parts[Replication], parts[Cluster])
    replication_id, _, offset = value.partition(b":")
    return simple_string(
        parts[Replication].build_history_reply(replication_id, parse_int_or_raise(offset)).encode()
    )


def _start_sync(
    session: Session, replication_id: bytes, offset: int, parts: NodeParts, *, is_legacy_sync: bool
) -> bytes:
    replication = parts[Replication]
    cluster = parts.get(Cluster)
    if session.kind is ClientKind.REPLICA:
        return NO_REPLY
    _check_can_serve_sync(replication, cluster)
    if session.outbox:
        raise CommandError(b"ERR SYNC and PSYNC are invalid with pending output")
    peer = replication.get_or_create_replica(session)
    if peer.wants_snapshot_without_keys and not peer.supports_eof:
        # A filtered snapshot must be streamed, since it must not replace the snapshot on disk.
        raise CommandError(b"ERR Filtered replica requires EOF capability")
    links = parts.get(ShardLinks)
    if links is not None and not links.may_peer_sync(peer):
        raise _DURABLE_SHARD_SYNC_DENIED
    peer.uses_legacy_sync = is_legacy_sync
    replication.handle_psync(peer, replication_id, offset)
    return NO_REPLY


@command("PSYNC replicationid offset:integer", "admin noscript no_async_loading no_multi", arity=-3)
@since("2.8.0", "O(1) for a partial resync; O(N) for a full sync")
def psync(session: Session, args: list[bytes], replication: Replication, parts: NodeParts) -> bytes:
    """Requests the replication stream; used by replicas."""
    if replication.failover.state is not FailoverState.NONE:
        raise CommandError(b"NOMASTERLINK Can't SYNC while failing over")
    if len(args) > 3 and args[3].lower() == b"failover":
        if not replication.is_replica:
            raise CommandError(b"ERR PSYNC FAILOVER can't be sent to a master.")
        if args[1] != replication.ids.replid:
            raise CommandError(b"ERR PSYNC FAILOVER replid must match my replid.")
        if session.context.config.cluster_enabled:
            # The other nodes would still count this node as a replica.
            raise CommandError(b"ERR FAILOVER not allowed in cluster mode.")
        session.context.log.warning("Failover request received: becoming a primary")
        replication.become_primary()
    offset = parse_integer(args[2])
    if offset is None:
        session.context.log.warning(
            f"Replica {session.address} asks for synchronization but with a wrong offset"
        )
        raise NOT_AN_INTEGER
    return _start_sync(session, args[1], offset, parts, is_legacy_sync=False)


@command("SYNC", "admin noscript no_async_loading no_multi")
@since("1.0.0", "O(N) in the number of keys")
def sync(session: Session, args: list[bytes], parts: NodeParts) -> bytes:
    """Requests a full sync and the replication stream; used by old replicas."""
    return _start_sync(session, b"?", -1, parts, is_legacy_sync=True)


@command("REPLCONF", "admin noscript loading stale allow_busy", arity=-1)
@since("3.0.0")
def replconf(
    session: Session, args: list[bytes], replication: Replication, parts: NodeParts
) -> bytes:
    """Exchanges information between a primary and a replica."""
    if len(args) % 2 == 0:
        raise SYNTAX_ERROR
    # ACK, GETACK, history and attach are requests of their own, which end the command. The other
    # options are part of a replica's handshake, and any number of them can be combined.
    for option, value in zip(args[1::2], args[2::2], strict=True):
        name = option.lower()
        if name == b"ack":
            # ACK offset [FACK offset] [ONDISK offset]
            offset = parse_integer(value)
            if session.kind is ClientKind.REPLICA and offset is not None:
                names = (arg.upper() for arg in args[3::2])
                extra_fields = dict(zip(names, args[4::2], strict=True))
                peer = replication.get_or_create_replica(session)
                if (on_disk := parse_integer(extra_fields.get(b"ONDISK", b""))) is not None:
                    peer.on_disk_offset = on_disk
                replication.on_ack(peer, offset, parse_integer(extra_fields.get(b"FACK", b"")))
            return NO_REPLY
        if name == b"getack":
            # Only primaries send GETACK. It arrives in the replication stream, and the replication
            # link replies to it.
            return NO_REPLY
        if name == b"history" and replication.shard_and_term_provider is not None:
            return _replconf_history(session, value, parts)
        if name == b"attach":
            # An attached client acknowledges writes in the name of the node that it claims to be.
            parts[NodeAuthentication].require_authenticated_node(session)
            return parts[ShardLinks].handle_attach_request(session, value)
        if name == b"primary-id":
            if value != parts[Cluster].core.node_id.encode():
                raise CommandError(b"ERR This node has a different ID")
        else:
            _apply_handshake_option(replication.get_or_create_replica(session), option, value)
    return OK


def _apply_handshake_option(peer: ConnectedReplica, option: bytes, value: bytes) -> None:
    """Record what a replica reports about itself before it sends PSYNC."""
    match option.lower():
        case b"listening-port":
            peer.port = parse_int_or_raise(value)
        case b"ip-address":
            if len(value) > 255:
                raise CommandError(
                    b"ERR REPLCONF ip-address provided by replica instance is too long: %d bytes"
                    % len(value)
                )
            peer.announced_ip = value.decode("latin-1")
        case b"capa":
            _apply_capability(peer, value)
        case b"version":
            # Take the major version from a string such as 9.1.2. Other formats are ignored.
            peer.valkey_major_version = parse_integer(value.partition(b".")[0]) or 0
        case b"set-cluster-node-id":
            from ...gossip.model.nodes_conf import is_node_id

            node_id = decode_node_id(value)
            peer.cluster_node_id = node_id if is_node_id(node_id) else ""
        case b"rdb-only":
            peer.is_rdb_only = value != b"0"
        case b"rdb-filter-only":
            _apply_rdb_filter_option(peer, value)
        case _:
            raise CommandError(b"ERR Unrecognized REPLCONF option: %b" % option)


def _apply_capability(peer: ConnectedReplica, capability: bytes) -> None:
    """Record a replica's capability. Unknown ones are ignored."""
    match capability.lower():
        case b"eof":
            peer.supports_eof = True
        case b"psync2":
            peer.supports_psync2 = True
        case b"slot-marks":
            peer.supports_slot_migration_state = True


def _apply_rdb_filter_option(peer: ConnectedReplica, value: bytes) -> None:
    """Parse REPLCONF rdb-filter-only. The only supported filter is `functions`."""
    filters = value.split()
    for arg in filters:
        if arg.lower() != b"functions":
            raise CommandError(b"ERR Unsupported rdb-filter-only option: %b" % arg)
    peer.wants_snapshot_without_keys = True
    peer.wants_functions = bool(filters)


@command(
    "WAIT numreplicas:integer timeout:integer",
    "blocking",
    group="generic",
    categories="connection",
    bare=True,
)
@since("3.0.0", tips="request_policy:all_shards response_policy:agg_min")
def wait(session: Session, args: list[bytes], replication: Replication) -> bytes:
    """Waits until this client's writes have reached a number of replicas."""
    if replication.is_replica:
        raise CommandError(
            b"ERR WAIT cannot be used with replica instances. Please also note that since Redis "
            b"4.0 if a replica is configured to be writable (which is not the default) writes to "
            b"replicas are just local and are not propagated."
        )
    replica_count = parse_int_or_raise(args[1])
    timeout_ms = parse_milliseconds_timeout(args[2], session.context.clock.now_ms)
    return replication.ack_waits.wait(session, replica_count, timeout_ms)


@command(
    "WAITAOF numlocal:integer numreplicas:integer timeout:integer",
    "blocking",
    group="generic",
    categories="connection",
    bare=True,
)
@since("7.2.0", tips="request_policy:all_shards response_policy:agg_min")
def wait_aof(
    session: Session, args: list[bytes], persistence: Persistence, replication: Replication
) -> bytes:
    """Waits until this client's writes are on disk, locally or on a number of replicas."""
    local_count = parse_integer(args[1])
    replica_count = parse_integer(args[2])
    if local_count is None or replica_count is None:
        raise NOT_AN_INTEGER
    if not 0 <= local_count <= 1:
        raise CommandError(b"ERR value is out of range, must be between 0 and 1")
    if replica_count < 0:
        raise MUST_BE_POSITIVE
    timeout_ms = parse_milliseconds_timeout(args[3], session.context.clock.now_ms)
    if replication.is_replica:
        raise CommandError(
            b"ERR WAITAOF cannot be used with replica instances. Please also note that writes to "
            b"replicas are just local and are not propagated."
        )
    if local_count and persistence.aof_state is AofState.OFF:
        raise NO_LOCAL_AOF_ERROR
    return replication.ack_waits.wait_aof(session, local_count, replica_count, timeout_ms)


@command(
    "FAILOVER [TO target:(host port:integer [FORCE])] [ABORT] [TIMEOUT milliseconds:integer]",
    "admin noscript stale",
)
@since("6.2.0")
def failover(session: Session, args: list[bytes], replication: Replication) -> bytes:
    """Fails over to a replica without losing writes."""
    if session.context.config.cluster_enabled:
        raise CommandError(b"ERR FAILOVER not allowed in cluster mode.")
    if len(args) == 2 and args[1].lower() == b"abort":
        if replication.failover.state is FailoverState.NONE:
            raise CommandError(b"ERR No failover in progress.")
        replication.failover.abort("Failover manually aborted")
        return OK
    target: tuple[str, int] | None = None
    is_forced = False
    timeout_ms = 0
    for option, option_args in parse_options(args, 1, TO=2, TIMEOUT=1, FORCE=0):
        if option == "TO" and target is None:
            target = (option_args[0].decode("latin-1"), parse_int_or_raise(option_args[1]))
        elif option == "TIMEOUT" and not timeout_ms:
            timeout_ms = parse_int_or_raise(option_args[0])
            if timeout_ms <= 0:
                raise CommandError(b"ERR FAILOVER timeout must be greater than 0")
        elif option == "FORCE" and not is_forced:
            is_forced = True
        else:
            raise SYNTAX_ERROR
    _check_can_start_failover(session, target, is_forced, timeout_ms, replication)
    replication.failover.begin(target, timeout_ms, is_forced)
    return OK


def _check_can_start_failover(
    session: Session,
    target: tuple[str, int] | None,
    is_forced: bool,
    timeout_ms: int,
    replication: Replication,
) -> None:
    if replication.failover.state is not FailoverState.NONE:
        raise CommandError(b"ERR FAILOVER already in progress.")
    if replication.is_replica:
        raise CommandError(b"ERR FAILOVER is not valid when server is a replica.")
    if not replication.replicas:
        raise CommandError(b"ERR FAILOVER requires connected replicas.")
    if is_forced and (not timeout_ms or target is None):
        raise CommandError(
            b"ERR FAILOVER with force option requires both a timeout and target HOST and IP."
        )
    if target is not None and not any(
        (peer.ip, peer.port) == target for peer in replication.replicas
    ):
        raise CommandError(b"ERR FAILOVER target HOST and PORT is not a replica.")
    if target is not None and not any(
        (peer.ip, peer.port) == target and peer.is_online for peer in replication.replicas
    ):
        raise CommandError(b"ERR FAILOVER target replica is not online.")
