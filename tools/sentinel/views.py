"""The fields that SENTINEL MASTER, REPLICAS and SENTINELS report, matching those of Redis."""

from collections.abc import Iterator

from ...node.config.syntax import encode_lossless
from ...node.resp.encoder import Resp2
from .core.links import instances_using_link
from .core.state import (
    DataInstance,
    Instance,
    PeerSentinel,
    Primary,
    ReconfState,
    Replica,
    SentinelState,
    instance_type,
    is_connected,
    primary_for,
)


def encode_instance(state: SentinelState, instance: Instance, now: int, encoder: Resp2) -> bytes:
    """Encode an instance's state as a map reply."""
    fields = _instance_fields(state, instance, now)
    return encoder.bulk_map([encode_lossless(str(item)) for pair in fields for item in pair])


def _instance_fields(
    state: SentinelState, instance: Instance, now: int
) -> Iterator[tuple[str, object]]:
    address = state.announced_address(instance.address)
    link = instance.link
    if isinstance(instance, Primary):
        name = instance.name
    else:
        name = instance.run_id if isinstance(instance, PeerSentinel) else str(address)
    yield "name", name
    yield "ip", address.host
    yield "port", address.port
    yield "runid", instance.run_id
    yield "flags", ",".join(_instance_flags(instance))
    yield "link-pending-commands", link.pending_command_count
    yield "link-refcount", len(instances_using_link(state, link))
    failover = instance.failover if isinstance(instance, Primary) else None
    if failover is not None:
        yield "failover-state", failover.stage.value
    yield "last-ping-sent", 0 if link.ping_pending_since is None else now - link.ping_pending_since
    yield "last-ok-ping-reply", now - link.last_valid_reply_at
    yield "last-ping-reply", now - link.last_ping_reply_at
    if instance.sdown_since is not None:
        yield "s-down-time", now - instance.sdown_since
    if isinstance(instance, Primary) and instance.odown_since is not None:
        yield "o-down-time", now - instance.odown_since
    yield "down-after-milliseconds", instance.down_after
    if isinstance(instance, DataInstance):
        yield (
            "info-refresh",
            0 if instance.info_received_at is None else now - instance.info_received_at,
        )
        yield "role-reported", instance.reported_role
        yield "role-reported-time", now - instance.reported_role_changed_at
    if isinstance(instance, Primary):
        yield from _fields_of_primary(instance)
    elif isinstance(instance, Replica):
        yield from _fields_of_replica(instance)
    elif isinstance(instance, PeerSentinel):
        yield "last-hello-message", now - instance.hello_received_at
        yield "voted-leader", instance.voted_leader_id or "?"
        yield "voted-leader-epoch", instance.vote_epoch


def _fields_of_primary(primary: Primary) -> Iterator[tuple[str, object]]:
    yield "config-epoch", primary.config_epoch
    yield "num-slaves", len(primary.replicas)
    yield "num-other-sentinels", len(primary.peer_sentinels)
    yield "quorum", primary.quorum
    yield "failover-timeout", primary.failover_timeout
    yield "parallel-syncs", primary.parallel_syncs
    if primary.notification_script:
        yield "notification-script", primary.notification_script
    if primary.reconfig_script:
        yield "client-reconfig-script", primary.reconfig_script


def _fields_of_replica(replica: Replica) -> Iterator[tuple[str, object]]:
    yield "master-link-down-time", replica.primary_link_down_ms
    yield "master-link-status", "ok" if replica.primary_link_up else "err"
    yield "master-host", replica.primary_host or "?"
    yield "master-port", replica.primary_port
    yield "slave-priority", replica.priority
    yield "slave-repl-offset", replica.replication_offset
    yield "replica-announced", int(replica.is_announced)


def _instance_flags(instance: Instance) -> Iterator[str]:
    if instance.sdown_since is not None:
        yield "s_down"
    if isinstance(instance, Primary) and instance.odown_since is not None:
        yield "o_down"
    yield instance_type(instance)
    if not is_connected(instance):
        yield "disconnected"
    if isinstance(instance, PeerSentinel) and instance.reports_primary_down:
        yield "master_down"
    failover = primary_for(instance).failover
    if failover is not None and instance is primary_for(instance):
        yield "failover_in_progress"
    if failover is not None and instance is failover.promoted_replica:
        yield "promoted"
    if isinstance(instance, Replica) and instance.reconf_state is not ReconfState.NONE:
        yield instance.reconf_state.value
    if failover is not None and failover.is_forced and instance is primary_for(instance):
        yield "force_failover"
    if isinstance(instance, DataInstance) and instance.we_sent_script_kill:
        yield "script_kill_sent"
    if isinstance(instance, Primary) and instance.rebooted_at is not None:
        yield "master_reboot"
