"""The conditions that a node must meet to take part in an atomic slot migration."""

from ....gossip.ownership.epoch_reservations import check_is_serving
from ...cluster.cluster import Cluster
from ...config import Config
from ...errors import CommandError
from .jobs import JobLog, SlotMigrationJob


def check_can_start_migration(cluster: Cluster, config: Config) -> None:
    """Raise CommandError if this node can neither export nor import slots."""
    if cluster.my_primary_id is not None:
        raise CommandError(b"ERR Slot migration can only be used on primary nodes.")
    if cluster.durable_shard.is_durable_mode_on and not config.cluster_durable:
        raise CommandError(b"ERR Durable mode is being disabled on this node's shard")
    if cluster.routing_state.table.importing:
        raise CommandError(b"ERR Slots are being manually imported")
    if cluster.routing_state.table.migrating:
        raise CommandError(b"ERR Slots are being manually migrated")


def check_can_open_slot(cluster: Cluster, job_log: JobLog, slot: int) -> None:
    """Raise CommandError if the slot is in an atomic migration, and so can't be moved key by key.

    Keys that MIGRATE sent to a third node would be unreachable after the handover.
    """
    for job in job_log.jobs:
        if not job.has_ended and slot in job.slots:
            cancel = b"MIGRATION CANCEL" if job.task_id else b"CANCELSLOTMIGRATIONS on its source"
            raise CommandError(
                b"ERR Slot %d is currently in an active atomic slot migration. CLUSTER SETSLOT "
                b"cannot be used at this time. To perform a legacy slot migration instead, first "
                b"cancel the ongoing task with CLUSTER %b" % (slot, cancel)
            )
    if cluster.core.view.slot_record.atomically_moving_slots >> slot & 1:
        raise CommandError(b"ERR The handover of slot %d is still in progress, try again" % slot)


def migration_unavailable_reason(cluster: Cluster) -> str | None:
    """Return why this node can't start to send or receive keys at the moment, or None.

    For example, a primary that has just restarted may have older data than its replica. In a
    durable shard, the log decides instead.
    """
    reason = (
        None if cluster.durable_shard.is_durable_mode_on else check_is_serving(cluster.core.view)
    )
    return None if reason is None else reason.error_message


def try_again_error(reason: str) -> CommandError:
    """Return the error that makes a source repeat a step."""
    return CommandError(b"TRYAGAIN " + reason.encode())


def check_importable(cluster: Cluster, job: SlotMigrationJob) -> None:
    """Raise CommandError unless the source owns the slots and this shard can take them.

    A new node in durable mode starts its shard here, because only a shard can take slots.
    """
    if (reason := migration_unavailable_reason(cluster)) is not None:
        raise try_again_error(reason)
    record = cluster.core.view.slot_record
    if job.slot_mask & (record.released_slots | record.arriving_slots):
        raise try_again_error("An earlier handover of these slots is still in progress")
    disagreement = CommandError(b"ERR Target node does not agree about current slot ownership")
    if job.slot_mask & ~cluster.routing_state.table.slots_of(job.source_id).mask:
        raise disagreement
    shard = cluster.durable_shard
    if not shard.is_durable_mode_on:
        return
    cluster.shard_members.create_shard_if_ready(is_requested=True)
    if not (shard.latest_shard_record and shard.may_serve()):
        raise CommandError(b"ERR The durable shard of the target has no majority")
    if shard.latest_shard_record.owned_and_handover_slots & job.slot_mask:
        raise disagreement
