"""Tests of the source of a slot migration to Valkey. The test acts as the Valkey node."""

from contextlib import nullcontext
from types import SimpleNamespace
from typing import cast

import pytest
import trio
import trio.testing

from clustrio.node.callbacks import do_nothing
from clustrio.node.formats.rdb import RdbDialect
from clustrio.node.migration import valkey
from clustrio.node.migration.jobs import JobState
from clustrio.node.platforms import clocks
from clustrio.node.runtime.clients.dataplane import DataPlane
from clustrio.node.runtime.cluster.slot_link import CONNECTION_LOST_MESSAGE, LinkLostError, SlotLink
from clustrio.node.runtime.cluster.valkey_transfer import ValkeyTransfer

from ...support.migration_pair import MigrationPair, add_migrating_keys, migrating_key


class LinkLostAtGrant:
    """A link to a target that follows the protocol, which fails while the grant is sent."""

    def __init__(self) -> None:
        self._replies, self._received = trio.open_memory_channel[bytes](1)

    async def send(self, data: bytes) -> None:
        if data == valkey.encode_control_message(valkey.SNAPSHOT_END):
            await self._replies.send(valkey.REQUEST_PAUSE)
        elif data == valkey.encode_control_message(valkey.PAUSED_CONTROL_MESSAGE):
            await self._replies.send(valkey.REQUEST_FAILOVER)
        elif data == valkey.encode_control_message(valkey.FAILOVER_GRANTED):
            raise LinkLostError(CONNECTION_LOST_MESSAGE)

    async def receive_control_message(self) -> bytes:
        return await self._received.receive()


def test_link_loss_during_valkey_failover_grant_reclaims_slots_with_new_epoch(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pair = MigrationPair(cluster_node_timeout=600_000)
    source = pair.a
    monkeypatch.setattr(clocks, "monotonic", lambda: source.clock.monotonic_ms / 1000)
    add_migrating_keys(source, 3)
    assert source.call("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", 0, 99, "NODE", pair.b.id) == "OK"
    job, state = source.requested_jobs[-1], source.cluster.core.state
    pair.job = job
    pair.start_reading_slots(RdbDialect.VALKEY)
    # The target may have received the grant, and taken the slots with the next epoch.
    target_epoch = state.current_epoch + 1
    scheduler = SimpleNamespace(prioritize_trio_tasks=nullcontext)
    fake = SimpleNamespace(
        machine=source.machine, scheduler=scheduler, flush_woken_clients=do_nothing
    )
    plane, clock = cast("DataPlane", fake), trio.testing.MockClock()
    transfer = ValkeyTransfer(plane, job, pair.export, cast("SlotLink", LinkLostAtGrant()))

    async def run_until_job_ends() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(transfer.run, trio.Lock())
            for _ in range(10):
                clock.jump(0.1)
                await trio.testing.wait_all_tasks_blocked()
                pair.exchange_packets()
            assert job.is_handing_over
            source.tick_cluster(5000)
            pair.exchange_packets()
            nursery.cancel_scope.cancel()

    trio.run(run_until_job_ends, clock=clock)
    assert job.state is JobState.FAILED
    assert state.myself.config_epoch > target_epoch
    assert source.call("GET", migrating_key(1)) == b"1"
