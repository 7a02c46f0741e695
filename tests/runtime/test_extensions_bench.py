"""The benchmark of extensions runs; an error reply to any of its requests would end it."""

import pytest

from clustrio.tools.dev.bench import indexing
from clustrio.tools.dev.bench.extensions import compare

pytestmark = [pytest.mark.redis_server, pytest.mark.slow]


def test_each_command_is_measured_beside_another() -> None:
    names = [each.name for each in compare(rounds=1, loads=[(16, 800)])]
    assert names[-1] == "STOCK.TAKE beside EVALSHA, P16"
    assert len(names) == 4


def test_hset_is_measured_with_and_without_an_index() -> None:
    pytest.importorskip("numpy")
    assert indexing.compare(rounds=1, count=100)[0].name == "HSET with an index beside HSET, P16"


def test_reads_are_measured_beside_searches() -> None:
    pytest.importorskip("numpy")
    _, reads = indexing.compare_searches(rounds=1, count=100, reads=100)
    assert reads.second["p99_ms"] > 0
