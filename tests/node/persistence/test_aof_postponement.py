"""AOF writes are postponed during an fsync only if the disk has recently blocked a write, and only
for a limited time.
"""

from clustrio.node.persistence.aof_postponement import (
    BLOCKED_WRITE_THRESHOLD_MS,
    KEEP_POSTPONING_FOR_S,
    WRITE_DELAY_MAX_S,
    AofWritePostponer,
)

from ...support.memory_node import MemoryNode


def test_aof_writes_are_postponed_only_after_slow_write_and_for_limited_time() -> None:
    machine = MemoryNode().machine
    postponement = AofWritePostponer(machine.persistence, machine.log)
    assert not postponement.should_postpone(0.0)
    postponement.record_write_during_fsync(BLOCKED_WRITE_THRESHOLD_MS - 1, 0.0)
    assert not postponement.should_postpone(0.0)
    postponement.record_write_during_fsync(BLOCKED_WRITE_THRESHOLD_MS, 1.0)
    assert postponement.should_postpone(1.0)
    assert postponement.should_postpone(0.9 + WRITE_DELAY_MAX_S)
    assert machine.persistence.delayed_fsyncs == 0
    assert not postponement.should_postpone(1.0 + WRITE_DELAY_MAX_S)
    assert machine.persistence.delayed_fsyncs == 1
    postponement.on_postponed_data_written()
    assert postponement.should_postpone(0.9 + KEEP_POSTPONING_FOR_S)
    assert not postponement.should_postpone(1.0 + KEEP_POSTPONING_FOR_S)
