"""What commands on keys of any type are written with, in plain Python."""

from typing import Any

from ..call.call import Call


def look_and_count(store: Any, key: bytes) -> Any | None:
    """The value of a key. That is a hit or a miss, but no use, and has no event."""
    value = store.look(key)
    store.count_look(key, value is not None)
    return value


def reply_encoding(call: Call, index: int) -> None:
    """Reply with the encoding of a key."""
    value = look_and_count(call.client.db, call.word(index))
    if value is None:
        call.reply_null()
    else:
        call.reply_text(call.client.db.encoding_name(value))


def pass_key(call: Call, target: Any, is_copy: bool, may_replace: bool) -> bool:
    """Rename or copy the open key in word 1 to word 2 in a database; False if that is taken."""
    garbage = call.client.kernel.garbage if may_replace else None
    how = "copy" if is_copy else "rename"
    return bool(call.client.db.pass_key(call.word(1), target, call.word(2), how, garbage))
