"""Measure the system load, to scale timeouts on a busy machine.

Under heavy load, processes spend much of their time waiting for a CPU. Nodes then reply late and
mark healthy peers as failed. To avoid this, default node timeouts are multiplied by
`timeout_scale_factor()`, and so are other timeouts when they expire.
"""

from typing import Final

from ...node.platforms import children

#: The number of runnable processes per CPU up to which nodes still reply in time.
_MAX_NORMAL_LOAD_PER_CORE: Final = 5.0
#: Caps the scaling factor, so that a wait that can never succeed eventually times out.
_MAX_TIMEOUT_SCALE: Final = 10.0

core_count = children.core_count
load_average = children.load_average


def timeout_scale_factor() -> float:
    """Return the factor by which to scale timeouts, which is 1 unless the machine is busy."""
    return min(
        max(1.0, load_average() / core_count() / _MAX_NORMAL_LOAD_PER_CORE), _MAX_TIMEOUT_SCALE
    )


def busy_machine_hint() -> str:
    """Return a hint to append to error messages if the machine is busy, or an empty string."""
    if timeout_scale_factor() == 1:
        return ""
    return (
        f"\nThis machine is too busy (load {load_average():.0f} on {core_count()} processors). "
        "Reduce the load, or increase node_timeout_ms (pytest --redis-cluster-node-timeout 8000)."
    )
