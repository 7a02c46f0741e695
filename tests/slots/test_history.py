"""The functions on data histories, compared with the true writes of each copy."""

from itertools import product
from random import Random
from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clustrio.slots.history import (
    BRANCH_ID_CHARS,
    BRANCH_TIPS_MAX,
    NO_TERM,
    PRIMARY_START_COUNT_MAX,
    UNFINISHED_BRANCH_OFFSET,
    BranchTip,
    History,
    branch_id_of,
    common_prefix_offset,
    encode_history,
    history_up_to,
    includes_all_writes,
    is_ahead,
    parse_history,
    promotion_rank,
    with_branch,
)

BRANCH_X, BRANCH_Y, BRANCH_Z = (letter * BRANCH_ID_CHARS for letter in "abc")
#: The example in the module's docstring.
HISTORY_A = (BranchTip(1, 0, 900, BRANCH_X),)
HISTORY_B = (BranchTip(1, 0, 700, BRANCH_X), BranchTip(2, 0, 800, BRANCH_Y))


class Copy(NamedTuple):
    history: History
    #: The branch and the offset of each write.
    writes: frozenset[tuple[str, int]]


def forked_copies(rng: Random, branch_count: int, reach: int) -> list[Copy]:
    """Return a copy for each write. Each branch starts from one of the last `reach` copies."""
    copies = [Copy((), frozenset())]
    for number in range(1, branch_count + 1):
        history, writes = rng.choice(copies[-reach:])
        branch = f"{number:016x}"
        offset = promotion_rank(history)[2]
        lineage = with_branch(history, divmod(number, 3), branch)
        for _ in range(rng.randrange(3)):
            offset += rng.randint(1, 50)
            writes |= {(branch, offset)}
            copies.append(Copy(history_up_to(lineage, offset), writes))
    return copies


def test_history_comparisons_are_exact_without_truncation(seed: int) -> None:
    rng = Random(seed)
    for _ in range(20):
        for one, other in product(forked_copies(rng, BRANCH_TIPS_MAX, reach=4), repeat=2):
            assert includes_all_writes(one.history, other.history) == (one.writes >= other.writes)
            shared = max((offset for _, offset in one.writes & other.writes), default=0)
            assert common_prefix_offset(one.history, other.history) == shared


def test_truncated_histories_never_overstate_what_two_copies_share(seed: int) -> None:
    copies = forked_copies(Random(seed), 6 * BRANCH_TIPS_MAX, reach=2)
    assert max(len({branch for branch, _ in copy.writes}) for copy in copies) > BRANCH_TIPS_MAX
    for one, other in product(copies, repeat=2):
        assert len(one.history) <= BRANCH_TIPS_MAX
        assert one.writes >= other.writes or not includes_all_writes(one.history, other.history)
        shared = common_prefix_offset(one.history, other.history)
        assert all(offset > shared for _, offset in one.writes ^ other.writes)
        assert (
            promotion_rank(one.history) > promotion_rank(other.history)
            or not one.writes > other.writes
        )


def test_newer_history_branch_outranks_longer_one_without_covering_it() -> None:
    assert promotion_rank(HISTORY_B) > promotion_rank(HISTORY_A) > promotion_rank(())
    assert is_ahead(HISTORY_B[-1], HISTORY_A[-1])
    assert not is_ahead(HISTORY_A[-1], HISTORY_B[-1])
    assert not includes_all_writes(HISTORY_A, HISTORY_B)
    assert not includes_all_writes(HISTORY_B, HISTORY_A)
    assert common_prefix_offset(HISTORY_A, HISTORY_B) == 700


def test_history_tips_on_same_branch_compare_by_offset_regardless_of_term() -> None:
    longer = BranchTip(1, 0, 900, BRANCH_X)
    shorter = BranchTip(5, 0, 800, BRANCH_X)
    assert is_ahead(longer, shorter)
    assert not is_ahead(shorter, longer)
    assert not is_ahead(longer, longer._replace(epoch=0))


def test_branch_enters_history_only_with_its_first_write() -> None:
    lineage = with_branch(HISTORY_B, (3, 1), BRANCH_Z)
    assert lineage == (*HISTORY_B, BranchTip(3, 1, UNFINISHED_BRANCH_OFFSET, BRANCH_Z))
    assert history_up_to(lineage, 801) == (*HISTORY_B, BranchTip(3, 1, 801, BRANCH_Z))
    assert history_up_to(lineage, 800) == HISTORY_B
    assert history_up_to(lineage, 5) == (BranchTip(1, 0, 5, BRANCH_X),)
    assert history_up_to(lineage, 0) == ()


def test_continuing_newest_history_branch_keeps_its_term() -> None:
    assert with_branch(HISTORY_B, (9, 9), BRANCH_Y) == (
        HISTORY_B[0],
        BranchTip(2, 0, UNFINISHED_BRANCH_OFFSET, BRANCH_Y),
    )


def test_new_history_branch_never_has_lower_term_than_previous_branch() -> None:
    assert with_branch(HISTORY_B, NO_TERM, BRANCH_Z)[-1] == BranchTip(
        2, 0, UNFINISHED_BRANCH_OFFSET, BRANCH_Z
    )


def test_history_truncation_keeps_oldest_and_newest_tips() -> None:
    history: History = ()
    for number in range(1, 31):
        history = history_up_to(with_branch(history, (number, 0), f"{number:016x}"), number)
    assert [tip.offset for tip in history] == [1, *range(32 - BRANCH_TIPS_MAX, 31)]


@given(st.binary(min_size=40, max_size=40))
def test_any_replication_id_gives_serializable_history_branch_name(replication_id: bytes) -> None:
    lineage = with_branch((), NO_TERM, branch_id_of(replication_id))
    assert parse_history(encode_history(lineage)) == lineage


def test_history_branch_name_is_prefix_of_replication_id() -> None:
    assert branch_id_of(b"0123456789abcdef" + b"0" * 24) == "0123456789abcdef"


@pytest.mark.parametrize(
    "history",
    [
        (),
        HISTORY_A,
        HISTORY_B,
        (
            BranchTip(
                UNFINISHED_BRANCH_OFFSET,
                PRIMARY_START_COUNT_MAX,
                UNFINISHED_BRANCH_OFFSET,
                BRANCH_X,
            ),
        ),
    ],
)
def test_history_round_trips_through_text(history: History) -> None:
    assert parse_history(encode_history(history)) == history


@pytest.mark.parametrize(
    "text",
    [
        ",",
        f"1.0.5.{BRANCH_X},",
        f"1.0.5.{BRANCH_X}\n",
        f"1.0.5.{BRANCH_X}0",
        f"1.0.5.{BRANCH_X.upper()}",
        f"1.5.{BRANCH_X}",
        f"-1.0.5.{BRANCH_X}",
        f"1.0.\N{ARABIC-INDIC DIGIT FIVE}.{BRANCH_X}",
        f"1.0.0.{BRANCH_X}",
        f"{UNFINISHED_BRANCH_OFFSET + 1}.0.5.{BRANCH_X}",
        f"1.{PRIMARY_START_COUNT_MAX + 1}.5.{BRANCH_X}",
        f"1.0.{UNFINISHED_BRANCH_OFFSET + 1}.{BRANCH_X}",
        f"1.0.5.{BRANCH_X},2.0.5.{BRANCH_Y}",
        ",".join(f"1.0.{number + 1}.{number:016x}" for number in range(BRANCH_TIPS_MAX + 1)),
    ],
    ids=lambda text: ascii(text[:50]),
)
def test_parse_history_rejects_malformed_or_impossible_text(text: str) -> None:
    with pytest.raises(ValueError, match="tip"):
        parse_history(text)
