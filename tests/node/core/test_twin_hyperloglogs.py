"""Check that PFADD stores the same bytes as the pure-Python functions, even if a client has
corrupted the value.
"""

from random import Random

import pytest

from clustrio.node.core.types import hyperloglog_format

from ...support.memory_node import Failure, MemoryNode


def _expected_pfadd_result(
    value: bytes | None, elements: list[bytes], limit: int
) -> tuple[bytes | None, int]:
    """Return the new value and the number of changes, which is -1 for an error."""
    try:
        return hyperloglog_format.add_elements(value, elements, limit) or (value, 0)
    except hyperloglog_format.CorruptedHyperLogLogError:
        return value, -1


@pytest.mark.parametrize("limit", [0, 40, 3000, 100_000])
@pytest.mark.parametrize("is_corrupt", [False, True])
def test_pfadd_stores_same_bytes_in_compiled_and_pure_core(
    seed: int, limit: int, is_corrupt: bool
) -> None:
    rng = Random(f"{seed} {limit}")
    node = MemoryNode(hll_sparse_max_bytes=limit)
    node.set_effect_recording(False)
    effects = node.machine.keyspace.effects
    value: bytes | None = None
    for _ in range(150):
        if is_corrupt and rng.random() < 0.3:
            # Random sparse opcodes, which often cover too few or too many registers.
            kinds = (b"\x80", b"\x81", b"\0", b"\x47\xff", rng.randbytes(1))
            runs = rng.choices(kinds, k=rng.randrange(80))
            value = b"HYLL\1" + bytes(11) + b"".join(runs)
            node.call("SET", "key", value)
        elements = [rng.randbytes(2) for _ in range(rng.choice((0, 1, 2, 60)))]
        value, changes = _expected_pfadd_result(value, elements, limit)
        before = effects.dirty
        reply = node.call("PFADD", "key", *elements)
        assert (-1 if isinstance(reply, Failure) else reply) == min(changes, 1)
        assert (node.call("GET", "key"), effects.dirty - before) == (value, max(changes, 0))
