"""Messages between members are read as they were written, and anything else is refused."""

import pytest

from clustrio.gossip.durable import messages
from clustrio.gossip.durable.records import Handover, Position, Version
from clustrio.gossip.durable.wire import (
    BusMessage,
    WitnessOffered,
    WitnessWanted,
    message_text,
    parse_message,
)

MESSAGES: list[BusMessage] = [
    messages.VoteRequest(7, Position(6, 1 << 40), Version(4, 9), 6),
    messages.VoteRequest(0, Position(0, 0), None),
    messages.Vote(7, 7),
    messages.HigherTerm(8),
    messages.TimeoutNow(7),
    messages.Heartbeat(7, 123_456),
    messages.HeartbeatReply(7, 123_456, 2_000),
    messages.Attach(7, ()),
    messages.Attach(7, (Position(1, 50), Position(6, 99))),
    messages.Attached(7, 50, 120),
    messages.WitnessUpdate(7, 3, "a" * 40, Version(4, 9)),
    messages.WitnessUpdate(7, 4, None, Version(4, 9)),
    messages.WitnessAck(7, 4),
    messages.HandoverOffer("a" * 40, Handover(Version(4, 9), 0b1110_0101, "b" * 40, "c" * 40)),
    messages.Stopping(4, 1_000),
    messages.MayStop(4),
    messages.HandoverReply("b" * 40, Version(4, 9), is_accepted=False),
    messages.Claim("a" * 40, 0b1110_0101),
    WitnessWanted(),
    WitnessOffered(),
]


def test_messages_are_read_as_they_were_written() -> None:
    for message in MESSAGES:
        assert parse_message(message_text(message)) == message


@pytest.mark.parametrize("word", ["", "-1", "9" * 20, "1.2.3", "a b", "٣", "1.2,"])
def test_damaged_messages_are_refused_or_harmless(word: str) -> None:
    for message in MESSAGES:
        words = message_text(message).split(" ")
        for index in range(len(words)):
            text = " ".join([*words[:index], word, *words[index + 1 :]])
            try:
                read = parse_message(text)
            except ValueError:
                continue
            assert parse_message(message_text(read)) == read
