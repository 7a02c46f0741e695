"""The benchmark of memory and pauses measures what it says, and judges by its goals."""

import json

import pytest

from clustrio.tools.dev.bench.limit.__main__ import main
from clustrio.tools.dev.bench.limit.trial import Figure
from clustrio.tools.dev.bench.limit.waits import waits_in

from ..support.platforms import IS_LINUX


def test_a_stall_counts_for_each_request_that_was_due_in_it() -> None:
    assert waits_in(0.0002) == [0.0002]
    assert waits_in(0.0025) == pytest.approx([0.0025, 0.0015, 0.0005])


def test_a_figure_is_judged_by_its_goal() -> None:
    assert Figure("", at_most=1.1).is_met(1.2, [2.0]) is False
    assert Figure("", at_least=10).is_met(11, []) is True
    relative = Figure("", at_most=1.5, is_relative=True)
    assert [relative.is_met(3, others) for others in ([2, 9], [1, 9], [])] == [True, False, None]


@pytest.mark.slow
@pytest.mark.skipif(not IS_LINUX, reason="reads /proc")
def test_a_run_finds_memory_and_waits(capsys: pytest.CaptureFixture[str]) -> None:
    scale = ["--maxmemory", "4", "--keys", "2000", "--seconds", "0.2"]
    assert main(["--server", "clustrio", "--only", "sorted sets|BGSAVE", "--json", *scale]) == 0
    figures = json.loads(capsys.readouterr().out)["figures"]
    assert [each["unit"] for each in figures] == [
        *("x maxmemory", "x maxmemory", "p99, ms", "longest, ms", "s")
    ]
    assert all(each["values"]["clustrio"] > 0 for each in figures)
