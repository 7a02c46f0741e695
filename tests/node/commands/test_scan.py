"""Tests for KEYS, RANDOMKEY and SCAN, including SCAN's iteration guarantees."""

from itertools import product
from random import Random

import pytest

from clustrio.node.data.database import Database
from clustrio.node.values.glob import glob_match
from clustrio.node.values.scanning import SINGLE_STEP_SLOT_KEYS_MAX, maybe_slot_of_pattern
from clustrio.slots.hashing import key_slot

from ...support.memory_node import CommandArg, Failure, MemoryNode, node_without_effect_recording

INVALID_CURSOR_ERROR = Failure("ERR invalid cursor")


def scan_all(node: MemoryNode, *options: CommandArg) -> tuple[list[bytes], int]:
    """Run a full SCAN, and return all the keys and the number of calls."""
    cursor = b"0"
    found = []
    for calls in range(1, 100_000):
        cursor, page = node.call("SCAN", cursor, *options)
        found += page
        if cursor == b"0":
            return found, calls
    raise AssertionError("the scan does not end")


@pytest.fixture
def node() -> MemoryNode:
    return node_without_effect_recording()


# --- KEYS and RANDOMKEY ----------------------------------------------------------------------


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("*", [b"", b"a", b"ab", b"abc", b"{t}1", b"*"]),
        ("a*", [b"a", b"ab", b"abc"]),
        ("*b*", [b"ab", b"abc"]),
        ("a?", [b"ab"]),
        ("ab", [b"ab"]),
        ("no", []),
        ("", [b""]),
        # Unlike "*", this pattern goes through the glob matcher, which never matches the empty key.
        ("**", [b"a", b"ab", b"abc", b"{t}1", b"*"]),
        ("\\*", [b"*"]),
        ("[a-b]", [b"a"]),
        ("{t}*", [b"{t}1"]),
    ],
)
@pytest.mark.parametrize("with_ttls", [False, True])
def test_keys_and_scan_match_return_unexpired_keys_matching_pattern(
    node: MemoryNode, pattern: str, expected: list[bytes], with_ttls: bool
) -> None:
    db = node.session.db
    for key in (b"", b"a", b"ab", b"abc", b"{t}1", b"*", b"dead", b"abdead"):
        db.set(key, b"v")
        if with_ttls:
            db.expire_at(key, db.clock.now_ms + 100)
    for key in (b"dead", b"abdead"):
        db.expire_at(key, db.clock.now_ms - 1)
    assert sorted(node.call("KEYS", pattern)) == sorted(expected)
    assert sorted(scan_all(node, "MATCH", pattern)[0]) == sorted(expected)


def test_scan_deletes_expired_keys_but_keys_command_does_not(node: MemoryNode) -> None:
    node.call("SET", "k", "v", "PX", 5)
    node.call("SET", "l", "v", "PX", 5)
    node.advance(6)
    assert node.call("KEYS", "*") == []
    assert node.call("DBSIZE") == 2
    # Keys that don't match the pattern aren't checked for expiry.
    assert node.call("SCAN", 0, "MATCH", "k*", "COUNT", 100) == [b"0", []]
    assert node.call("DBSIZE") == 1


def test_scan_with_type_filter_deletes_expired_keys_of_other_types(node: MemoryNode) -> None:
    node.call("HSET", "hash", "field", "value")
    node.call("PEXPIRE", "hash", 5)
    node.advance(6)
    assert node.call("SCAN", 0, "TYPE", "string") == [b"0", []]
    assert node.call("DBSIZE") == 0


def test_scan_on_replica_hides_expired_keys_without_deleting_them(node: MemoryNode) -> None:
    node.call("SET", "k", "v", "PX", 5)
    node.advance(6)
    node.machine.keyspace.set_is_replica(True)
    assert node.call("SCAN", 0) == [b"0", []]
    assert node.call("DBSIZE") == 1


@pytest.mark.parametrize(
    ("pattern", "hashed"),
    [
        (b"abc", b"abc"),
        (b"", b""),
        (b"{tag}*", b"tag"),
        (b"x{tag}[ab]", b"tag"),
        (b"{a}{b}*", b"a"),
        # The hash tag must be complete, nonempty, and before the first special character.
        (b"*{tag}", None),
        (b"{tag*}", None),
        (b"{t?g}", None),
        (b"{}{tag}*", None),
        (b"}{*", None),
        (b"a*", None),
        (b"\\a", None),
    ],
)
def test_pattern_maps_to_one_slot_only_if_literal_or_hash_tagged(
    pattern: bytes, hashed: bytes | None
) -> None:
    assert maybe_slot_of_pattern(pattern) == (None if hashed is None else key_slot(hashed))


def test_randomkey_returns_only_unexpired_keys(node: MemoryNode) -> None:
    assert node.call("RANDOMKEY") is None
    node.call("MSET", "a", "1", "b", "2", "c", "3")
    assert {node.call("RANDOMKEY") for _ in range(60)} == {b"a", b"b", b"c"}
    node.call("PEXPIRE", "a", 1)
    node.advance(2)
    assert {node.call("RANDOMKEY") for _ in range(60)} == {b"b", b"c"}


# --- SCAN: words -----------------------------------------------------------------------------


@pytest.mark.parametrize(
    "cursor", ["0", " 0", "\t1", "+0", "-0", "00", "18446744073709551615", b"0\0x", "9" * 19]
)
def test_scan_accepts_cursors_that_strtoull_can_parse(node: MemoryNode, cursor: CommandArg) -> None:
    node.call("SET", "k", "v")
    reply = node.call("SCAN", cursor, "COUNT", 100)
    assert reply[0] == b"0"


@pytest.mark.parametrize(
    "cursor",
    [
        "",
        "-1",
        "x",
        "0 ",
        "-",
        "+",
        "0x",
        "1.0",
        "--1",
        "1_0",
        "9" * 5000,
        "18446744073709551616",
        "-18446744073709551616",
    ],
)
def test_scan_rejects_malformed_and_out_of_range_cursors(node: MemoryNode, cursor: str) -> None:
    assert node.call("SCAN", cursor) == INVALID_CURSOR_ERROR
    # The cursor is read first.
    assert node.call("SCAN", cursor, "FOO") == INVALID_CURSOR_ERROR


# --- SCAN: how far a call goes ---------------------------------------------------------------


def test_an_empty_database_is_scanned_in_one_call(node: MemoryNode) -> None:
    assert node.call("SCAN", 0) == [b"0", []]


@pytest.mark.parametrize("size", [1, 9, 10, 100])
def test_scan_of_small_database_takes_few_calls(node: MemoryNode, size: int) -> None:
    keys = [b"key:%d" % number for number in range(size)]
    for key in keys:
        node.session.db.set(key, b"v")
    found, calls = scan_all(node)
    assert sorted(found) == sorted(keys)
    assert calls <= size // 10 + 1


@pytest.mark.parametrize("count", [1, 7, 100, 10_000, 2**63 - 1])
def test_scan_returns_approximately_count_keys(node: MemoryNode, count: int) -> None:
    db = node.session.db
    for number in range(2000):
        db.set(b"key:%d" % number, b"v")
    largest_slot_size = max(map(db.count_keys_in_slot, db.non_empty_slots()))
    cursor, page = node.call("SCAN", 0, "COUNT", count)
    assert min(count, 2000) <= len(page) < min(count, 2000) + largest_slot_size
    assert (cursor == b"0") == (count >= 2000)


@pytest.mark.parametrize("count", [1, 10, 300, 5000])
def test_scan_splits_large_slot_across_multiple_calls(node: MemoryNode, count: int) -> None:
    keys = {b"{tag}%d" % number for number in range(SINGLE_STEP_SLOT_KEYS_MAX * 4)}
    keys |= {b"key:%d" % number for number in range(100)}
    for key in keys:
        node.session.db.set(key, b"v")
    cursor = b"0"
    found = []
    while True:
        cursor, page = node.call("SCAN", cursor, "COUNT", count)
        assert len(page) <= max(count, 1) + SINGLE_STEP_SLOT_KEYS_MAX
        found += page
        if cursor == b"0":
            break
    assert sorted(found) == sorted(keys)
    in_slot = [key for key in keys if key.startswith(b"{tag}")]
    assert sorted(scan_all(node, "MATCH", "{tag}*", "COUNT", count)[0]) == sorted(in_slot)


def test_scan_match_with_hash_tag_visits_only_that_slot(node: MemoryNode) -> None:
    for number in range(5000):
        node.session.db.set(b"key:%d" % number, b"v")
    for number in range(5):
        node.session.db.set(b"{tag}%d" % number, b"v")
    found, calls = scan_all(node, "MATCH", "{tag}*")
    assert (len(found), calls) == (5, 1)


def test_scan_returns_later_slots_fully_if_current_slot_is_emptied(node: MemoryNode) -> None:
    """The cursor's position inside a large slot must not carry over to the next slots if that slot
    is emptied mid-scan.
    """
    db = node.session.db
    large_slot_keys = [b"{b}%d" % number for number in range(SINGLE_STEP_SLOT_KEYS_MAX + 1)]
    rest = [b"key:%d" % number for number in range(2000)]
    rest = [key for key in rest if key_slot(key) > key_slot(b"b")]
    for key in large_slot_keys + rest:
        db.set(key, b"v")
    cursor, _ = node.call("SCAN", 0, "COUNT", SINGLE_STEP_SLOT_KEYS_MAX - 5)
    assert int(cursor) & 0x3FFF == key_slot(b"b")
    assert int(cursor) >> 14 > 0
    for key in large_slot_keys:
        db.delete(key)
    found = []
    while cursor != b"0":
        cursor, page = node.call("SCAN", cursor)
        found += page
    assert sorted(found) == sorted(rest)


# --- SCAN: the promise -----------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("crowd", [50, SINGLE_STEP_SLOT_KEYS_MAX * 3])
def test_scan_returns_every_key_present_throughout_iteration(
    node: MemoryNode, seed: int, crowd: int
) -> None:
    """Interleave two scans, and add, delete and recreate keys between their calls."""
    random = Random(seed)
    db = node.session.db
    pool = [b"{t}%d" % number for number in range(crowd)]
    pool += [b"key:%d" % number for number in range(300)]
    for key in random.sample(pool, len(pool) * 2 // 3):
        db.set(key, b"v")
    scans = [ScanInProgress(db, random.choice((1, 10, 50))) for _ in range(2)]
    finished = 0
    while finished < 8:
        number = random.randrange(2)
        if scans[number].step(node):
            scans[number] = ScanInProgress(db, random.choice((10, 50, 400)))
            finished += 1
        for key in random.sample(pool, random.randrange(12)):
            if db.delete(key):
                for other in scans:
                    other.always_present_keys.discard(key)
            else:
                db.set(key, b"v")


class ScanInProgress:
    """A running scan. It tracks the keys that have existed since it started, and the keys returned
    so far.
    """

    def __init__(self, db: Database, count: int) -> None:
        self.always_present_keys = {key for key, _ in db.unexpired_items()}
        self.count = count
        self.cursor = b"0"
        self.found: set[bytes] = set()

    def step(self, node: MemoryNode) -> bool:
        """Call SCAN once. If the scan has ended, check that no key was missed and return True."""
        self.cursor, page = node.call("SCAN", self.cursor, "COUNT", self.count)
        self.found.update(page)
        for key in page:
            assert node.session.db.lookup_no_touch(key) is not None
        if self.cursor != b"0":
            return False
        assert self.always_present_keys <= self.found
        return True


def test_star_patterns_match_identically_in_scan_and_sscan(node: MemoryNode) -> None:
    names = [bytes(each) for size in range(5) for each in product(b"ab", repeat=size)]
    for name in names:
        node.call("SET", name, "")
    node.call("SADD", "{}", *names)
    for pattern in (bytes(each) for size in range(6) for each in product(b"ab*", repeat=size)):
        expected = {name for name in names if pattern == b"*" or glob_match(pattern, name)}
        assert {*node.call("SSCAN", "{}", 0, "MATCH", pattern)[1]} == expected, pattern
        keys = node.call("SCAN", 0, "MATCH", pattern, "COUNT", 100, "TYPE", "string")[1]
        assert {*keys} == expected, pattern
