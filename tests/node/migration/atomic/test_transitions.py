"""The transition tables of slot migrations, and their invariants."""

import pytest

from clustrio.node.migration.atomic.jobs import JobEvent, JobState, MigrationDirection

from ....support.migration_pair import pair_with_keys_sent


def test_event_without_transition_is_rejected_and_keeps_state() -> None:
    pair = pair_with_keys_sent()
    state = pair.job.state
    with pytest.raises(AssertionError, match="COMMITTED is not allowed"):
        pair.a.migration.end_job(pair.job, JobEvent.COMMITTED)
    assert pair.job.state is state


@pytest.mark.parametrize("event", [JobEvent.COMMITTED, JobEvent.HANDOVER_FAILED, JobEvent.ERROR])
def test_export_cannot_end_while_its_slots_are_released(event: JobEvent) -> None:
    pair = pair_with_keys_sent()
    pair.release()
    with pytest.raises(AssertionError, match="only a demotion"):
        pair.a.migration.end_job(pair.job, event)
    assert pair.job.state is JobState.GRANTED


def test_export_of_demoted_node_can_be_canceled_while_its_slots_are_released() -> None:
    pair = pair_with_keys_sent()
    pair.release()
    pair.a.migration.on_demoted()
    assert pair.a.migration.cancel(pair.job, "")
    assert pair.job.state is JobState.CANCELLED


def test_import_cannot_accept_offer_without_recording_gain() -> None:
    pair = pair_with_keys_sent()
    pair.prepare()
    job = pair.b.last_job(MigrationDirection.IMPORT)
    with pytest.raises(AssertionError, match="has a gain"):
        pair.b.migration.advance_job(job, JobEvent.OFFER_ACCEPTED)
