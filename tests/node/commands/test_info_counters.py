"""The counters of INFO stats for active expiry and pipelines."""

import pytest

from ...support.memory_node import MemoryNode, info


def test_info_stats_counts_active_expiry_separately(node: MemoryNode) -> None:
    for key in "abc":
        node.call("SET", key, 1, "PX", 5)
        node.call("HSETEX", f"hash {key}", "PX", 5, "FIELDS", 2, "f", 1, "g", 2)
    node.advance(10)
    node.send(("GET", "a"), ("HGETALL", "hash a"))
    node.tick()
    names = ("expired_keys", "expired_keys_active", "expired_subkeys", "expired_subkeys_active")
    assert [info(node, "stats")[name] for name in names] == ["3", "2", "6", "4"]
    node.call("CONFIG", "RESETSTAT")
    assert [info(node, "stats")[name] for name in names] == ["0"] * 4


@pytest.mark.parametrize("is_observed", [False, True])
def test_info_stats_reports_average_pipeline_length(node: MemoryNode, is_observed: bool) -> None:
    node.set_effect_recording(is_observed)
    node.send(*[("INCR", "a")] * 7)
    node.call("CONFIG", "RESETSTAT")
    node.send(*[("INCR", "a")] * 4)
    stats = info(node, "stats")
    # CONFIG RESETSTAT is counted after it has run.
    assert (stats["avg_pipeline_length_sum"], stats["avg_pipeline_length_cnt"]) == ("5", "2")
    assert stats["avg_pipeline_length"] == "2.50"
