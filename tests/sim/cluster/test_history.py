"""The linearizability check finds each kind of anomaly, and accepts concurrent operations."""

import pytest

from clustrio.tools.dev.sim.cluster.history import OperationRecord, linearizability_violations


def write_record(token: bytes, length: int, started_s: float, ended_s: float) -> OperationRecord:
    return OperationRecord("key", token, length, True, started_s, ended_s, "n0")


def read_record(value: bytes, started_s: float, ended_s: float) -> OperationRecord:
    return OperationRecord("key", value, len(value), False, started_s, ended_s, "n0")


@pytest.mark.parametrize(
    ("records", "final", "expected"),
    [
        (
            [
                write_record(b"1,", 2, 0, 1),
                write_record(b"2,", 4, 2, 3),
                read_record(b"1,2,", 4, 5),
            ],
            b"1,2,",
            None,
        ),
        (
            [write_record(b"1,", 4, 0, 3), write_record(b"2,", 2, 1, 4), read_record(b"", 2, 5)],
            b"2,1,",
            None,
        ),
        ([write_record(b"2,", 4, 0, 1)], b"1,2,3,", None),
        ([write_record(b"1,", 2, 0, 1)], b"", "was lost"),
        ([read_record(b"1,", 0, 1)], b"2,", "was undone"),
        ([write_record(b"1,", 2, 0, 1)], b"1,1,", "applied twice"),
        ([write_record(b"1,", 2, 0, 1), read_record(b"", 2, 3)], b"1,", "is stale"),
        ([read_record(b"1,", 0, 1), read_record(b"", 2, 3)], b"1,", "is stale"),
        ([write_record(b"1,", 4, 0, 1), write_record(b"2,", 2, 2, 3)], b"2,1,", "is stale"),
    ],
)
def test_linearizability_check_flags_each_anomaly_but_not_valid_histories(
    records: list[OperationRecord], final: bytes, expected: str | None
) -> None:
    found = list(linearizability_violations(records, {"key": final}))
    assert [expected in text for text in found] == [True] if expected else found == []
