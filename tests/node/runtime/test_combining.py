"""A multi-key command whose keys are on several nodes must behave as it does on a single node."""

from random import Random

import pytest

from clustrio.node.dispatch.registry import build_commands
from clustrio.node.errors import CommandError
from clustrio.node.resp.encoder import RESP2, RESP3
from clustrio.node.runtime.forwarding.combining import ScratchServer, plan_cross_node_command
from clustrio.node.runtime.forwarding.splitting import RequestPlan
from clustrio.slots.hashing import key_slot

from ...support.memory_node import DecodedReply, MemoryNode, decode_replies

SETUP_COMMANDS = """\
SADD set:1 a b c
SADD set:2 b c d
SADD set:3 c x
ZADD sorted:1 1 a 2 b 3 c
ZADD sorted:2 10 b 20 c 30 d
GEOADD places 2.35 48.85 paris 13.4 52.5 berlin
SET text:1 ohmytext EX 1000
SET text:2 mynewtext
PFADD log:1 a b c
PFADD log:2 c d
RPUSH list:1 1 2 3
RPUSH list:2 4 5"""
REQUESTS = """\
SUNION set:1 set:2 none
SINTER set:1 set:2 set:3
SINTER set:1 none
SDIFF set:1 set:2
SINTERCARD 2 set:1 set:2 LIMIT 1
SINTERCARD 2 set:1 set:2 LIMIT x
SUNION set:1 text:1
ZUNION 2 sorted:1 sorted:2 WEIGHTS 2 1 WITHSCORES
ZINTER 2 sorted:1 sorted:2 AGGREGATE MAX
ZDIFF 2 sorted:1 sorted:2
ZINTERCARD 2 sorted:1 sorted:2
PFCOUNT log:1 log:2
LCS text:1 text:2
SUNIONSTORE set:1 set:1 set:2
SINTERSTORE result set:2 set:3
SDIFFSTORE result none set:3
ZUNIONSTORE result 2 sorted:1 sorted:2
ZINTERSTORE sorted:1 2 sorted:1 sorted:2
ZDIFFSTORE result 2 sorted:2 sorted:1
ZRANGESTORE result sorted:2 0 1
GEOSEARCHSTORE near places FROMMEMBER paris BYRADIUS 900 km
GEORADIUS places 2 48 900 km STORE near
GEORADIUSBYMEMBER places berlin 1 km STOREDIST result
BITOP XOR bits text:1 text:2
BITOP AND text:1 text:1 text:2
BITOP NOT result text:1 text:2
COPY text:1 copy
COPY text:2 copy
COPY text:2 copy REPLACE
COPY none copy REPLACE
LMPOP 3 none list:1 list:2 LEFT COUNT 2
ZMPOP 2 none sorted:2 MAX
BLPOP none list:2 list:1 0
BRPOP list:2 list:1 0.5
BLMPOP 0 2 list:2 list:1 LEFT
BLPOP list:1 list:2 0.5
BLPOP list:1 text:1 0
BLPOP list:1 list:2 x
BZPOPMIN none sorted:1 1
BZPOPMAX sorted:2 sorted:1 1
BZMPOP 1 2 sorted:1 result MIN COUNT 9"""
KEYS = (
    "set:1", "set:2", "sorted:1", "sorted:2", "list:1", "list:2", "text:1", "text:2",
    "result", "near", "bits", "copy",
)  # fmt: skip


class ThreeShards:
    """Three nodes, each with a third of the slots."""

    def __init__(self) -> None:
        self.nodes = [MemoryNode(enable_debug_command="yes") for _ in range(3)]
        self.clock = self.nodes[0].clock
        self.scratch_server = ScratchServer(self.nodes[0].log, Random(1), lambda: 0, self.clock)
        self.commands = build_commands()

    def owner(self, key: str) -> MemoryNode:
        return self.nodes[key_slot(key.encode()) % 3]

    def call(self, line: str, protocol: int) -> DecodedReply:
        args = line.encode().split()
        encoder = RESP3 if protocol == 3 else RESP2
        answer: bytes | RequestPlan | None
        try:
            answer = plan_cross_node_command(
                self.commands[args[0]], args, lambda: self.scratch_server, encoder
            )
        except CommandError as failure:
            answer = failure.encoded()
        while isinstance(answer, RequestPlan):
            self.clock.now_ms += answer.delay_ms
            replies = []
            for part in answer.parts:
                assert part.slot is not None
                node = self.nodes[part.slot % 3]
                node.session.use_protocol(protocol)
                reply = node.send_undecoded(*part.commands)
                if not reply:
                    node.advance(1)
                    node.tick()
                    reply = b"".join(node.session.outbox)
                    node.session.outbox.clear()
                replies.append(reply)
            answer = answer.merge_replies(replies)
        assert answer is not None
        return decode_replies(answer)[0]


@pytest.mark.parametrize("protocol", [2, 3])
def test_cross_slot_commands_match_single_node_replies_and_data(protocol: int) -> None:
    one = MemoryNode(enable_debug_command="yes")
    several = ThreeShards()
    one.session.use_protocol(protocol)
    for line in SETUP_COMMANDS.splitlines():
        args = line.split()
        assert one.call(*args) == several.owner(args[1]).call(*args)
    for line in REQUESTS.splitlines():
        expected_bytes = one.send_undecoded(line.split())
        if not expected_bytes:
            one.advance(1000)
            one.tick()
            expected_bytes = b"".join(one.session.outbox)
            one.session.outbox.clear()
        reply = several.call(line, protocol)
        (expected,) = decode_replies(expected_bytes)
        if line.startswith("S") and isinstance(expected, list):
            # Sets have no order.
            reply = sorted(reply)
            expected = sorted(expected)
        assert reply == expected, line
        for key in KEYS:
            node = several.owner(key)
            digest = ("DEBUG", "DIGEST-VALUE", key)
            assert node.call(*digest) == one.call(*digest), (line, key)
            assert (node.call("PTTL", key) > 0) == (one.call("PTTL", key) > 0)


@pytest.mark.parametrize(
    "line", ["RENAME a b", "SMOVE a b m", "LMOVE a b LEFT LEFT", "MSETNX a 1 b 2", "COPY a b DB 1"]
)
def test_cross_slot_commands_that_could_lose_data_are_not_split(line: str) -> None:
    nodes = ThreeShards()
    args = line.encode().split()
    assert (
        plan_cross_node_command(nodes.commands[args[0]], args, lambda: nodes.scratch_server, RESP2)
        is None
    )


@pytest.mark.parametrize(("left", "ttl"), [(-1, b"0"), (0, b"1"), (5, b"5"), (-2, None)])
def test_cross_slot_copy_preserves_remaining_ttl(left: int, ttl: bytes | None) -> None:
    nodes = ThreeShards()
    plan = plan_cross_node_command(
        nodes.commands[b"COPY"], b"COPY a b".split(), lambda: nodes.scratch_server, RESP2
    )
    assert plan is not None
    restoring = plan.merge_replies([b"$1\r\nx\r\n", b":%d\r\n" % left])
    if ttl is None:
        assert restoring == b":0\r\n", "it has expired since DUMP"
    else:
        assert isinstance(restoring, RequestPlan)
        assert restoring.parts[0].commands == [(b"RESTORE", b"b", ttl, b"x")]


def test_cross_slot_blpop_polls_with_backoff_until_key_has_elements() -> None:
    nodes = ThreeShards()
    args = b"BLPOP a b 0".split()
    plan = plan_cross_node_command(
        nodes.commands[b"BLPOP"], args, lambda: nodes.scratch_server, RESP2
    )
    assert plan is not None
    pauses = []
    for _ in range(6):
        later = plan.merge_replies([b":0\r\n", b":0\r\n"])
        assert isinstance(later, RequestPlan)
        plan = later
        pauses.append(plan.delay_ms)
    assert pauses == [10, 20, 40, 80, 100, 100]
    popping = plan.merge_replies([b":0\r\n", b":1\r\n"])
    assert isinstance(popping, RequestPlan)
    assert [part.commands for part in popping.parts] == [[[b"BLPOP", b"b", b"0.001"]]]
    # Another client was faster.
    assert isinstance(popping.merge_replies([b"*-1\r\n"]), RequestPlan)
