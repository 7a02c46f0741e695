"""The same seed reproduces a gossip simulation exactly."""

import os
import subprocess
import sys

import pytest

from clustrio.tools.dev.sim.gossip.run import Run
from clustrio.tools.dev.sim.gossip.swarm import options_from_seed

SEED = 5
SHORT_RUN_OPTIONS = {"fault_phase_ms": 3_000, "node_timeout_ms": 500, "kill_fraction": 0.0}


def digest_of(seed: int, **fixed: object) -> str:
    run = Run(options_from_seed(seed, {**SHORT_RUN_OPTIONS, **fixed}))
    run.run()
    assert len(run.world.event_trace) > 20
    return run.event_fingerprint()


@pytest.mark.nightly
@pytest.mark.slow
def test_different_seed_gives_different_gossip_simulation() -> None:
    assert digest_of(SEED) != digest_of(SEED + 1)


@pytest.mark.nightly
@pytest.mark.slow
def test_serializing_bus_messages_does_not_change_gossip_simulation() -> None:
    assert digest_of(SEED, uses_wire_format=True) == digest_of(SEED, uses_wire_format=False)


@pytest.mark.slow
def test_gossip_simulation_is_independent_of_pythonhashseed() -> None:
    script = (
        "from clustrio.tools.dev.sim.gossip.run import Run\n"
        "from clustrio.tools.dev.sim.gossip.swarm import options_from_seed\n"
        f"run = Run(options_from_seed({SEED}, {SHORT_RUN_OPTIONS!r}))\n"
        "run.run()\n"
        "print(run.event_fingerprint())\n"
    )
    found = set()
    for hash_seed in ("1", "2"):
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
        done = subprocess.run(
            [sys.executable, "-c", script], env=environment, capture_output=True, check=True
        )
        found.add(done.stdout)
    assert len(found) == 1
