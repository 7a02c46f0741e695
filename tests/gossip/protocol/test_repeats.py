"""Templates agree with the encoder, and only match the heartbeats that repeat them."""

from attrs import evolve

from clustrio.gossip.protocol.extensions import encode_extension
from clustrio.gossip.protocol.messages import (
    GossipEntry,
    Header,
    HistoryTipExtension,
    Hostname,
    MessageFlag,
    Ping,
)
from clustrio.gossip.protocol.repeats import GOSSIP_ENTRY_PARTS, Template
from clustrio.gossip.protocol.wire import encode, encode_gossip_section
from clustrio.slots.history import BranchTip


def make_ping(number: int) -> Ping:
    """Return a ping in which everything that may vary depends on `number`."""
    header = Header("a" * 40, 3, 2, number, 7000, 17_000, 1, message_flags=MessageFlag.EXT_DATA)
    entry = GossipEntry("b" * 40, 0, number, "10.0.0.2", 7001, 17_001, 2)
    tip = HistoryTipExtension(BranchTip(1, 1, number, "ab" * 8), True)
    return Ping(evolve(header, ping_time=2 * number), (entry,), (Hostname("cache-1"), tip))


def test_template_builds_and_reads_the_same_frames_as_the_encoder() -> None:
    template = Template(encode(make_ping(1)), make_ping(1))
    later = make_ping(500)
    gossip = encode_gossip_section(later.gossip)
    tip = encode_extension(later.extensions[-1])
    assert template.fill(500, 1000, gossip, tip) == encode(later)
    assert template.match(encode(later)) == (500, 1000)
    assert GOSSIP_ENTRY_PARTS.unpack(gossip) == (b"b" * 40, 500, b"10.0.0.2".ljust(46, b"\0"), 2)


def test_template_rejects_a_change_to_any_other_byte() -> None:
    frame = encode(make_ping(1))
    template = Template(frame, make_ping(1))
    ignored = [
        index
        for index in range(len(frame))
        if template.match(frame[:index] + bytes([frame[index] ^ 0x80]) + frame[index + 1 :])
    ]
    # The first bit of the offset would make it too large.
    offset = range(33, 40)
    ping_time = range(2229, 2237)
    gossip = range(2256, 2360)
    assert ignored == [*offset, *ping_time, *gossip, *range(len(frame) - 40, len(frame))]
    assert template.match(frame + b"\0") is template.match(frame[:-1]) is None
