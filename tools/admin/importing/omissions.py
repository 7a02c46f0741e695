"""Warnings about the state of the source that an import doesn't copy."""

from collections.abc import Iterator
from typing import Final

import hiredis

from ..screen import format_count
from .endpoint import ImportEndpoint
from .parsing import InfoFields, as_text, parse_leading_int

#: Expiration times are copied as timestamps, so the clocks must agree.
_CLOCK_DIFFERENCE_MAX_S: Final = 2
_UNCOPIED_STATE_LIST_COMMANDS: Final = {
    "ACL users": ("ACL", "USERS"),
    "search indexes": ("FT._LIST",),
}


def uncopied_state_warnings(source: ImportEndpoint, target: ImportEndpoint) -> Iterator[str]:
    """Yield a warning for everything that the operator has to set up on the target."""
    for label, command in _UNCOPIED_STATE_LIST_COMMANDS.items():
        names = _names_listed_by_command(source, command)
        if names is None:
            yield f"{label} aren't copied, and the source doesn't permit {' '.join(command)}"
        elif missing := names - (_names_listed_by_command(target, command) or set()) - {"default"}:
            yield f"{label} aren't copied; the target is missing {', '.join(sorted(missing))}"
    # Only `~*` matches the empty name, so this detects every restriction.
    if isinstance(
        source.run_per_key(0, {b"": ("EXISTS", b"")}, ("NOPERM",))[b""], hiredis.ReplyError
    ):
        yield (
            "the source's user doesn't have the rule ~*; new keys that it can't read, such as one "
            "with an empty name, may go unnoticed"
        )
    source_info, target_info = (
        next(iter(side.read_info_and_check_topology("server", "memory").values()))
        for side in (source, target)
    )
    if scripts := _info_int(source_info, "number_of_cached_scripts"):
        yield (
            f"the script cache isn't copied ({format_count(scripts, 'script')}); clients must "
            "handle NOSCRIPT errors"
        )
    if (policy := source_info.get("maxmemory_policy")) != (
        other := target_info.get("maxmemory_policy")
    ):
        yield (
            f"settings aren't copied; maxmemory-policy is {policy} on the source and {other} on "
            "the target"
        )
    times_us = [_info_int(info, "server_time_usec") for info in (source_info, target_info)]
    difference_s = abs(times_us[0] - times_us[1]) / 1e6
    if all(times_us) and difference_s > _CLOCK_DIFFERENCE_MAX_S:
        yield f"the servers' clocks differ by {difference_s:.0f} s, so keys expire early or late"


def _info_int(info: InfoFields, name: str) -> int:
    return parse_leading_int(info.get(name, "0"))


def _names_listed_by_command(side: ImportEndpoint, command: tuple[str, ...]) -> set[str] | None:
    """Return the names that a command lists, or None if the user may not run it."""
    reply = side.get_or_open_link(next(iter(side.primaries))).try_call(*command)
    if isinstance(reply, list):
        return {*map(as_text, reply)}
    return None if str(reply).startswith("NOPERM") else set()
