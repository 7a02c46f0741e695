"""What hashes and sets have in common, in plain Python; see `plain`."""

from collections.abc import Callable
from typing import Any, Final

from ...errors import OUT_OF_RANGE
from ...values.scancursor import Indexed
from ..call.call import Call

#: How many members can be picked with repetition, because other clients have to wait.
REPEATED_PICKS_MAX: Final = 1 << 22


def join_members(
    value: Any, longest: int, encode: Callable[[bytes], bytes], start: int, most_bytes: int
) -> tuple[bytes, int]:
    """Encode texts for a snapshot, from a position (at first 0) until about `most_bytes`.

    Also returns the next position, or 0 at the end; this core gets there at once. `encode` encodes
    at least the texts above `longest` bytes.
    """
    return b"".join(map(encode, value.texts())), 0


def some_fields(value: Any, start: int) -> tuple[list[tuple[bytes, bytes, int | None]], int]:
    """The same for the fields of a hash, with their values and expiry times, and not encoded."""
    return [(field, text, value.maybe_expiry_ms(field)) for field, text in value.items()], 0


def reply_random(call: Call, members: Indexed) -> None:
    """Reply with a random member; null if there is none."""
    if len(members):
        call.reply_text(members.random_member(call.client.kernel.rng))
    else:
        call.reply_null()


def reply_several(call: Call, members: Any, count: int, with_values: bool) -> None:
    """Reply with different random members or, with a negative count, members that can repeat."""
    if count < -REPEATED_PICKS_MAX and len(members):
        raise OUT_OF_RANGE
    rng = call.client.kernel.rng
    if not len(members):
        picked = []
    elif count >= 0:
        picked = members.random_members(count, rng)
    else:
        picked = [members.random_member(rng) for _ in range(-count)]
    call.reply_array(len(picked) * (2 if with_values and not call.is_resp3 else 1))
    for member in picked:
        if with_values and call.is_resp3:
            call.reply_array(2)
        call.reply_text(member)
        if with_values:
            call.reply_text(members[member])
