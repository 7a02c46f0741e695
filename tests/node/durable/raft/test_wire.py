"""Messages between members survive a round trip through their encoding, and invalid input is
rejected.
"""

import pytest

from clustrio.node.durable.raft import messages
from clustrio.node.durable.raft.records import ConfigVersion, Handover, LogPosition
from clustrio.node.durable.raft.wire import (
    BusMessage,
    WitnessOffered,
    WitnessWanted,
    encode_message,
    parse_message,
)

MESSAGES: list[BusMessage] = [
    messages.VoteRequest(7, LogPosition(6, 1 << 40), ConfigVersion(4, 9), 6),
    messages.VoteRequest(0, LogPosition(0, 0), None),
    messages.Vote(7, 7),
    messages.HigherTerm(8),
    messages.TimeoutNow(7),
    messages.Heartbeat(7, 123_456),
    messages.HeartbeatReply(7, 123_456, 2_000),
    messages.AttachRequest(7, ()),
    messages.AttachRequest(7, (LogPosition(1, 50), LogPosition(6, 99))),
    messages.AttachReply(7, 50, 120),
    messages.WitnessUpdate(7, 3, "a" * 40, ConfigVersion(4, 9)),
    messages.WitnessUpdate(7, 4, None, ConfigVersion(4, 9)),
    messages.WitnessAck(7, 4),
    messages.HandoverOffer(
        "a" * 40, Handover(ConfigVersion(4, 9), 0b1110_0101, "b" * 40, "c" * 40)
    ),
    messages.Stopping(4, 1_000),
    messages.MayStop(4),
    messages.HandoverReply("b" * 40, ConfigVersion(4, 9), is_accepted=False),
    messages.SlotClaim("a" * 40, 0b1110_0101),
    WitnessWanted(),
    WitnessOffered(),
]


def test_durable_bus_message_encoding_round_trips() -> None:
    for message in MESSAGES:
        assert parse_message(encode_message(message)) == message


@pytest.mark.parametrize("word", ["", "-1", "9" * 20, "1.2.3", "a b", "٣", "1.2,"])
def test_corrupt_durable_bus_message_is_rejected_or_still_round_trips(word: str) -> None:
    for message in MESSAGES:
        tokens = encode_message(message).split(" ")
        for index in range(len(tokens)):
            text = " ".join([*tokens[:index], word, *tokens[index + 1 :]])
            try:
                read = parse_message(text)
            except ValueError:
                continue
            assert parse_message(encode_message(read)) == read
