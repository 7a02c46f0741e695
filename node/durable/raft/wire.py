"""Text encoding of the durable shard protocol's messages.

On the cluster bus, they are sent as module messages, which Redis and Valkey nodes silently ignore.
On a replication link, `AttachRequest` and `AttachReply` are arguments of REPLCONF, and `Ack` is a
separate request. Malformed input always raises `ValueError`.
"""

from collections.abc import Callable, Mapping
from operator import call
from typing import Any, Final, TypeAlias

from attrs import frozen

from ....gossip.protocol.records import record
from . import messages
from .encoding import (
    NONE_PLACEHOLDER,
    encode_handover,
    encode_number_pair,
    encode_slot_ranges,
    parse_handover,
    parse_id,
    parse_number,
    parse_number_pair,
    parse_slot_ranges,
)
from .records import ConfigVersion, LogPosition


@record
class WitnessWanted:
    """Sent by a primary that needs a witness for its shard."""


@record
class WitnessOffered:
    """The sender is willing to be the witness."""


BusMessage: TypeAlias = messages.Message | WitnessWanted | WitnessOffered


@frozen
class _FieldCodec:
    """The serializer and parser for a field type."""

    serialize: Callable[[Any], str]
    parse: Callable[[str], Any]


def _optional_codec(codec: _FieldCodec) -> _FieldCodec:
    return _FieldCodec(
        lambda value: NONE_PLACEHOLDER if value is None else codec.serialize(value),
        lambda token: None if token == NONE_PLACEHOLDER else codec.parse(token),
    )


def _parse_flag(token: str) -> bool:
    if token not in ("0", "1"):
        raise ValueError(f"neither 0 nor 1: {token[:40]!r}")
    return token == "1"


_NUMBER_CODEC: Final = _FieldCodec(str, parse_number)
_FLAG_CODEC: Final = _FieldCodec("{:d}".format, _parse_flag)
_ID_CODEC: Final = _FieldCodec(str, parse_id)
_POSITION_CODEC: Final = _FieldCodec(
    encode_number_pair, lambda token: LogPosition(*parse_number_pair(token))
)
_VERSION_CODEC: Final = _FieldCodec(
    encode_number_pair, lambda token: ConfigVersion(*parse_number_pair(token))
)
_TERM_ENDS_CODEC: Final = _FieldCodec(
    lambda ends: ",".join(map(encode_number_pair, ends)) or NONE_PLACEHOLDER,
    lambda token: tuple(
        _POSITION_CODEC.parse(each) for each in token.split(",") if token != NONE_PLACEHOLDER
    ),
)

#: Maps each wire name to its message class and field types, in declaration order.
_MESSAGE_FORMATS: Final[Mapping[str, tuple[type[BusMessage], tuple[_FieldCodec, ...]]]] = {
    "vote-request": (
        messages.VoteRequest,
        (_NUMBER_CODEC, _POSITION_CODEC, _optional_codec(_VERSION_CODEC), _NUMBER_CODEC),
    ),
    "vote": (messages.Vote, (_NUMBER_CODEC, _NUMBER_CODEC)),
    "newer": (messages.HigherTerm, (_NUMBER_CODEC,)),
    "stand": (messages.TimeoutNow, (_NUMBER_CODEC,)),
    "lead": (
        messages.Heartbeat,
        (_NUMBER_CODEC, _NUMBER_CODEC, _FLAG_CODEC, _NUMBER_CODEC, _NUMBER_CODEC),
    ),
    "following": (
        messages.HeartbeatReply,
        (_NUMBER_CODEC, _NUMBER_CODEC, _NUMBER_CODEC, _FLAG_CODEC, _FLAG_CODEC),
    ),
    "attach": (messages.AttachRequest, (_NUMBER_CODEC, _TERM_ENDS_CODEC)),
    "attached": (messages.AttachReply, (_NUMBER_CODEC, _NUMBER_CODEC, _NUMBER_CODEC)),
    "stopping": (messages.Stopping, (_NUMBER_CODEC, _NUMBER_CODEC)),
    "may-stop": (messages.MayStop, (_NUMBER_CODEC,)),
    "notice": (
        messages.WitnessUpdate,
        (_NUMBER_CODEC, _NUMBER_CODEC, _optional_codec(_ID_CODEC), _VERSION_CODEC),
    ),
    "noted": (messages.WitnessAck, (_NUMBER_CODEC, _NUMBER_CODEC)),
    "give": (messages.HandoverOffer, (_ID_CODEC, _FieldCodec(encode_handover, parse_handover))),
    "taken": (messages.HandoverReply, (_ID_CODEC, _VERSION_CODEC, _FLAG_CODEC)),
    "claim": (messages.SlotClaim, (_ID_CODEC, _FieldCodec(encode_slot_ranges, parse_slot_ranges))),
    "witness-wanted": (WitnessWanted, ()),
    "witness-offered": (WitnessOffered, ()),
}
_WIRE_NAMES: Final = {form[0]: name for name, form in _MESSAGE_FORMATS.items()}


def encode_message(message: BusMessage) -> str:
    """Encode a message as space-separated fields."""
    name = _WIRE_NAMES[type(message)]
    values = map(message.__getattribute__, message.__match_args__)
    writers = (codec.serialize for codec in _MESSAGE_FORMATS[name][1])
    return " ".join([name, *map(call, writers, values, strict=False)])


def parse_message(text: str) -> BusMessage:
    """Parse a message. Raise ValueError if it is malformed."""
    name, *tokens = text.split(" ")
    if name not in _MESSAGE_FORMATS:
        raise ValueError(f"unknown message type: {name[:40]!r}")
    readers = [codec.parse for codec in _MESSAGE_FORMATS[name][1]]
    if len(tokens) != len(readers):
        raise ValueError(f"{name} needs {len(readers)} values, not {len(tokens)}")
    return _MESSAGE_FORMATS[name][0](*map(call, readers, tokens, strict=False))
