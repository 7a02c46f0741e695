"""Tests for the commands that chaos workloads send, and for how they parse the replies."""

import pytest

from clustrio.slots.hashing import key_slot
from clustrio.tools.chaos.history import ACTION_READ, ACTION_WRITE, OperationValue
from clustrio.tools.chaos.load import probe_keys
from clustrio.tools.chaos.plan import WORKLOAD_DESCRIPTIONS, WorkloadPlan
from clustrio.tools.chaos.workloads import (
    UniqueElementGenerator,
    Workload,
    parse_value_untrusted,
    transaction_keys,
    value_from_replies,
    write_commands,
)
from clustrio.tools.common.wire import Reply
from clustrio.tools.local.shape import slot_ranges


@pytest.mark.parametrize("kind", WORKLOAD_DESCRIPTIONS)
def test_workload_writes_unique_values_and_retires_keys_at_write_limit(kind: str) -> None:
    workload = Workload(
        0, WorkloadPlan(kind, keys=2, writes_per_key=5), UniqueElementGenerator(), "seed"
    )
    steps = [workload.next_request() for _ in range(200)]
    written = [step.value for step in steps if step.action == ACTION_WRITE]
    assert len(written) == len(set(map(str, written)))
    assert len(written) + sum(step.action == ACTION_READ for step in steps) == 200
    by_key: dict[str, int] = {}
    for step in steps:
        if step.action == ACTION_WRITE:
            by_key[step.key] = by_key.get(step.key, 0) + 1
    assert max(by_key.values()) == 5
    assert by_key.keys() == set(workload.key_names)


def test_workload_with_same_seed_generates_same_steps() -> None:
    one, other = (
        Workload(0, WorkloadPlan("set"), UniqueElementGenerator(), "seed") for _ in range(2)
    )
    assert [one.next_request() for _ in range(50)] == [other.next_request() for _ in range(50)]


def test_transaction_workload_keys_hash_to_same_slot() -> None:
    one, other = transaction_keys("transaction-0:1")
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
def test_workload_parses_replies_as_integers(reply: Reply, value: OperationValue) -> None:
    assert parse_value_untrusted(reply) == value


def test_workload_sorts_set_replies_but_preserves_list_order() -> None:
    assert value_from_replies("set", [[b"3", b"1"]]) == [1, 3]
    assert value_from_replies("append", [[b"3", b"1"]]) == [3, 1]
    assert value_from_replies("transaction", [b"OK", [[b"1"], [b"1"]]]) == [[1], [1]]


@pytest.mark.parametrize("primaries", [1, 3, 5])
def test_each_shard_has_one_probe_key(primaries: int) -> None:
    keys = probe_keys(primaries)
    for key, slots in zip(keys, slot_ranges(primaries), strict=True):
        assert key_slot(key.encode()) in slots
