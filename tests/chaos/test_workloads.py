"""What clients send, and what they understand of the answers."""

import pytest

from clustrio.slots.hashing import key_slot
from clustrio.tools.common.wire import Reply
from clustrio.tools.laboratory.chaos.history import READ, WRITE, Value
from clustrio.tools.laboratory.chaos.load import probe_keys
from clustrio.tools.laboratory.chaos.plan import WORKLOADS, WorkloadPlan
from clustrio.tools.laboratory.chaos.workloads import (
    Counter,
    Workload,
    read_value,
    sides,
    value_untrusted,
    write_commands,
)
from clustrio.tools.local.shape import slot_ranges


@pytest.mark.parametrize("kind", WORKLOADS)
def test_elements_are_unique_and_keys_are_given_up(kind: str) -> None:
    workload = Workload(0, WorkloadPlan(kind, keys=2, writes_per_key=5), Counter(), "seed")
    steps = [workload.next_step() for _ in range(200)]
    written = [step.value for step in steps if step.action == WRITE]
    assert len(written) == len(set(map(str, written)))
    assert len(written) + sum(step.action == READ for step in steps) == 200
    by_key: dict[str, int] = {}
    for step in steps:
        if step.action == WRITE:
            by_key[step.key] = by_key.get(step.key, 0) + 1
    assert max(by_key.values()) == 5
    assert by_key.keys() == set(workload.key_names)


def test_a_seed_gives_the_same_steps() -> None:
    one, other = (Workload(0, WorkloadPlan("set"), Counter(), "seed") for _ in range(2))
    assert [one.next_step() for _ in range(50)] == [other.next_step() for _ in range(50)]


def test_both_lists_of_a_transaction_live_in_one_slot() -> None:
    one, other = sides("transaction-0:1")
    assert one != other
    assert key_slot(one.encode()) == key_slot(other.encode())
    commands = write_commands("transaction", "transaction-0:1", 5)
    assert [command[0] for command in commands] == ["MULTI", "RPUSH", "RPUSH", "EXEC"]


@pytest.mark.parametrize(
    ("reply", "value"),
    [
        (None, None),
        (b"12", 12),
        (b"-3", -3),
        (b"x", -1),
        (7, 7),
        ([b"1", [b"2"]], [1, [2]]),
        (2.5, -1),
    ],
)
def test_replies_become_numbers(reply: Reply, value: Value) -> None:
    assert value_untrusted(reply) == value


def test_sets_come_in_order() -> None:
    assert read_value("set", [[b"3", b"1"]]) == [1, 3]
    assert read_value("append", [[b"3", b"1"]]) == [3, 1]
    assert read_value("transaction", [b"OK", [[b"1"], [b"1"]]]) == [[1], [1]]


@pytest.mark.parametrize("primaries", [1, 3, 5])
def test_each_shard_has_a_probe(primaries: int) -> None:
    keys = probe_keys(primaries)
    for key, slots in zip(keys, slot_ranges(primaries), strict=True):
        assert key_slot(key.encode()) in slots
