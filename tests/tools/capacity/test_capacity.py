"""Tests of `clustrio capacity`: calculations, units and output."""

import json
from pathlib import Path
from xml.etree import ElementTree

import pytest

from clustrio.tools.capacity.cli import main
from clustrio.tools.capacity.model import (
    ZERO_OVERHEAD_COSTS,
    Costs,
    ExpectedLoad,
    NodeMachine,
    compute_sizing,
)
from clustrio.tools.capacity.units import (
    parse_bandwidth,
    parse_bytes,
    parse_count,
    parse_percentage,
)

GB = 1 << 30
COSTS = Costs("1", "test", 100, 50, 0, 10, 20, 100 * 2**20, 50 * 2**20)
MACHINE = NodeMachine(memory_bytes=10 * GB, usable_memory_fraction=1.0, network_bytes_per_s=1e9)


@pytest.mark.parametrize(
    ("data", "memory", "use", "nodes"),
    [("10TB", "128GB", "66.6667%", 120), ("100TB", "64GB", "100%", 1600)],
)
def test_plan_matches_naive_estimate_only_without_overhead(
    data: str, memory: str, use: str, nodes: int, capsys: pytest.CaptureFixture[str]
) -> None:
    common = ["--data", data, "--memory", memory, "--usable-memory", use, "--json"]
    assert main([*common, "--no-overhead", "--replicas", "0"]) == 0
    # JSON has no Infinity, although Python's parser accepts it by default.
    assert json.loads(capsys.readouterr().out, parse_constant=pytest.fail)["nodes"] == nodes
    assert main(common) == 0
    # Keys, bookkeeping and replicas need memory, too.
    assert json.loads(capsys.readouterr().out)["nodes"] > 2 * nodes


@pytest.mark.parametrize(
    ("workload", "bottleneck", "primaries"),
    [
        (ExpectedLoad(100 * GB // 200, 50, 50, 0), "memory", 10),
        (ExpectedLoad(1000, 50, 50, 0, reads_per_s=600_000), "processor", 10),
        (ExpectedLoad(1000, 50, 10**6, 0, reads_per_s=6_000), "network", 11),
        (ExpectedLoad(1000, 50, 50), "majority", 3),
    ],
)
def test_capacity_plan_is_sized_by_scarcest_resource(
    workload: ExpectedLoad, bottleneck: str, primaries: int
) -> None:
    plan = compute_sizing(workload, MACHINE, 1, COSTS)
    assert (plan.bottleneck, plan.primaries, plan.nodes) == (bottleneck, primaries, 2 * primaries)


@pytest.mark.parametrize(
    ("workload", "replicas", "machines", "nodes_per_machine"),
    [
        (ExpectedLoad(100 * GB // 200, 50, 50, 0), 1, 20, 1),
        (ExpectedLoad(24 * GB // 200, 50, 50, 0, reads_per_s=600_000), 1, 5, 4),
        (ExpectedLoad(1000, 50, 4000, 0, reads_per_s=600_000), 1, 10, 2),
        (ExpectedLoad(1000, 50, 50, 0, reads_per_s=4_790_000), 1, 10, 16),
        (ExpectedLoad(1000, 50, 50, 0, reads_per_s=230_000), 1, 4, 2),
        (ExpectedLoad(1000, 50, 50), 4, 5, 3),
    ],
    ids=["full nodes", "memory", "network", "cores", "majority", "copies"],
)
def test_nodes_share_machines_as_far_as_resources_and_failures_allow(
    workload: ExpectedLoad, replicas: int, machines: int, nodes_per_machine: int
) -> None:
    plan = compute_sizing(workload, MACHINE, replicas, COSTS)
    assert (plan.machines, plan.nodes_per_machine) == (machines, nodes_per_machine)


def test_capacity_plan_counts_ttl_memory_and_replication_traffic() -> None:
    plan = compute_sizing(ExpectedLoad(10**9, 50, 50, 0.5, writes_per_s=1000), MACHINE, 0, COSTS)
    assert plan.bytes_per_key == 225
    replicated = compute_sizing(
        ExpectedLoad(10**9, 50, 50, 0.5, writes_per_s=1000), MACHINE, 2, COSTS
    )
    assert replicated.network_bytes_per_s > plan.network_bytes_per_s


def test_plan_rejects_impossible_sizes_and_invalid_counts(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with pytest.raises(ValueError, match="only 16,384 slots"):
        compute_sizing(ExpectedLoad(2**50, 0, 1024), MACHINE, 0, ZERO_OVERHEAD_COSTS)
    assert main(["--data", "1TB", "--memory", "10MB"]) == 1
    assert "too little memory" in capsys.readouterr().err
    assert main(["--keys", "many"]) == 2
    assert "use a format like 100M, 20k or 5000" in capsys.readouterr().err


def test_plan_parses_units() -> None:
    assert parse_bytes("1.5kb") == 1536
    assert parse_count("20k") == 20_000
    assert parse_bandwidth("8Gbit") == 1e9
    assert parse_percentage("75%") == 0.75


def test_plan_prints_sizes_without_an_exponent(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--data", "3000MB", "--no-overhead"]) == 0
    assert "1000.0M" in capsys.readouterr().out


def test_plan_prints_table_and_writes_svg(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "plan.svg"
    assert main(["--keys", "1G", "--reads", "1M", "--chart", str(path)]) == 0
    out = capsys.readouterr().out
    assert "primaries needed for memory" in out
    assert "Measured with Clustrio" in out
    assert "decided by" in "".join(ElementTree.fromstring(path.read_text()).itertext())
