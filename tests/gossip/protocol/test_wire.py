"""Tests for the cluster bus codec, with frames from redis-server 7.0.15 and with invalid frames.

`tests/data/wire/*.bin` were recorded by a relay between real nodes. `index.json` contains their
fields, read directly at the protocol's offsets without this codec.
"""

import pytest
from attrs import astuple, evolve

from clustrio.gossip.protocol import messages
from clustrio.gossip.protocol.messages import message_type, slot_ranges
from clustrio.gossip.protocol.wire import BadPacket, BadPacketReason, decode_untrusted, encode

from ...support.bus_frames import (
    GOLDEN_FRAME_FIELDS,
    GOLDEN_FRAMES,
    HEADER,
    HEADER_WITH_EXT_DATA,
    ID_B,
    INVALID_FRAMES,
    MESSAGES,
    fix_length_field,
    patch_field,
)


def test_promise_fields_use_header_bytes_that_redis_leaves_zero() -> None:
    plain = encode(messages.Pong(HEADER))
    asked = encode(messages.Pong(evolve(HEADER, promise_request_id=9)))
    promised = encode(messages.Pong(evolve(HEADER, granted_promise_id=9)))
    assert asked == plain[:2254] + b"\x09\x00" + plain[2256:]
    assert promised == plain[:2254] + b"\x00\x09" + plain[2256:]
    assert {frame[2254:2256] for frame in GOLDEN_FRAMES.values()} == {bytes(2)}


@pytest.mark.parametrize("name", GOLDEN_FRAMES)
def test_recorded_redis_bus_frame_decodes_to_expected_fields(name: str) -> None:
    expected = GOLDEN_FRAME_FIELDS[name]
    message = decode_untrusted(GOLDEN_FRAMES[name])
    header = message.header
    assert header is not None
    assert message_type(message) == expected["type"]
    for field in ("sender", "current_epoch", "config_epoch", "port", "pport", "cport"):
        assert getattr(header, field) == expected[field], field
    assert header.replication_offset == expected["offset"]
    assert (header.ip, header.flags) == (expected["ip"], expected["flags"])
    assert header.cluster_ok is (expected["state"] == 0)
    assert header.message_flags == expected["message_flags"]
    assert (header.replica_of or "") == expected["replica_of"]
    assert [list(run) for run in slot_ranges(header.slots)] == expected["slots"]
    match message:
        case messages.Ping() | messages.Pong() | messages.Meet():
            assert [[*astuple(entry)] for entry in message.gossip] == expected["gossip"]
            names = [
                bytes.fromhex(body).rstrip(b"\0").decode() for _, body in expected["extensions"]
            ]
            assert message.extensions == tuple(messages.Hostname(name) for name in names)
        case messages.Fail():
            assert message.node_id == expected["node_id"]
        case messages.Publish():
            assert message.channel.hex() == expected["channel"]
            assert message.message.hex() == expected["message"]
            assert message.sharded is (expected["type"] == 10)
        case messages.Update():
            ranges = [list(run) for run in slot_ranges(message.slots)]
            assert [message.config_epoch, message.node_id, ranges] == expected["update"]


def test_recorded_frames_cover_every_redis_bus_message_type() -> None:
    types = {type(decode_untrusted(frame)) for frame in GOLDEN_FRAMES.values()}
    ours = {messages.IgnoredMessage, messages.PlanMessage, messages.ShardMessage}
    assert types == set(messages.Message.__args__) - ours


@pytest.mark.parametrize("name", GOLDEN_FRAMES)
def test_recorded_redis_bus_frame_round_trips_byte_for_byte(name: str) -> None:
    frame = GOLDEN_FRAMES[name]
    assert encode(decode_untrusted(frame)) == frame


@pytest.mark.parametrize("name", MESSAGES)
def test_bus_message_round_trips_through_encode_and_decode(name: str) -> None:
    message = MESSAGES[name]
    assert decode_untrusted(encode(message)) == message


def test_encoding_ping_with_extensions_sets_ext_data_flag() -> None:
    bare = evolve(HEADER, message_flags=messages.MessageFlag.NONE)
    decoded = decode_untrusted(encode(messages.Ping(bare, (), (messages.Hostname("h"),))))
    assert isinstance(decoded, messages.Ping)
    assert decoded.header.message_flags == messages.MessageFlag.EXT_DATA
    assert decoded.extensions == (messages.Hostname("h"),)


def test_ping_extension_count_is_ignored_without_ext_data_flag() -> None:
    frame = patch_field(encode(messages.Ping(HEADER)), 2214, ">H", 5)
    decoded = decode_untrusted(frame)
    assert isinstance(decoded, messages.Heartbeat)
    assert decoded.extensions == ()


def test_invalid_human_nodename_decodes_as_unknown_extension() -> None:
    extension = messages.UnknownExtension(1, b"a,b=c\n\0\0")
    decoded = decode_untrusted(encode(messages.Ping(HEADER_WITH_EXT_DATA, (), (extension,))))
    assert isinstance(decoded, messages.Ping)
    assert decoded.extensions == (extension,)


def test_ping_extension_with_extra_trailing_bytes_is_decoded() -> None:
    longer = messages.UnknownExtension(3, ID_B.encode() + b"and more")
    decoded = decode_untrusted(encode(messages.Ping(HEADER_WITH_EXT_DATA, (), (longer,))))
    assert isinstance(decoded, messages.Ping)
    assert decoded.extensions == (messages.ShardId(ID_B),)


@pytest.mark.parametrize("name", INVALID_FRAMES)
def test_invalid_bus_packet_is_rejected_with_expected_reason(name: str) -> None:
    frame, reason = INVALID_FRAMES[name]
    # If bytes were added, fix the length field, or its error would mask the one under test.
    if reason is not BadPacketReason.LENGTH_MISMATCH and len(frame) >= 16:
        frame = fix_length_field(frame)
    with pytest.raises(BadPacket) as caught:
        decode_untrusted(frame)
    assert caught.value.reason is reason
    assert reason.value in str(caught.value)


def test_every_bad_packet_reason_has_test_case() -> None:
    reached = {reason for _, reason in INVALID_FRAMES.values()}
    # An oversized frame is rejected before it is decoded, which test_frame covers.
    assert reached == set(BadPacketReason) - {BadPacketReason.OVER_LIMIT}


@pytest.mark.parametrize(
    "message",
    [
        messages.Fail(HEADER, "short"),
        messages.Fail(HEADER, "A" * 40),
        messages.Ping(evolve(HEADER, slots=b"")),
        messages.Ping(evolve(HEADER, ip="1.2.3.4\n")),
        messages.Ping(evolve(HEADER, ip="1" * 46)),
        messages.Ping(HEADER, (), (messages.Hostname("a b"),)),
        messages.Ping(HEADER, (), (messages.HumanNodename("a,b"),)),
    ],
    ids=lambda message: type(message).__name__,
)
def test_encoding_bus_message_with_invalid_field_raises_value_error(
    message: messages.Message,
) -> None:
    with pytest.raises(ValueError, match=r"not a|bitmap"):
        encode(message)
