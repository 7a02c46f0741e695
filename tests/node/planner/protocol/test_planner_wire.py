"""Planner messages round-trip through the wire format, and malformed input only raises
ValueError.
"""

import random
from contextlib import suppress
from typing import Final

import pytest

from clustrio.node.planner.protocol import messages
from clustrio.node.planner.protocol.wire import decode, encode
from clustrio.node.planner.rules.model import FailedStep, NodeReport, Step, StepKind
from clustrio.slots.shape import DurableMembership, Location, Shape
from clustrio.slots.slotset import SlotSet

SLOTS: Final = SlotSet.of_text("0-9 77")
DECLARATION: Final = messages.Declaration(2, "a", "b", Shape(3, 1))
FACTS: Final = NodeReport(
    Location("zône", "m"),
    True,
    durable_membership=DurableMembership("s", ("a",)),
    failed_step=FailedStep(StepKind.MOVE_SLOTS, "no"),
)
EXAMPLES: Final[list[messages.Message]] = [
    messages.Probe(5, wants_to_create_cluster=True),
    messages.Identity(5, "n", None),
    messages.Status("n", DECLARATION, "a", 11, True, FACTS),
    messages.Proposal(5, Step(StepKind.MOVE_SLOTS, "a", ("b",), SLOTS, ("b",))),
    messages.Proposal(0, None),
    messages.Consent(5),
    messages.WhoIsSilent(7),
    messages.SilentNodes((messages.SilentNode("a", "n", "a", 3, SLOTS),)),
]


@pytest.mark.parametrize("message", EXAMPLES)
def test_planner_message_round_trips_through_wire_format(message: messages.Message) -> None:
    assert repr(decode(encode(message))) == repr(message)


def test_planner_decoder_tolerates_extra_and_missing_optional_fields() -> None:
    assert decode(b'Probe [5,true,false,0,0,"new"]') == messages.Probe(
        5, wants_to_create_cluster=True
    )
    assert decode(b"Probe [5]") == messages.Probe(5)


@pytest.mark.parametrize(
    "text",
    [
        b"",
        b"Shape [1,1]",
        b"Probe []",
        b"Probe [-1]",
        b"Probe [true]",
        b"Probe [1.5]",
        b'Identity [5,"a\\r\\nb",null]',
        b'Identity [5,"n",[1,"a","b",[0,0]]]',
        b'Proposal [5,["fly","a"]]',
        b"SilentNodes [7]",
        b"Probe " + b"[" * 100_000,
    ],
    ids=lambda text: text[:30],
)
def test_malformed_planner_message_raises_value_error(text: bytes) -> None:
    with pytest.raises(ValueError):  # noqa: PT011 - the text is only logged
        decode(text)


def test_randomly_corrupted_planner_message_raises_only_value_error(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(2_000):
        text = encode(rng.choice(EXAMPLES))
        at = rng.randrange(90)
        chunk = rng.choice((b"[]", b"null", b"{}", b'""', b"9", b",", b"\xff", b""))
        with suppress(ValueError):
            decode(text[:at] + chunk + text[at + rng.randrange(5) :])
