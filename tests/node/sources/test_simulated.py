"""Run the read-through simulation, and check that it detects injected bugs."""

import pytest

from clustrio.node.features.leases import Leases
from clustrio.node.sources.loads import Source, SourceLoads
from clustrio.node.sources.read_through import ReadThrough

from .read_through_simulation import run_simulation


def test_simulated_read_through_has_no_stale_reads_duplicate_loads_or_hangs(seed: int) -> None:
    reads = 0
    for number in range(6):
        violation, count = run_simulation(f"{seed}.{number}")
        assert not violation, f"seed {seed}.{number}"
        reads += count
    assert reads > 300


def do_nothing(*_: object) -> None:
    """Replace a method to simulate a node that skips a step."""


def start_duplicate_load(self: SourceLoads, source: Source, key: bytes) -> None:
    source.unassigned_keys[key] = b"%d" % self._context.rng.getrandbits(64)
    self._leases.on_lease_end = do_nothing
    self._leases._leases.pop((0, key), None)
    self._leases.acquire(None, (0, key), source.unassigned_keys[key], 1_000)


@pytest.mark.parametrize(
    ("kind", "method", "bug"),
    [
        (Leases, "_on_delete_of_missing_key", do_nothing),
        (Leases, "on_effects", do_nothing),
        (Leases, "on_slots_lost", do_nothing),
        (ReadThrough, "_on_lease_end", do_nothing),
        (SourceLoads, "schedule_load", start_duplicate_load),
    ],
)
def test_read_through_simulation_detects_injected_bugs(
    monkeypatch: pytest.MonkeyPatch, kind: type, method: str, bug: object
) -> None:
    monkeypatch.setattr(kind, method, bug)
    assert any(run_simulation(str(number))[0] for number in range(30))
