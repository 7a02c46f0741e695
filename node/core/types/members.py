"""Pure-Python code shared by hashes and sets. See `plain`."""

from collections.abc import Callable
from typing import Any, Final

from ...errors import OUT_OF_RANGE
from ...values.scancursor import ScannableCollection
from ..call.call import Call

#: The limit on random picks with repetition, to avoid blocking other clients for too long.
RANDOM_PICKS_WITH_REPEATS_MAX: Final = 1 << 22


def encode_members_as_rdb(
    value: Any, longest: int, encode: Callable[[bytes], bytes], start: int, max_bytes: int
) -> tuple[bytes, int]:
    """Encode about `max_bytes` of strings for a snapshot, from `start` (initially 0).

    Return the data and the next position, which is 0 at the end. The pure-Python core encodes
    everything in one call. Strings longer than `longest` bytes are always passed to `encode`.
    """
    is_hash = isinstance(value, dict)
    texts = value.flat_fields_and_values() if is_hash else value.unordered_members()
    return b"".join(map(encode, texts)), 0


def next_hash_field_batch(
    value: Any, start: int
) -> tuple[list[tuple[bytes, bytes, int | None]], int]:
    """Return a batch of (field, value, expiration time) tuples, and the next position.

    The members of a set are returned as fields with empty values.
    """
    if isinstance(value, set):
        return [(member, b"", None) for member in value], 0
    return [(field, text, value.maybe_expiry_ms(field)) for field, text in value.items()], 0


def reply_one_random_member(call: Call, members: ScannableCollection) -> None:
    """Reply with a random member, or null if the collection is empty."""
    if len(members):
        call.reply_bulk(members.random_member(call.client.context.rng))
    else:
        call.reply_null()


def reply_random_members(call: Call, members: Any, count: int, with_values: bool) -> None:
    """Reply with distinct random members, or allow repeats if `count` is negative."""
    if count < -RANDOM_PICKS_WITH_REPEATS_MAX and len(members):
        raise OUT_OF_RANGE
    rng = call.client.context.rng
    if not len(members):
        picked = []
    elif count >= len(members):
        picked = members.members_for_reply(call._store.member_order_seed)
    elif count >= 0:
        picked = members.random_members(count, rng)
    else:
        picked = [members.random_member(rng) for _ in range(-count)]
    call.reply_array(len(picked) * (2 if with_values and not call.is_resp3 else 1))
    for member in picked:
        if with_values and call.is_resp3:
            call.reply_array(2)
        call.reply_bulk(member)
        if with_values:
            call.reply_bulk(members[member])
