"""OBJECT: the encoding, idle time, access frequency and reference count of a value."""

from typing import Final

from ...slots.keyspec import single_key_spec
from ..core import LFU_COUNTER_INITIAL, TRACK_FREQUENCY, in_core
from ..core.call.call import Call
from ..core.store.keys import lookup_counting_hit_or_miss, reply_encoding
from ..dispatch.registry import command, since
from ..dispatch.session import Session
from ..errors import CommandError
from ..memory.eviction import Eviction
from ..resp.encoder import ONE, integer
from .container_commands import declare_container_command

_KEY_SPECS: Final = (single_key_spec(2, "RO"),)
_IDLE_TIME_NOT_TRACKED: Final = CommandError(
    b"ERR An LFU maxmemory policy is selected, idle time not tracked. Please note that when "
    b"switching between policies at runtime LRU and LFU data will take some time to adjust.",
)
_FREQUENCY_NOT_TRACKED: Final = CommandError(
    b"ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please note that "
    b"when switching between policies at runtime LRU and LFU data will take some time to adjust.",
)

declare_container_command(
    "OBJECT", "Returns internal information about a value", "2.2.3", "6.2.0", group="generic"
)


@command("OBJECT ENCODING key", "readonly", _KEY_SPECS)
@since("2.2.3", tips="nondeterministic_output")
@in_core
def object_encoding(call: Call) -> None:
    """Returns the encoding of a value."""
    reply_encoding(call, 2)


@command("OBJECT FREQ key", "readonly", _KEY_SPECS)
@since("4.0.0", tips="nondeterministic_output")
def object_freq(session: Session, args: list[bytes], memory: Eviction) -> bytes:
    """Returns the access frequency counter of a key; requires an LFU or adaptive policy."""
    key = args[2]
    if lookup_counting_hit_or_miss(session.db, key) is None:
        return session.encoder.null
    if memory.policy.access_metric != TRACK_FREQUENCY:
        raise _FREQUENCY_NOT_TRACKED
    # The adaptive policy's count is offset by LFU_COUNTER_INITIAL so that files can store it as an
    # LFU counter.
    offset = LFU_COUNTER_INITIAL if memory.policy.is_adaptive else 0
    return integer(session.db.frequency(key) - offset)


@command("OBJECT IDLETIME key", "readonly", _KEY_SPECS)
@since("2.2.3", tips="nondeterministic_output")
def object_idletime(session: Session, args: list[bytes], memory: Eviction) -> bytes:
    """Returns the seconds since the last access to a key."""
    key = args[2]
    if lookup_counting_hit_or_miss(session.db, key) is None:
        return session.encoder.null
    if memory.policy.access_metric == TRACK_FREQUENCY:
        raise _IDLE_TIME_NOT_TRACKED
    return integer(session.db.idle_s(key))


@command("OBJECT REFCOUNT key", "readonly", _KEY_SPECS)
@since("2.2.3", tips="nondeterministic_output")
def object_refcount(session: Session, args: list[bytes]) -> bytes:
    """Returns the reference count of a value."""
    return session.encoder.null if lookup_counting_hit_or_miss(session.db, args[2]) is None else ONE
