"""Key specs locate the keys in a command's arguments, strictly for COMMAND and leniently for
routing.
"""

import pytest

from clustrio.slots import keyspec

GET = (keyspec.single_key_spec(1, "RO"),)
DEL = (keyspec.key_range_spec(1, "RM"),)
MSET = (keyspec.key_range_spec(1, "OW", step=2),)
RENAME = (keyspec.single_key_spec(1, "RW"), keyspec.single_key_spec(2, "OW"))
BITOP = (keyspec.single_key_spec(2, "OW"), keyspec.key_range_spec(3, "RO"))
BLPOP = (keyspec.key_range_spec(1, "RW", last=-2),)
EVAL = (keyspec.keynum_spec(2, "RW"),)
ZUNIONSTORE = (keyspec.single_key_spec(1, "OW"), keyspec.keynum_spec(2, "RO"))
PFMERGE = (keyspec.single_key_spec(1, "RW"), keyspec.key_range_spec(2, "RO"))
XREAD = (keyspec.keyword_key_spec("STREAMS", 1, keyspec.FindRange(-1, 1, 2), "RO"),)
GEORADIUS = (
    keyspec.single_key_spec(1, "RO"),
    keyspec.keyword_key_spec("STORE", 6, keyspec.FindRange(0, 1, 0), "OW"),
)
SORT = (keyspec.single_key_spec(1, "RO"), keyspec.unknown_key_spec("OW"))
BACKWARD_KEYWORD_SEARCH = (keyspec.keyword_key_spec("KEYS", -2, keyspec.FindRange(-1, 1, 0), "RW"),)
SPUBLISH = (keyspec.single_key_spec(1, "NOT_KEY"),)

#: The key specs, a command line, and the positions of its keys, or None if the line is malformed.
KEY_POSITION_CASES: list[tuple[tuple[keyspec.KeySpec, ...], str, list[int] | None]] = [
    (GET, "GET a", [1]),
    (GET, "GET", None),
    (DEL, "DEL a", [1]),
    (DEL, "DEL a b c", [1, 2, 3]),
    (DEL, "DEL", None),
    (MSET, "MSET a 1 b 2", [1, 3]),
    (MSET, "MSET a 1 b", [1, 3]),
    (RENAME, "RENAME a b", [1, 2]),
    (RENAME, "RENAME a", None),
    (BITOP, "BITOP AND d a b", [2, 3, 4]),
    (BLPOP, "BLPOP a b 0", [1, 2]),
    (BLPOP, "BLPOP 0", None),
    (EVAL, "EVAL script 0", []),
    (EVAL, "EVAL script 0 argument", []),
    (EVAL, "EVAL script 2 a b argument", [3, 4]),
    (EVAL, "EVAL script 2 a", None),
    (EVAL, "EVAL script -1 a", None),
    (EVAL, "EVAL script x a", None),
    (EVAL, "EVAL script 99999999999 a", None),
    (EVAL, "EVAL script", None),
    (ZUNIONSTORE, "ZUNIONSTORE d 1 a WEIGHTS 2", [1, 3]),
    (ZUNIONSTORE, "ZUNIONSTORE d 3 a", None),
    (ZUNIONSTORE, "ZUNIONSTORE d 0 a", None),
    (XREAD, "XREAD COUNT 2 streams a b 0 0", [4, 5]),
    (XREAD, "XREAD STREAMS a 0", [2]),
    (XREAD, "XREAD STREAMS a b 0", [2]),
    (XREAD, "XREAD STREAMS a", None),
    (XREAD, "XREAD COUNT 2", []),
    (GEORADIUS, "GEORADIUS a 1 2 3 m STORE b", [1, 7]),
    (GEORADIUS, "GEORADIUS a 1 2 3 m", [1]),
    (PFMERGE, "PFMERGE a b c", [1, 2, 3]),
    # An empty range at the end of the line does not hide the other keys.
    (PFMERGE, "PFMERGE a", [1]),
    # A keyword in the last position is ignored, because no key can follow it.
    (GEORADIUS, "GEORADIUS a 1 2 3 m STORE", [1]),
    (BACKWARD_KEYWORD_SEARCH, "MIGRATE h 1 0 KEYS a b", [5, 6]),
    (BACKWARD_KEYWORD_SEARCH, "MIGRATE h 1 0 KEYS KEYS b", [6]),
    (BACKWARD_KEYWORD_SEARCH, "MIGRATE KEYS", []),
    (SPUBLISH, "SPUBLISH channel message", []),
]


@pytest.mark.parametrize(("specs", "line", "expected"), KEY_POSITION_CASES)
def test_key_positions_finds_keys_or_rejects_malformed_command(
    specs: tuple[keyspec.KeySpec, ...], line: str, expected: list[int] | None
) -> None:
    args = line.encode().split()
    if expected is None:
        with pytest.raises(keyspec.InvalidKeySpecError):
            keyspec.key_positions(specs, args)
    else:
        assert [position for position, _ in keyspec.key_positions(specs, args)] == expected


@pytest.mark.parametrize(
    ("specs", "line", "expected"), [row for row in KEY_POSITION_CASES if row[0] is not SPUBLISH]
)
def test_compiled_key_finder_matches_key_positions_and_never_raises(
    specs: tuple[keyspec.KeySpec, ...], line: str, expected: list[int] | None
) -> None:
    args = line.encode().split()
    found = list(keyspec.compile_key_finder(specs)(args))
    # The finder doesn't raise for a line with too few arguments. The arity is checked elsewhere.
    assert found == [args[position] for position in expected or []]


def test_shard_channel_is_used_for_routing_but_not_reported_as_key() -> None:
    line = [b"SPUBLISH", b"channel", b"message"]
    assert list(keyspec.compile_key_finder(SPUBLISH)(line)) == [b"channel"]
    assert keyspec.key_positions(SPUBLISH, line) == []


def test_unknown_key_spec_is_skipped_unless_command_has_custom_finder() -> None:
    line = b"SORT a BY x STORE b".split()
    assert list(keyspec.compile_key_finder(SORT)(line)) == [b"a"]
    own = (SORT[0], keyspec.with_custom_finder(SORT[1], lambda args: [args.index(b"STORE") + 1]))
    assert list(keyspec.compile_key_finder(own)(line)) == [b"a", b"b"]
    assert keyspec.key_positions(own, line) == [(1, own[0]), (5, own[1])]
    assert own == SORT


def test_key_positions_returns_matching_spec_with_each_key() -> None:
    found = keyspec.key_positions(RENAME, [b"RENAME", b"a", b"b"])
    assert [spec.flags for _, spec in found] == [("RW",), ("OW",)]


#: The key specs, the (first key, last key, step) of COMMAND INFO, and whether the keys are movable.
LEGACY_RANGE_CASES = [
    ((), (0, 0, 0), False),
    (GET, (1, 1, 1), False),
    (DEL, (1, -1, 1), False),
    (MSET, (1, -1, 2), False),
    (RENAME, (1, 2, 1), False),
    (BITOP, (2, -1, 1), False),
    (BLPOP, (1, -2, 1), False),
    (EVAL, (0, 0, 0), True),
    (ZUNIONSTORE, (1, 1, 1), True),
    (XREAD, (0, 0, 0), True),
    (SORT, (1, 1, 1), True),
    ((keyspec.single_key_spec(3, "RW", "INCOMPLETE"), *BACKWARD_KEYWORD_SEARCH), (3, 3, 1), True),
    ((keyspec.single_key_spec(1, "RW", "incomplete"),), (1, 1, 1), True),
    ((keyspec.single_key_spec(1), keyspec.single_key_spec(3)), (1, 1, 1), True),
    ((keyspec.single_key_spec(1), keyspec.key_range_spec(2, step=2)), (1, 1, 1), True),
]


@pytest.mark.parametrize(("specs", "numbers", "is_movable"), LEGACY_RANGE_CASES)
def test_key_specs_give_legacy_first_last_step_and_movablekeys_flag(
    specs: tuple[keyspec.KeySpec, ...], numbers: tuple[int, int, int], is_movable: bool
) -> None:
    assert keyspec.legacy_key_range(specs) == numbers
    assert keyspec.has_movable_keys(specs) is is_movable
