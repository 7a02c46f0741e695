"""Tests of `clustrio capacity --from`, and of calculations on miss-ratio curves."""

import json
from collections.abc import Sequence

import pytest

from clustrio import LocalCluster, Server
from clustrio.tools.capacity.cli import main
from clustrio.tools.capacity.hit_ratio import describe_required_memory
from clustrio.tools.observe.miss_ratio import MissRatioCurve, combine_curves, parse_curve

from ...support.waiting import LONG_NODE_TIMEOUT_MS, wait_for

FALLING_MISS_RATIOS = (0.4, 0.3, 0.2, 0.1, 0.05)


def make_miss_ratio_curve(ratios: Sequence[float], reads: int = 1000) -> MissRatioCurve:
    return MissRatioCurve(
        [*zip((0.25, 0.5, 1, 2, 4), ratios, strict=True)], 10**9, ratios[2], reads
    )


@pytest.mark.parametrize(
    ("ratios", "hit_ratio", "text"),
    [
        (FALLING_MISS_RATIOS, 0.85, "1.4 times the current memory"),
        (FALLING_MISS_RATIOS, 0.5, "or less"),
        (FALLING_MISS_RATIOS, 0.97, "requires more than"),
        ((0.4, 0.3, 0.2, 0.2, 0.199), 0.95, "Memory is not the cause"),
    ],
)
def test_hit_ratio_verdict_states_memory_needed_for_target(
    ratios: Sequence[float], hit_ratio: float, text: str
) -> None:
    assert text in describe_required_memory(make_miss_ratio_curve(ratios), hit_ratio)


def test_combined_miss_ratio_curve_weights_primaries_by_reads() -> None:
    both = combine_curves(
        [make_miss_ratio_curve(FALLING_MISS_RATIOS, 3000), make_miss_ratio_curve([1] * 5)]
    )
    assert both is not None
    assert both.current_miss_ratio == pytest.approx(0.4)
    assert both.memory_bytes == 2 * 10**9


@pytest.mark.parametrize("text", ["", "1=nan", "1=2", "0.5=0.1", "1=0.1=2", "inf=0,1=0"])
def test_invalid_miss_ratio_curve_parses_as_none(text: str) -> None:
    others = {"miss_ratio_memory": "1", "miss_ratio_lru": "0", "miss_ratio_reads": "1"}
    assert parse_curve({"miss_ratio_curve": "1=0.1", **others}) is not None
    assert parse_curve({"miss_ratio_curve": text, **others}) is None


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("is_cluster", [False, True])
def test_plan_from_reads_miss_ratio_curve_of_running_nodes(
    capsys: pytest.CaptureFixture[str], is_cluster: bool
) -> None:
    options = {"maxmemory": "1mb", "maxmemory-policy": "allkeys-adaptive"}
    cluster = LocalCluster(2, 0, node_timeout_ms=LONG_NODE_TIMEOUT_MS, options=options)
    with cluster if is_cluster else Server(options=options) as running:
        args = ["--from", running.url.removeprefix("redis://"), "--hit-ratio"]
        assert main([*args, "40%"]) == 1
        assert "has no miss-ratio curve" in capsys.readouterr().err
        client = running.client()

        def has_curve() -> bool:
            with client.pipeline(transaction=False) as pipeline:
                for number in range(300):
                    pipeline.set(f"key:{number}", "x" * 1000)
                    pipeline.get(f"key:{number}")
                    pipeline.get(f"missing:{number}")
                pipeline.execute()
            return main([*args, "40%"]) == 0

        wait_for(has_curve)
        assert "<- now" in capsys.readouterr().out
        assert main([*args, "90%", "--json"]) == 1
        document = json.loads(capsys.readouterr().out)
        assert document["memory_bytes"] == (1 + is_cluster) << 20
        assert document["hit_ratio"] == pytest.approx(0.5, abs=0.1)
        assert document["needed_bytes"] is None
