"""The comparison of instruction counts with the recorded ones."""

import json
import re

from clustrio.tools.dev.bench import instructions


def test_instruction_benchmark_flags_growth_over_10_percent_and_new_workloads() -> None:
    recorded = {"GET": 1000, "SET": 1000, "DEL": 1000}
    counts = {"GET": 1100, "SET": 1101, "DEL": 500, "TTL": 900}
    assert instructions.regressions(recorded, counts) == [
        "SET: 1,101 instructions, up from 1,000",
        "TTL: 900 instructions, not recorded",
    ]


def test_every_workload_has_recorded_instruction_count() -> None:
    counts = json.loads(instructions.BASELINE_PATH.read_text("utf-8"))["counts"]
    assert sorted(counts) == sorted(name for name, _ in instructions.workload_counting_functions())


def test_ci_pattern_selects_exactly_the_ci_workloads() -> None:
    """Otherwise, renaming a workload would remove it from CI."""
    names = (name for name, _ in instructions.workload_counting_functions())
    selected = [name for name in names if re.search(instructions.CI_PATTERN, name)]
    assert sorted(selected) == sorted(instructions.CI_WORKLOADS)
