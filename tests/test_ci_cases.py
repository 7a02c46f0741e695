"""Which variants of a test the `ci_cases` marker keeps in CI."""

from .support.ci_cases import read_detecting_test_ids, select_nightly_cases

CASES = ["test[redis-1]", "test[redis-2]", "test[valkey-1]"]


def test_cases_that_match_no_pattern_are_nightly() -> None:
    assert select_nightly_cases(CASES, ["redis-*"]) == {"test[valkey-1]"}


def test_all_cases_stay_in_ci_if_none_matches() -> None:
    assert select_nightly_cases(CASES, ["renamed"]) == set()


def test_case_that_catches_planted_bug_stays_in_ci() -> None:
    cases = [*CASES, min(read_detecting_test_ids())]
    assert select_nightly_cases(cases, ["redis-*"]) == {"test[valkey-1]"}
