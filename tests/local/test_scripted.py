"""Scripted replies add no overhead while none are configured."""

from clustrio.tools.local.scripted import ScriptedReplies, ScriptedReply

from ..support.memory_node import MemoryNode


def test_requests_use_fast_path_unless_scripted_replies_are_configured() -> None:
    node = MemoryNode()
    node.set_effect_recording(False)
    script, client = ScriptedReplies(node.machine), node.connect()
    assert not client.session.must_use_gate
    script.add(ScriptedReply("TRYAGAIN later", None, None, 2))
    assert client.call("GET", "key") == "TRYAGAIN later"
    script.clear()
    assert (client.call("GET", "key"), client.session.must_use_gate) == (None, False)
