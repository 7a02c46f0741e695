"""Determine which keys a request reads or writes, and which channels it uses.

If a request's keys can't be determined (for example, because a count isn't a number), it's treated
as having no keys, and the command itself reports the error.
"""

from collections.abc import Iterable, Sequence
from functools import reduce
from operator import or_
from typing import Final

from ....slots.keyspec import BeginAtIndex, FindRange, InvalidKeySpecError, KeySpec, key_positions
from ..registry import Command, CommandSpec, Flag, Trait

#: A bit mask of what a command does to a value. It's 0 for commands like EXISTS that don't use the
#: value. These are plain integers because they are checked for every request of a restricted user,
#: and `IntFlag` is slow.
KeyAccess = int
NO_ACCESS: Final[KeyAccess] = 0
READ: Final[KeyAccess] = 1
WRITE: Final[KeyAccess] = 2
READ_WRITE: Final[KeyAccess] = 3

SUBSCRIBE_TRAITS: Final = frozenset({Trait.SUBSCRIBES, Trait.SUBSCRIBES_TO_PATTERNS})
#: Commands with one of these traits have channels as arguments.
CHANNEL_TRAITS: Final = SUBSCRIBE_TRAITS | {Trait.PUBLISHES}


def key_spec_access(spec: KeySpec) -> KeyAccess:
    """Return the access that a key spec requires."""
    access = NO_ACCESS
    if spec.has_flag("ACCESS"):
        access |= READ
    if any(spec.has_flag(flag) for flag in ("INSERT", "DELETE", "UPDATE")):
        access |= WRITE
    return access


def uniform_key_access_by_command(specs: Iterable[CommandSpec]) -> dict[str, KeyAccess]:
    """Return the access of each command that uses all of its keys in one fixed way.

    The router's fast key finder is sufficient for these commands. Others need `key_accesses`.
    """
    found = ((spec.full_name, _uniform_key_access(spec)) for spec in specs)
    return {name: access for name, access in found if access is not None}


def _uniform_key_access(command: CommandSpec) -> KeyAccess | None:
    specs = command.key_specs
    if len(specs) != 1 or command.key_access_of_request is not None:
        return None
    spec = specs[0]
    is_plain = isinstance(spec.begin_search, BeginAtIndex) and isinstance(spec.find, FindRange)
    if not is_plain or spec.has_flag("NOT_KEY") or spec.custom_finder is not None:
        return None
    return key_spec_access(spec)


def sufficient_key_access(command: CommandSpec) -> KeyAccess | None:
    """Return an access that suffices for every key of any request of a command.

    Return None if the core can't find the keys, or if other arguments need permissions too.
    """
    specs = command.key_specs
    first_key = command.key_range[0]
    if (
        first_key in (0, -1)
        or (first_key < 0 and len(specs) > 1)
        or command.db_arg_positions is not None
        or command.traits & CHANNEL_TRAITS
    ):
        return None
    if command.key_access_of_request is not None:
        return READ_WRITE
    return reduce(or_, map(key_spec_access, specs))


def key_accesses(command: Command, args: Sequence[bytes]) -> list[tuple[int, KeyAccess]]:
    """Return the position of each key in a request, and the access that it requires."""
    specs = command.spec.key_specs
    try:
        found = key_positions(specs, args)
    except InvalidKeySpecError:
        return []
    if command.spec.key_access_of_request is not None:
        access = command.spec.key_access_of_request(args)
        return [(position, access) for position, _ in found]
    return [(position, key_spec_access(spec)) for position, spec in found]


def uses_selected_database(spec: CommandSpec) -> bool:
    """Return whether a command reads or modifies the client's selected database."""
    if spec.key_specs and Trait.KEYS_ONLY_FOR_ROUTING not in spec.traits:
        return True
    return spec.db_arg_positions is None and bool(spec.flags & (Flag.READONLY | Flag.WRITE))


def channel_positions(command: Command, args: Sequence[bytes]) -> range:
    """Return the positions of the channels that require permission (none to unsubscribe)."""
    if Trait.PUBLISHES in command.traits:
        return range(1, min(2, len(args)))
    return range(1, len(args)) if command.traits & SUBSCRIBE_TRAITS else range(0)
