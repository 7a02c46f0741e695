"""The capacity benchmark verifies the values that it wrote, and detects a memorized set."""

import json
from pathlib import Path
from random import Random

import pytest

from clustrio.tools.dev.bench.capacity.__main__ import main
from clustrio.tools.dev.bench.capacity.fills import KeySeries
from clustrio.tools.dev.bench.capacity.samples import SAMPLE_SETS, SampleSet, save

from ..support.platforms import IS_LINUX


def test_capacity_benchmark_detects_wrong_values() -> None:
    values = [b'{"a": "1"}', b'{"a": "2"}']
    strings, hashes, documents = (
        KeySeries(SampleSet("", "key:", kind), values) for kind in ("string", "hash", "document")
    )
    assert [strings.is_expected_reply(3, each) for each in values] == [False, True]
    assert [hashes.is_expected_reply(3, [b"a", each]) for each in (b"1", b"2")] == [False, True]
    assert [documents.is_expected_reply(3, b'{"a":"%d"}' % each) for each in (1, 2)] == [
        False,
        True,
    ]


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.skipif(not IS_LINUX, reason="reads /proc")
def test_capacity_benchmark_fills_and_verifies_servers(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    rng = Random(1)
    html = next(each for each in SAMPLE_SETS if each.name == "html")
    # The set is so small that a dictionary can hold much of it.
    save(tmp_path, html, (rng.randbytes(1000).hex() for _ in range(200)))
    options = ["--server", "clustrio", "--only", "html", "--maxmemory", "8", "--no-latency"]
    assert main([*options, "--samples", str(tmp_path), "--json"]) == 0
    (result,) = json.loads(capsys.readouterr().out)
    assert result["dictionary_overfit_share"] > 0.1
    assert [*result["fill_results"]] == ["clustrio", "clustrio, compression"]
    assert all(fill["verified_count"] > 0 for fill in result["fill_results"].values())
