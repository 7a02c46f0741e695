"""The parts of `Gate.can_skip_gate` that look at keys. `core/loop/bypass.pxi` is their twin.

They only answer whether a check is certain to pass. In case of doubt, the gate runs the check.
"""

from typing import Final

from ...slots.hashing import key_slot
from ..values.glob import compile_glob
from .registry import Command
from .session import Session

#: The bits of `Gate.slot_permissions`. Without any, the gate routes all requests for the slot.
SERVES_ALL: Final = 1
#: Reads are served to clients that have sent READONLY.
SERVES_REPLICA_READS: Final = 2
#: A request is served if all of its keys exist.
SERVES_EXISTING_KEYS: Final = 4
#: A request with one key is served after ASKING.
SERVES_AFTER_ASKING: Final = 8
#: The compiled core answers the requests that aren't served with `Gate.redirect_reply`.
REDIRECTS_OTHERS: Final = 16


def _keys_at_fixed_positions(command: Command, args: list[bytes]) -> list[bytes]:
    if command.first_key <= 0:
        return []
    last = command.last_key if command.last_key >= 0 else len(args) + command.last_key
    return args[command.first_key : last + 1 : command.key_step]


def key_rules_allow(session: Session, command: Command, args: list[bytes]) -> bool:
    """Return whether one of the user's `KeyRule`s allows all keys of a request."""
    keys = _keys_at_fixed_positions(command, args)
    for commands, databases, patterns in session.key_rules:
        if command.full_name in commands and (databases is None or session.db.index in databases):
            matchers = [each if callable(each) else compile_glob(each) for each in patterns]
            if keys and all(any(matches(key) for matches in matchers) for key in keys):
                return True
    return False


def slot_permits(
    slot_permissions: bytearray, session: Session, command: Command, args: list[bytes]
) -> bool:
    """Return whether a request has no keys, or only keys in one slot that permits it."""
    if not command.first_key:
        return not command.is_write
    keys = _keys_at_fixed_positions(command, args)
    slots = {*map(key_slot, keys)}
    if len(slots) != 1 or (session.asking and (len(keys) > 1 or session.is_in_script)):
        return False
    permissions = slot_permissions[slots.pop()]
    if permissions & SERVES_ALL:
        return True
    return command.has_plain_routing and bool(
        (permissions & SERVES_REPLICA_READS and session.is_readonly and not command.is_write)
        or (permissions & SERVES_AFTER_ASKING and session.asking)
        or (permissions & SERVES_EXISTING_KEYS and all(map(session.db.is_unexpired, keys)))
    )


def may_be_held(held_slots: frozenset[int], command: Command, args: list[bytes]) -> bool:
    """Return whether a request may use one of these slots."""
    return (
        command.first_key < 0
        or command.may_use_any_key
        or not held_slots.isdisjoint(map(key_slot, _keys_at_fixed_positions(command, args)))
    )
