"""Tests for copying keys while clients write to them, and for deleting the moved keys."""

from random import Random

import pytest

from clustrio.node.core import HashValue, StreamValue
from clustrio.node.dispatch.session import ClientKind
from clustrio.node.migration.atomic import exports, large_values
from clustrio.node.persistence.replay import CommandReplayer

from ....support.memory_node import Failure, MemoryNode
from ....support.migration_pair import TAGS, MigrationPair, add_migrating_keys, migrating_key

_TAG = f"{{{TAGS[0]}}}"
#: `@` stands for a hash tag and a digit, and `#` for a number.
_ADDITIONS = ("HSET @h # #", "SADD @e m#", "ZADD @z # #", "RPUSH @l #", "XADD @x * f #", "SET @# #")
_WRITES = (
    *_ADDITIONS,
    "HINCRBY @h # 1", "HDEL @h # #", "HPEXPIRE @h #0 FIELDS 1 #", "HPERSIST @h FIELDS 1 #",
    "HINCRBYFLOAT @h # 1", "HSETEX @h FXX PX #0 FIELDS 1 # #", "HSETNX @h # #", "SPOP @e",
    "ZINCRBY @z 0.1 #", "ZADD @z XX GT # #", "ZREM @z #", "ZREMRANGEBYSCORE @z # 5",
    "LPOP @l", "LPUSH @l #", "LSET @l 2 #", "LMOVE @l @other LEFT RIGHT", "SREM @e m#",
    "XREADGROUP GROUP g c# COUNT 1 STREAMS @x >", "XAUTOCLAIM @x g c# 0 0 COUNT 1",
    "XGROUP CREATE @x g 0", "XTRIM @x MAXLEN #", "APPEND @s #", "SETBIT @s # 1", "PFADD @p #",
    "MSET @# # @# #", "SET @# # PX #0", "DEL @# @#", "RENAME @# @#", "JSON.SET @j $ #",
    "EXPIRE @h 1#", "EXPIRE @l 1#", "PERSIST @h", "EXPIRE @z 1# GT",
)  # fmt: skip
_RARE_WRITES = (
    "ZPOPMIN @z",
    "ZUNIONSTORE @z 2 @z @z",
    "SMOVE @e @e m#",
    "RPOPLPUSH @l @l",
    "DEL @h",
    "RENAME @h @h",
    "COPY @z @z REPLACE",
    "PEXPIRE @e #",
    "SORT @l STORE @l",
    "MOVE @h 1",
)


def _request(rng: Random, tag: str, template: str) -> list[str]:
    parts = {"@": lambda: f"{{{tag}}}{rng.randrange(2)}:", "#": lambda: str(rng.randrange(40))}
    return "".join(parts[each]() if each in parts else each for each in template).split()


def _write(node: MemoryNode, rng: Random) -> None:
    tag = rng.choice(TAGS[:2])
    templates = rng.choices(_RARE_WRITES if rng.random() < 0.02 else _WRITES, k=3)
    requests = [_request(rng, tag, each) for each in templates]
    script = ["EVAL", "return redis.pcall(unpack(ARGV))", "1", f"{{{tag}}}"]
    forms = requests, [["MULTI"], *requests, ["EXEC"]], [script + each for each in requests]
    node.send(("SELECT", int(rng.random() < 0.1)), *rng.choice(forms))
    node.advance(rng.randrange(3))


def _contents(node: MemoryNode) -> dict[object, object]:
    found: dict[object, object] = {}
    for database in node.machine.keyspace.existing_databases():
        for key, value, at_ms in database.items():
            details: object = None
            if type(value) is HashValue:
                details = {
                    name: (text, value.maybe_expiry_ms(name)) for name, text in value.items()
                }
            elif type(value) is StreamValue:
                details = [
                    (
                        group.last_id,
                        {
                            name: each.pending_count
                            for name, each in group.consumers.items()
                            if each.pending_count
                        },
                    )
                    for group in value.groups.values()
                ]
            found[database.index, key] = at_ms, details
    return found | {"digest": node.call("DEBUG", "DIGEST")}


@pytest.mark.slow
@pytest.mark.parametrize("run", range(4))
def test_target_and_its_replica_equal_source_after_random_writes(
    seed: int, run: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = Random(f"{seed} {run}")
    monkeypatch.setattr(exports, "CHUNK_BYTES", rng.choice([1000, 3000]))
    monkeypatch.setattr(exports, "RUN_BYTES", 100)
    monkeypatch.setattr(exports, "_CHUNK_TIME_LIMIT_NS", -1)
    monkeypatch.setattr(exports, "_QUEUED_BYTES_MAX", rng.choice([3000, 1 << 20, 1 << 20]))
    monkeypatch.setattr(large_values, "LARGE_VALUE_BYTES", 0 if run % 4 else 1 << 20)
    monkeypatch.setattr(large_values, "PART_BYTES", 1000)
    pair = MigrationPair(cluster_databases=2)
    replica = MemoryNode()
    pair.a.set_effect_recording(False)
    for tag in TAGS[:2]:
        pair.a.send(*(_request(rng, tag, each) for each in _ADDITIONS * 40))
        padded = [each.replace("#", "#" * 60, 2) for each in _ADDITIONS[:4]]
        pair.a.send(*(_request(rng, tag, each) for each in padded * (150 if run % 4 else 0)))
    pair.begin()
    for _ in range(400):
        for _ in range(3):
            _write(pair.a, rng)
        pair.b.machine.clock.now_ms = pair.a.machine.clock.now_ms
        replica.machine.clock.now_ms = pair.a.machine.clock.now_ms
        pair.send_chunk()
    pair.send_all_chunks()
    assert not pair.export.has_unsent_changes
    replica.machine.keyspace.is_replica = True  # A primary would drop the keys that have expired.
    replay = replica.machine.parts.construct(CommandReplayer, ClientKind.MASTER)
    for batch in pair.b.take_batches():
        for command in batch.commands:
            replay.apply([b"SELECT", b"%d" % command.database])
            replay.apply([*command.args])
    assert _contents(pair.b) == _contents(pair.a)
    assert _contents(replica) == _contents(pair.a)


def test_export_has_unsent_changes_until_its_last_slot_is_completely_read(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Each chunk ends after one run, which leaves the queue empty in the middle of a slot.
    monkeypatch.setattr(exports, "_CHUNK_TIME_LIMIT_NS", -1)
    monkeypatch.setattr(exports, "RUN_BYTES", 100)
    pair = MigrationPair()
    pair.a.send(*(("SET", f"{_TAG}{number}", "x" * 50) for number in range(100)))
    pair.begin(last=0)
    while pair.export.has_unsent_changes:
        pair.send_chunk()
    assert _contents(pair.b) == _contents(pair.a)


@pytest.mark.parametrize("write", ["XACK @ g 1", "XREADGROUP GROUP g c STREAMS @ >"])
def test_consumer_group_changes_reach_target(write: str) -> None:
    pair = MigrationPair()
    pair.a.set_effect_recording(False)
    pair.a.send(("XADD", _TAG, 1, "f", 1), ("XGROUP", "CREATE", _TAG, "g", 0))
    pair.a.send(("XREADGROUP", "GROUP", "g", "c", "STREAMS", _TAG, ">"), ("XADD", _TAG, 2, "f", 1))
    pair.begin()
    pair.send_all_chunks()
    assert pair.a.call(*write.replace("@", _TAG).split())
    pair.send_all_chunks()
    assert _contents(pair.b) == _contents(pair.a)


@pytest.mark.parametrize(
    ("fill", "write"),
    [("HSET", "HINCRBY n 1"), ("ZADD", "ZPOPMIN"), ("RPUSH", "LPOP"), ("SADD", "SPOP")],
)
def test_large_collection_is_sent_once_in_parts_while_it_is_written(fill: str, write: str) -> None:
    pair = MigrationPair()
    pair.a.call(fill, _TAG, *(f"{number:040}" for number in range(10_000)))
    pair.begin()
    name, *args = write.split()
    for _ in range(100):
        chunk = pair.export.next_chunk()
        assert sum(map(len, chunk)) < 1.5 * exports.CHUNK_BYTES
        assert pair.send_syncslots("KEYS", *chunk) == "OK"
        pair.a.call(name, _TAG, *args)
    pair.send_all_chunks()
    assert pair.export.sent_key_count == 1
    assert _contents(pair.b) == _contents(pair.a)


@pytest.mark.parametrize(
    "chunk",
    [
        (0, "RUN", b"\x00\x03foo\x01x"),
        (12182, "RUN", b"\x00\x03foo\x01x"),
        (1 << 40, "RUN", b""),
        (0, "RUN", b"\x00\x05%b\x09x" % _TAG.encode()),
        (0, "RUN", b"\x02\x05%b\x00" % _TAG.encode()),
        (0, "RUN", b"\x02\x05%b\x02\x01x\x01x" % _TAG.encode()),
        (0, "RUN"),
        ("", "COMMAND", 3, "SADD", "foo", "x"),
        ("", "COMMAND", 4, "SADD", _TAG, "x"),
        ("", "COMMAND", 3, "SET", _TAG, "x"),
        ("", "COMMAND", 0),
        (b"\x04\x03\x01", "PACKED", "SADDfoox"),
        (b"\x04\x05\x02", "PACKED", f"SADD{_TAG}x"),
        (b"\x03\x05\x01", "PACKED", f"SET{_TAG}x"),
        (b"\x04\x05" + bytes(5000), "PACKED", f"SADD{_TAG}"),
        ("", "PACKED", ""),
    ],
)
def test_target_rejects_invalid_chunk(chunk: tuple[int | str | bytes, ...]) -> None:
    pair = MigrationPair()
    pair.begin()
    assert isinstance(pair.send_syncslots("KEYS", *chunk), Failure)
    assert not pair.b.migration.is_migrating
    assert not pair.b.session.db.key_count()


def test_import_fails_once_its_keys_are_trimmed() -> None:
    pair = MigrationPair()
    pair.begin()
    pair.b.cluster.slot_trimmer.delete_slot_keys([5])
    assert "flushed" in str(pair.send_syncslots("KEYS", _TAG, "=", "x"))


@pytest.mark.slow
def test_moved_keys_are_deleted_in_background_except_in_regained_slot() -> None:
    pair = MigrationPair()
    add_migrating_keys(pair.a, 1500)
    pair.begin()
    pair.hand_over()
    assert (pair.a.session.db.key_count(), pair.a.machine.keyspace.key_count()) == (1500, 0)
    assert pair.a.call("CLUSTER", "DELSLOTS", 0) == pair.a.call("CLUSTER", "ADDSLOTS", 0) == "OK"
    pair.a.session.db.set(_TAG.encode(), b"new")
    while pair.a.cluster.slot_trimmer.pending_slot_count:
        assert pair.a.call("KEYS", "*") == [_TAG.encode()]
        pair.a.tick()
    assert (pair.a.session.db.key_count(), pair.a.machine.keyspace.hidden_slots) == (1, 0)


def test_keys_in_writable_slot_are_deleted_immediately() -> None:
    node = MigrationPair().a
    node.call("SET", migrating_key(0), "old")
    assert node.cluster.slot_trimmer.delete_slot_keys([0]) == 1
    assert node.call("SETNX", migrating_key(0), "new") == 1
    node.tick()
    assert node.call("GET", migrating_key(0)) == b"new"
