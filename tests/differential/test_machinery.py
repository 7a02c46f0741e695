"""Tests of the differential framework itself, using fake servers that give wrong replies."""

from collections.abc import Sequence
from random import Random

import pytest

from ..support.generation.agreement import (
    match_approximate_ms,
    match_exactly,
    match_group_read,
    match_scan_page,
    match_type,
    match_unordered,
    match_unordered_pairs,
)
from ..support.generation.grammars import GRAMMARS
from ..support.generation.requests import JUNK_ARGS, Step, draw_steps, mutate_command
from ..support.raw import CLOSED, TIMED_OUT, RawClient, Reply, array, bulk, error, integer
from . import runner
from .dataset import ApproximateTtl
from .runner import ServerPair, find_differences, format_command, replies_match
from .shrink import shrink


def test_shrink_keeps_only_items_needed_for_failure() -> None:
    def fails(items: Sequence[int]) -> bool:
        return {3, 70, 99} <= set(items)

    assert list(shrink(range(100), fails, lambda: False)) == [3, 70, 99]


def test_shrink_stops_when_time_is_up() -> None:
    tries = 0

    def fails(items: Sequence[int]) -> bool:
        nonlocal tries
        tries += 1
        return 7 in items

    shorter = shrink(range(1000), fails, lambda: tries >= 3)
    assert 7 in shorter
    assert tries == 3


@pytest.mark.parametrize("group", GRAMMARS)
def test_command_generation_is_deterministic_for_seed(group: str) -> None:
    first, second = (draw_steps(GRAMMARS[group], Random(5), 200) for _ in range(2))
    assert [step.command for step in first] == [step.command for step in second]
    assert all(step.command[0] for step in first)


def test_command_mutation_never_introduces_short_ttl() -> None:
    # Only plain digits can be a positive number, because servers accept neither spaces nor a plus
    # sign.
    for argument in JUNK_ARGS:
        number = int(argument) if argument.isdigit() else 0
        assert number == 0 or number > 10**6, argument
    random = Random(1)
    for _ in range(1000):
        assert mutate_command([b"SET", b"a", b"b"], random)[0] == b"SET"


ARRAY_AB = array(bulk("a"), bulk("b"))
ARRAY_BA = array(bulk("b"), bulk("a"))
PAIRS = array(*ARRAY_AB.items, *ARRAY_BA.items)
SAME_PAIRS = array(*ARRAY_BA.items, *ARRAY_AB.items)
COMPARATOR_CASES = [
    (match_exactly, ARRAY_AB, ARRAY_BA, False),
    (match_unordered, ARRAY_AB, ARRAY_BA, True),
    (match_unordered, ARRAY_AB, array(bulk("a"), bulk("a")), False),
    (match_unordered, ARRAY_AB, Reply(b"~", ARRAY_AB.value), False),
    (match_unordered, error("ERR a"), error("ERR b"), False),
    (match_unordered_pairs, PAIRS, SAME_PAIRS, True),
    (match_unordered_pairs, ARRAY_AB, ARRAY_BA, False),
    (match_type, bulk("a"), bulk("b"), True),
    (match_type, bulk("a"), bulk(None), False),
    (match_type, error("a"), error("b"), False),
    (match_approximate_ms, integer(100_000), integer(100_900), True),
    (match_approximate_ms, integer(100_000), integer(200_000), False),
    (match_approximate_ms, integer(-1), integer(-2), False),
    (match_approximate_ms, integer(-1), integer(5), False),
    (match_scan_page, array(bulk("0"), ARRAY_AB), array(bulk("0"), ARRAY_BA), True),
    (match_scan_page, array(bulk("0"), ARRAY_AB), array(bulk("0"), array()), False),
    (match_scan_page, array(bulk("8"), ARRAY_AB), array(bulk("5"), array()), True),
    (match_scan_page, array(integer(8), ARRAY_AB), array(bulk("5"), array()), False),
]


@pytest.mark.parametrize(("agreement", "ours", "theirs", "expected"), COMPARATOR_CASES)
def test_reply_comparators_accept_only_equivalent_replies(
    agreement: object, ours: Reply, theirs: Reply, expected: bool
) -> None:
    assert callable(agreement)
    assert agreement([b"SCAN", b"0"], ours, theirs) is expected
    assert agreement([b"SCAN", b"0"], theirs, ours) is expected


def test_claimed_entries_may_only_be_reordered_if_equally_idle() -> None:
    def claimed(*entries: tuple[str, int]) -> Reply:
        rows = (array(bulk(name), ARRAY_AB, integer(idle), integer(1)) for name, idle in entries)
        return array(array(bulk("s"), array(*rows)))

    theirs = claimed(("12-0", 1), ("5-0", 0))
    assert match_group_read([], claimed(("5-0", 0), ("12-0", 0)), theirs)
    assert not match_group_read([], claimed(("5-0", 1), ("12-0", 0)), theirs)
    assert not match_group_read([], claimed(("6-0", 0), ("12-0", 0)), theirs)
    assert not match_group_read([], claimed(("12-0", 1)), theirs)


@pytest.mark.parametrize("lost", [CLOSED, TIMED_OUT])
def test_lost_connection_is_a_difference_even_on_both_servers(lost: Reply) -> None:
    assert not replies_match(Step([b"GET", b"a"], match_type), lost, lost)


def test_approximate_ttls_are_equal_within_tolerance() -> None:
    assert ApproximateTtl(100_000) == ApproximateTtl(100_100)
    assert ApproximateTtl(100_000) != ApproximateTtl(-1)
    assert ApproximateTtl(-1) != ApproximateTtl(-2)
    assert ApproximateTtl(100_000) != ApproximateTtl(200_000)


def test_format_command_quotes_arguments_like_redis_cli() -> None:
    assert format_command([b"SET", b"a b", b"", b'"\x00']) == 'SET "a b" "" "\\"\\x00"'


class _FakeCounterServer:
    """An in-memory server that implements INCR.

    If it is buggy, it miscounts the key `b` from 5 on.
    """

    def __init__(self, is_buggy: bool) -> None:
        self.is_buggy = is_buggy
        self.counts: dict[bytes, int] = {}

    def reply(self, command: Sequence[bytes]) -> Reply:
        if command[0] != b"INCR":
            return bulk("")
        count = self.counts.get(command[1], 0) + 1
        self.counts[command[1]] = count
        return integer(count + (self.is_buggy and command[1] == b"b" and count >= 5))


class _FakeClient(RawClient):
    def __init__(self, server: _FakeCounterServer) -> None:
        self.server = server

    def pipeline(self, commands: Sequence[Sequence[bytes]]) -> list[Reply]:
        return [self.server.reply(command) for command in commands]

    def close(self) -> None:
        pass


class _FakeServerPair(ServerPair):
    def __init__(self) -> None:
        self.compared_count = 0

    def reset(self, protocol: int) -> tuple[RawClient, RawClient]:
        return _FakeClient(_FakeCounterServer(False)), _FakeClient(_FakeCounterServer(True))

    def compare_data(self, steps: Sequence[Step]) -> None:
        return None


def test_differential_runner_finds_wrong_reply_and_shrinks_history() -> None:
    random = Random(3)

    def draw(count: int) -> list[Step]:
        names = [[b"INCR", random.choice((b"a", b"b", b"c")), b"x", b"y"] for _ in range(count)]
        return [Step(random.choice((name, [b"GET", b"a"])), match_exactly) for name in names]

    (difference,) = find_differences(_FakeServerPair(), draw, 2000)
    assert [step.command for step in difference.history] == [[b"INCR", b"b"]] * 5
    assert (difference.ours, difference.theirs) == (":5", ":6")
    assert runner.BATCH_STEPS > 1
    assert "5 commands:\n  INCR b\n" in difference.describe()
