"""Pure-Python helpers for commands that work on keys of any type."""

from typing import Any

from ..call.call import Call, Slice


def lookup_counting_hit_or_miss(store: Any, key: bytes) -> Any | None:
    """Return a key's value and count a hit or miss, but record no access or event."""
    value = store.lookup_no_touch(key)
    store.count_lookup(key, value is not None)
    return value


def reply_encoding(call: Call, index: int) -> None:
    """Reply with the encoding of a key."""
    value = lookup_counting_hit_or_miss(call.client.db, call.arg(index))
    if value is None:
        call.reply_null()
    else:
        call.reply_bulk(call.client.db.encoding_name(value))


def rename_or_copy_key(call: Call, target: Any, is_copy: bool, may_replace: bool) -> bool:
    """Rename or copy the open key in argument 1 to argument 2 in the `target` database.

    Return False if the destination exists and may not be replaced.
    """
    garbage = call.client.context.lazy_free if may_replace else None
    how = "copy" if is_copy else "rename"
    return bool(
        call.client.db.rename_move_or_copy_key(call.arg(1), target, call.arg(2), how, garbage)
    )


def restore_small_value(call: Call, payload: Slice, expire_at_ms: int) -> bool:
    """Create the key in argument 1 from a DUMP payload with a string or a small collection.

    Return False if the key exists, or for any other or corrupt payload. Like the functions in
    `snapshot.py`, this version leaves all the work to the caller.
    """
    return False
