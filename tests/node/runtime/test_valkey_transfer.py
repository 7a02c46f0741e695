"""Tests of the source of a slot migration to Valkey. The test acts as the Valkey node."""

from collections.abc import Iterator
from contextlib import nullcontext
from types import SimpleNamespace
from typing import cast

import pytest
import trio
import trio.testing

from clustrio.node.callbacks import do_nothing
from clustrio.node.formats.rdb import RdbDialect
from clustrio.node.migration.atomic import valkey
from clustrio.node.migration.atomic.jobs import JobState
from clustrio.node.platforms import clocks
from clustrio.node.runtime.clients.dataplane import DataPlane
from clustrio.node.runtime.migration.slot_link import (
    CONNECTION_LOST_MESSAGE,
    LinkLostError,
    SlotLink,
)
from clustrio.node.runtime.migration.valkey_transfer import ValkeyTransfer

from ...support.migration_pair import MigrationPair, add_migrating_keys, migrating_key


class LinkLostAtGrant:
    """A link to a target that follows the protocol, which fails while the grant is sent."""

    def __init__(self) -> None:
        self._replies, self._received = trio.open_memory_channel[bytes](1)
        self.has_sent_grant = False

    async def send(self, data: bytes) -> None:
        if data == valkey.encode_control_message(valkey.SNAPSHOT_END):
            await self._replies.send(valkey.REQUEST_PAUSE)
        elif data == valkey.encode_control_message(valkey.PAUSED_CONTROL_MESSAGE):
            await self._replies.send(valkey.REQUEST_FAILOVER)
        elif data == valkey.encode_control_message(valkey.FAILOVER_GRANTED):
            self.has_sent_grant = True
            raise LinkLostError(CONNECTION_LOST_MESSAGE)

    async def receive_control_message(self) -> bytes:
        return await self._received.receive()


@pytest.fixture
def pair(monkeypatch: pytest.MonkeyPatch) -> MigrationPair:
    """Return a pair whose source is about to send three keys to Valkey."""
    pair = MigrationPair(cluster_node_timeout=600_000)
    monkeypatch.setattr(clocks, "monotonic", lambda: pair.a.clock.monotonic_ms / 1000)
    add_migrating_keys(pair.a, 3)
    assert pair.a.call("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", 0, 99, "NODE", pair.b.id) == "OK"
    pair.job = pair.a.requested_jobs[-1]
    pair.start_reading_slots(RdbDialect.VALKEY)
    return pair


def run_transfer(pair: MigrationPair, link: LinkLostAtGrant, steps: Iterator[None]) -> None:
    """Run the transfer for half a second each time that `steps` yields."""
    scheduler = SimpleNamespace(prioritize_trio_tasks=nullcontext)
    fake = SimpleNamespace(
        machine=pair.a.machine, scheduler=scheduler, flush_woken_clients=do_nothing
    )
    plane = cast("DataPlane", fake)
    clock = trio.testing.MockClock()
    transfer = ValkeyTransfer(plane, pair.job, pair.export, cast("SlotLink", link))

    async def run_steps() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(transfer.run, trio.Lock())
            for _ in steps:
                clock.jump(0.5)
                await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()

    trio.run(run_steps, clock=clock)


def test_source_polls_before_release_and_settles_release_before_grant(
    pair: MigrationPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    link = LinkLostAtGrant()
    cluster = pair.a.cluster

    def wait_for_release(settlement: object) -> str | None:
        return "a replica" if cluster.core.state.slot_record.release else None

    def steps() -> Iterator[None]:
        yield
        assert pair.a.send(("GET", migrating_key(1))) == [b"1"]
        with monkeypatch.context() as patch:
            patch.setattr(cluster.settler, "check", wait_for_release)
            pair.exchange_packets()
            yield
            assert (pair.job.state, link.has_sent_grant) == (JobState.GRANTED, False)
        cluster.migration_steps.advance()
        yield

    run_transfer(pair, link, steps())
    assert link.has_sent_grant


def test_link_loss_during_valkey_failover_grant_reclaims_slots_with_new_epoch(
    pair: MigrationPair,
) -> None:
    link = LinkLostAtGrant()
    state = pair.a.cluster.core.state
    # The target may have received the grant, and taken the slots with the next epoch.
    target_epoch = state.current_epoch + 1

    def steps() -> Iterator[None]:
        for _ in range(2):
            yield
            pair.exchange_packets()
        assert link.has_sent_grant
        assert pair.job.is_handing_over
        pair.a.tick_cluster(5000)
        pair.exchange_packets()

    run_transfer(pair, link, steps())
    assert pair.job.state is JobState.FAILED
    assert state.myself.config_epoch > target_epoch
    assert pair.a.call("GET", migrating_key(1)) == b"1"
