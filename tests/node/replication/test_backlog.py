"""Tests for the replication backlog, and for the conditions under which a replica may resume from
it.
"""

import tracemalloc
from random import Random

import pytest

from clustrio.node.replication.backlog import Backlog
from clustrio.node.replication.psync import NO_REPLID, ReplicationIds, can_partial_resync


@pytest.mark.parametrize("block_bytes", [30, 250])
def test_backlog_returns_exact_stream_from_any_retained_offset(
    block_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("clustrio.node.replication.backlog._BLOCK_BYTES", block_bytes)
    random = Random(1)
    backlog = Backlog(100, 1)
    stream = b""
    for _ in range(300):
        chunk = random.randbytes(random.randrange(1, 40))
        stream += chunk
        backlog.append(chunk)
        assert min(100, len(stream)) == backlog.used_bytes
        assert backlog.next_offset == len(stream) + 1
        for offset in range(backlog.first_offset, backlog.next_offset + 1):
            assert backlog.can_resume_from(offset)
            assert b"".join(backlog.chunks_since(offset)) == stream[offset - 1 :]
        assert not backlog.can_resume_from(backlog.first_offset - 1)
        assert not backlog.can_resume_from(backlog.next_offset + 1)


@pytest.mark.slow
def test_backlog_of_short_commands_needs_little_more_memory_than_its_size() -> None:
    backlog = Backlog(1_000_000, 1)
    tracemalloc.start()
    for number in range(70_000):
        backlog.append(b"%30d" % number)
    used_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert 1_000_000 < used_bytes < 1_250_000


def test_shrinking_backlog_trims_it_immediately() -> None:
    backlog = Backlog(1000, 501)
    for _ in range(10):
        backlog.append(b"x" * 50)
    backlog.resize(100)
    assert (backlog.first_offset, backlog.used_bytes) == (901, 100)


def test_backlog_keeps_only_tail_of_oversized_chunk() -> None:
    backlog = Backlog(100, 1)
    backlog.append(b"a" * 50)
    backlog.append(b"b" * 900 + b"c" * 90)
    assert backlog.used_bytes == 100
    assert b"".join(backlog.chunks_since(backlog.first_offset)) == b"b" * 10 + b"c" * 90


CURRENT_REPLID = b"a" * 40
PREVIOUS_REPLID = b"b" * 40
UNRELATED_REPLID = b"c" * 40


@pytest.mark.parametrize(
    ("identity", "offset", "expected"),
    [
        (CURRENT_REPLID, 101, True),
        (CURRENT_REPLID, 121, True),
        (CURRENT_REPLID, 122, False),
        (CURRENT_REPLID, 100, False),
        (CURRENT_REPLID.upper(), 110, True),
        (PREVIOUS_REPLID, 111, True),
        (PREVIOUS_REPLID, 112, False),
        (UNRELATED_REPLID, 110, False),
        (NO_REPLID, 110, False),
        (b"?", -1, False),
    ],
)
def test_partial_resync_requires_known_replid_and_offset_in_backlog(
    identity: bytes, offset: int, expected: bool
) -> None:
    backlog = Backlog(1000, 101)
    backlog.append(b"x" * 20)
    assert (
        can_partial_resync(
            ReplicationIds(CURRENT_REPLID, PREVIOUS_REPLID, 111), backlog, identity, offset
        )
        is expected
    )
    assert not can_partial_resync(
        ReplicationIds(CURRENT_REPLID, PREVIOUS_REPLID, 111), None, identity, offset
    )


def test_partial_resync_does_not_match_unset_replid2() -> None:
    backlog = Backlog(1000, 1)
    assert not can_partial_resync(ReplicationIds(CURRENT_REPLID), backlog, NO_REPLID, 1)
    assert not can_partial_resync(ReplicationIds(CURRENT_REPLID), backlog, NO_REPLID, -1)
