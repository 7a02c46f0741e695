"""Switch a primary to a new address, reset its state, or stop monitoring it."""

from ....slots.address import Address
from .links import close_command_connection, close_pubsub_connection, release_link
from .messages import LogLevel
from .state import Primary, Replica, new_link
from .storage import add_replica
from .turn import SentinelTurn


def switch_primary_address(turn: SentinelTurn, primary: Primary, address: Address) -> None:
    """Monitor the instance at `address` as the primary, and the old primary as its replica.

    Existing connections are kept, so that nothing is missed if the new primary fails too.
    """
    state = turn.state
    old = primary.address
    replicas = list(primary.replicas.values())
    promoted = next(
        (each for each in replicas if state.is_same_address(each.address, address)), None
    )
    old_link = primary.link
    _reset_failover_state(turn, primary)
    primary.address = address
    primary.link = new_link(turn.now) if promoted is None else promoted.link
    primary.run_id = "" if promoted is None else promoted.run_id
    primary.info_text = ""
    primary.info_received_at = None
    primary.info_requested_at = turn.now - turn.state.timings.info_period
    primary.replicas.clear()
    known = [(each.address, each) for each in replicas if each is not promoted]
    for replica_address, replica in [*known, (old, None)]:
        if state.is_same_address(replica_address, address):
            continue
        added = add_replica(state, primary, replica_address, turn.now)
        if added is None:
            continue
        if replica is None:
            added.link = old_link
            added.skips_demotion_grace = state.safeguards.demotes_returning_primary_immediately
        else:
            _copy_replica_state(replica, added)
        turn.emit_instance_event(LogLevel.NOTICE, "+slave", added)
    turn.request_config_save()
    turn.mark_for_evaluation(primary)


def _copy_replica_state(old: Replica, new: Replica) -> None:
    """Carry a replica's link and INFO data over to its entry under the new primary."""
    new.link = old.link
    new.run_id = old.run_id
    new.sdown_since = old.sdown_since
    new.sdown_changed_at = old.sdown_changed_at
    new.info_text = old.info_text
    new.info_received_at = old.info_received_at
    new.replication_offset = old.replication_offset
    new.priority = old.priority
    new.is_announced = old.is_announced
    new.primary_host = old.primary_host
    new.primary_port = old.primary_port
    new.reported_role = old.reported_role
    new.skips_demotion_grace = old.skips_demotion_grace


def _reset_failover_state(turn: SentinelTurn, primary: Primary) -> None:
    primary.failover = None
    primary.sdown_since = None
    primary.odown_since = None
    primary.rebooted_at = None
    primary.expected_leader_id = ""
    primary.earliest_failover_at = turn.now
    primary.topology_changed_at = turn.now
    primary.failover_attempts = 0
    primary.we_sent_script_kill = False
    primary.reported_role = "master"
    primary.reported_role_changed_at = turn.now
    for peer in primary.peer_sentinels.values():
        peer.reports_primary_down = False


def reset_primary(turn: SentinelTurn, primary: Primary) -> None:
    """Discard the known replicas and sentinels, and any failover (SENTINEL RESET)."""
    others = [*primary.replicas.values(), *primary.peer_sentinels.values()]
    primary.replicas.clear()
    primary.peer_sentinels.clear()
    for instance in others:
        release_link(turn, instance)
    close_command_connection(turn, primary.link)
    close_pubsub_connection(turn, primary.link)
    primary.link = new_link(turn.now)
    primary.run_id = ""
    _reset_failover_state(turn, primary)
    turn.emit_instance_event(LogLevel.WARNING, "+reset-master", primary)
    turn.request_config_save()


def stop_monitoring(turn: SentinelTurn, primary: Primary) -> None:
    """Stop monitoring a primary (SENTINEL REMOVE)."""
    turn.emit_instance_event(LogLevel.WARNING, "-monitor", primary)
    del turn.state.primaries[primary.name]
    for instance in (primary, *primary.replicas.values(), *primary.peer_sentinels.values()):
        release_link(turn, instance)
    turn.request_config_save()
