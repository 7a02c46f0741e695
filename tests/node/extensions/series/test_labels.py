"""The label index tracks all changes to time series, without slowing down writes to other keys."""

import pytest

from clustrio.node import core
from clustrio.node.extensions import watching
from clustrio.node.modules.time_series.multi_series import LabelIndex, update_label_index
from clustrio.node.modules.time_series.options import parse_label_filters

from ....support.memory_node import MemoryNode, node_without_effect_recording


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> MemoryNode:
    # The extensions of other tests would make the core report all keys.
    own = [each for each in watching._WATCH_CALLBACKS if each.function is update_label_index]
    monkeypatch.setattr(watching, "_WATCH_CALLBACKS", own)
    node = node_without_effect_recording()
    node.call("TS.ADD", "a", 1, 1, "LABELS", "kind", "heat")
    return node


@pytest.mark.parametrize(
    ("line", "left"),
    [
        ("SET other 1", [b"a"]),
        ("DEL other a", []),
        ("MSET other 1 a 1", []),
        ("SUNIONSTORE a none", []),
        ("PEXPIRE a 0", []),
        ("RENAME a b", [b"b"]),
    ],
)
def test_label_index_tracks_deleted_overwritten_and_renamed_series(
    node: MemoryNode, line: str, left: list[bytes]
) -> None:
    node.call(*line.split())
    index = node.machine.keyspace.database(0).extension_scratch_data[LabelIndex]
    assert index.find(parse_label_filters([b"kind=heat"])) == left


@pytest.mark.skipif(not core.IS_COMPILED, reason="there is no compiled core")
def test_label_index_keeps_writes_to_other_keys_in_compiled_core(node: MemoryNode) -> None:
    node.machine.gate.commands_by_original_name[b"SET"].function = lambda session, args: (
        b"+Python\r\n"
    )
    assert node.call("SET", "other", 1) == "OK"
    assert node.call("SET", "a", 1) == "Python"
