"""Decoding a mutated frame either returns a message or raises BadPacket."""

import random
import time

from clustrio.gossip.protocol.wire import BadPacket, BadPacketReason, decode_untrusted, encode

from ...support.bus_frames import ALL_FRAMES, mutate_frame

SEED = 20_070_301
CASE_COUNT = 5_000
TIME_LIMIT_S = 2.0


def test_mutated_bus_frame_decodes_or_raises_bad_packet() -> None:
    rng = random.Random(SEED)
    frames = list(ALL_FRAMES.values())
    reasons: set[BadPacketReason] = set()
    message_count = 0
    deadline_s = time.monotonic() + TIME_LIMIT_S
    for case in range(CASE_COUNT):
        frame = mutate_frame(rng.choice(frames), rng)
        try:
            message = decode_untrusted(frame)
        except BadPacket as bad:
            reasons.add(bad.reason)
        else:
            message_count += 1
            # Every message that could be decoded must round-trip.
            assert decode_untrusted(encode(message)) == message, f"seed {SEED} case {case}"
        if time.monotonic() > deadline_s:
            break
    assert message_count > 100
    assert len(reasons) > 8, reasons


def test_truncated_bus_frame_is_rejected() -> None:
    frame = ALL_FRAMES["meet with all extensions"]
    sizes = [*range(80), *range(2100, len(frame))]
    for size in sizes:
        shorter = bytearray(frame[:size])
        if size >= 8:
            shorter[4:8] = size.to_bytes(4, "big")
        try:
            message = decode_untrusted(bytes(shorter))
        except BadPacket:
            continue
        raise AssertionError(f"{size} bytes of {len(frame)} gave {message!r}")
