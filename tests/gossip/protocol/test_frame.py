"""Tests for reading cluster bus frames from a stream, with any chunk sizes and declared lengths."""

import struct

import pytest

from clustrio.gossip.protocol import limits
from clustrio.gossip.protocol.frame import NEED_DATA, FrameLimits, FrameReader
from clustrio.gossip.protocol.messages import Publish
from clustrio.gossip.protocol.wire import BadPacket, BadPacketReason, encode

from ...support.bus_frames import ALL_FRAMES, GOLDEN_FRAMES, HEADER

DEFAULT_LIMITS = FrameLimits()
UNKNOWN_NODE_LIMITS = FrameLimits(is_unknown_node=True)
PING = 0
PONG = 1
MEET = 2
FAIL = 3
PUBLISH = 4
AUTH_REQUEST = 5
UPDATE = 7
MODULE = 9
SHARD = 10
LIGHT = 0x8000


def feed_and_read_frames(reader: FrameReader, chunk: bytes) -> list[bytes]:
    reader.feed(chunk)
    frames = []
    while (frame := reader.next_frame()) is not NEED_DATA:
        frames.append(frame)
    return frames


def make_frame_prefix(length: int, type_number: int, version: int = 1) -> bytes:
    return struct.pack(">4sIHHHH", b"RCmb", length, version, 6379, type_number, 0)


@pytest.mark.parametrize("name", ALL_FRAMES)
def test_frame_reader_assembles_frame_fed_byte_by_byte(name: str) -> None:
    frame = ALL_FRAMES[name]
    reader = FrameReader(DEFAULT_LIMITS)
    for offset in range(len(frame) - 1):
        assert feed_and_read_frames(reader, frame[offset : offset + 1]) == []
    assert feed_and_read_frames(reader, frame[-1:]) == [frame]


@pytest.mark.parametrize("name", ALL_FRAMES)
@pytest.mark.parametrize("rest", [b"R", make_frame_prefix(2256, PING), ALL_FRAMES["publish"][:-1]])
def test_frame_reader_returns_frame_and_buffers_trailing_bytes(name: str, rest: bytes) -> None:
    reader = FrameReader(DEFAULT_LIMITS)
    assert feed_and_read_frames(reader, ALL_FRAMES[name] + rest) == [ALL_FRAMES[name]]
    assert reader.buffered_bytes == len(rest)


def test_frame_reader_returns_same_frames_for_any_chunk_size() -> None:
    frames = list(GOLDEN_FRAMES.values())
    stream = b"".join(frames)
    for chunk_bytes in (7, 1000, 2256, 2257, 9000, len(stream)):
        reader = FrameReader(DEFAULT_LIMITS)
        got = []
        for start in range(0, len(stream), chunk_bytes):
            got += feed_and_read_frames(reader, stream[start : start + chunk_bytes])
        assert got == frames


def test_frame_reader_accepts_any_buffer_type_and_copies_it() -> None:
    frame = ALL_FRAMES["ping"]
    for chunk in (bytearray(frame), memoryview(frame)):
        reader = FrameReader(DEFAULT_LIMITS)
        reader.feed(chunk)
        if isinstance(chunk, bytearray):
            chunk[:] = bytes(len(chunk))
        assert reader.next_frame() == frame


def test_frame_reader_raises_if_fed_again_before_being_drained() -> None:
    reader = FrameReader(DEFAULT_LIMITS)
    reader.feed(b"RC")
    with pytest.raises(AssertionError):
        reader.feed(b"mb")


MAX_HEARTBEAT_BYTES = DEFAULT_LIMITS.max_frame_bytes(PING)
MAX_PUBLISH_BYTES = limits.HEADER_BYTES + 8 + 2 * limits.DEFAULT_MAX_BULK_BYTES

INVALID_PREFIXES: dict[str, tuple[bytes, BadPacketReason]] = {
    "first byte": (b"r", BadPacketReason.BAD_SIGNATURE),
    "http": (b"G", BadPacketReason.BAD_SIGNATURE),
    "fourth byte": (b"RCmB", BadPacketReason.BAD_SIGNATURE),
    "length 0 at 8 bytes": (make_frame_prefix(0, PING)[:8], BadPacketReason.TOO_SHORT),
    "length 15 at 8 bytes": (make_frame_prefix(15, PING)[:8], BadPacketReason.TOO_SHORT),
    "version at 10 bytes": (
        make_frame_prefix(2256, PING, version=2)[:10],
        BadPacketReason.BAD_VERSION,
    ),
    "no room for a header": (make_frame_prefix(2255, PING), BadPacketReason.TOO_SHORT),
    "ping over the limit": (
        make_frame_prefix(MAX_HEARTBEAT_BYTES + 1, PING),
        BadPacketReason.OVER_LIMIT,
    ),
    "4 GiB of ping": (make_frame_prefix(0xFFFF_FFFF, PING), BadPacketReason.OVER_LIMIT),
    "4 GiB of meet": (make_frame_prefix(0xFFFF_FFFF, MEET), BadPacketReason.OVER_LIMIT),
    "4 GiB of an unknown type": (make_frame_prefix(0xFFFF_FFFF, 77), BadPacketReason.OVER_LIMIT),
    "fail with a tail": (make_frame_prefix(2297, FAIL), BadPacketReason.OVER_LIMIT),
    "auth request with a tail": (make_frame_prefix(2257, AUTH_REQUEST), BadPacketReason.OVER_LIMIT),
    "update with a tail": (make_frame_prefix(4353, UPDATE), BadPacketReason.OVER_LIMIT),
    "publish over the limit": (
        make_frame_prefix(MAX_PUBLISH_BYTES + 1, PUBLISH),
        BadPacketReason.OVER_LIMIT,
    ),
    "light publish over the limit": (
        make_frame_prefix(MAX_PUBLISH_BYTES + 1, PUBLISH | LIGHT),
        BadPacketReason.OVER_LIMIT,
    ),
}


@pytest.mark.parametrize("name", INVALID_PREFIXES)
@pytest.mark.parametrize("byte_by_byte", [False, True])
def test_frame_reader_rejects_invalid_prefix_without_waiting_for_body(
    name: str, byte_by_byte: bool
) -> None:
    start, reason = INVALID_PREFIXES[name]
    reader = FrameReader(DEFAULT_LIMITS)
    if byte_by_byte:
        for offset in range(len(start) - 1):
            assert feed_and_read_frames(reader, start[offset : offset + 1]) == []
        start = start[-1:]
    reader.feed(start)
    with pytest.raises(BadPacket) as caught:
        reader.next_frame()
    assert caught.value.reason is reason
    assert reader.buffered_bytes == 0


def test_frame_reader_keeps_failing_and_buffers_nothing_after_bad_frame() -> None:
    reader = FrameReader(DEFAULT_LIMITS)
    good = ALL_FRAMES["ping"]
    reader.feed(good + b"junk" + good)
    assert reader.next_frame() == good
    for _ in range(3):
        with pytest.raises(BadPacket):
            reader.next_frame()
        reader.feed(good)
        assert reader.buffered_bytes == 0


@pytest.mark.parametrize(
    ("frame_limits", "length", "type_number"),
    [
        (DEFAULT_LIMITS, MAX_HEARTBEAT_BYTES, PING),
        (DEFAULT_LIMITS, MAX_PUBLISH_BYTES, PUBLISH),
        (DEFAULT_LIMITS, MAX_PUBLISH_BYTES, SHARD),
        (DEFAULT_LIMITS, MAX_PUBLISH_BYTES, MODULE),
        (DEFAULT_LIMITS, 16, PUBLISH | LIGHT),
        (FrameLimits(known_node_count=1000), limits.HEADER_BYTES + 2000 * 104, PONG),
        (FrameLimits(max_bulk_bytes=10), limits.HEADER_BYTES + 28, PUBLISH),
        (UNKNOWN_NODE_LIMITS, limits.HEADER_BYTES + 1000 * 104, MEET),
    ],
)
def test_frame_reader_accepts_lengths_within_limits(
    frame_limits: FrameLimits, length: int, type_number: int
) -> None:
    reader = FrameReader(frame_limits)
    assert feed_and_read_frames(reader, make_frame_prefix(length, type_number)[: length - 1]) == []


@pytest.mark.parametrize(
    ("frame_limits", "length", "type_number"),
    [
        (FrameLimits(max_bulk_bytes=10), limits.HEADER_BYTES + 29, PUBLISH),
        (UNKNOWN_NODE_LIMITS, limits.MAX_UNKNOWN_NODE_FRAME_BYTES + 1, PUBLISH),
        (UNKNOWN_NODE_LIMITS, limits.MAX_UNKNOWN_NODE_FRAME_BYTES + 1, MEET),
    ],
)
def test_frame_reader_rejects_lengths_above_limits(
    frame_limits: FrameLimits, length: int, type_number: int
) -> None:
    reader = FrameReader(frame_limits)
    reader.feed(make_frame_prefix(length, type_number))
    with pytest.raises(BadPacket) as caught:
        reader.next_frame()
    assert caught.value.reason is BadPacketReason.OVER_LIMIT


def test_frame_reader_buffers_at_most_one_frame() -> None:
    frame = encode(Publish(HEADER, b"c", b"x" * 100_000))
    chunk_bytes = 4096
    stream = frame * 5
    reader = FrameReader(FrameLimits(max_bulk_bytes=100_000))
    peak_bytes = 0
    for start in range(0, len(stream), chunk_bytes):
        feed_and_read_frames(reader, stream[start : start + chunk_bytes])
        peak_bytes = max(peak_bytes, reader.buffered_bytes)
    assert len(frame) - chunk_bytes <= peak_bytes <= len(frame)
