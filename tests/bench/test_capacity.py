"""The capacity benchmark verifies the values that it wrote, and detects a memorized set."""

from pathlib import Path
from random import Random

import pytest

from clustrio.tools.dev.bench.capacity.compression import SECTION
from clustrio.tools.dev.bench.capacity.fills import KeySeries
from clustrio.tools.dev.bench.capacity.samples import SAMPLE_SETS, SampleSet, save
from clustrio.tools.dev.bench.section import Setup
from clustrio.tools.local.server_process import CLUSTRIO_SERVER_COMMAND

from ..support.platforms import IS_LINUX


def test_capacity_benchmark_detects_wrong_values() -> None:
    values = [b'{"a": "1"}', b'{"a": "2"}']
    strings, hashes, documents = (
        KeySeries(SampleSet("", "", "key:", kind), values)
        for kind in ("string", "hash", "document")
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
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = Random(1)
    html = next(each for each in SAMPLE_SETS if each.name == "html")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    (directory := tmp_path / "clustrio" / "capacity").mkdir(parents=True)
    # The set is so small that a dictionary can hold much of it.
    save(directory, html, (rng.randbytes(1000).hex() for _ in range(200)))
    setup = Setup({"clustrio": CLUSTRIO_SERVER_COMMAND}, is_quick=True)
    cases = {each.name: each for each in SECTION.cases(setup)}
    (plain,), (compressed,), (costs,) = (
        [sample.metrics for sample in cases[f"html: {kind}"].measure()]
        for kind in ("uncompressed", "compressed", "CPU time")
    )
    assert compressed["overfit_share"] > 0.1
    assert compressed["keys"] > plain["keys"]
    assert all(fill["verified_values"] > fill["wrong_values"] == 0 for fill in (plain, compressed))
    assert costs["compressed_write_us"] > 0
