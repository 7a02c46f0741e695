"""The flags that a script or function declares, and the checks before it starts.

A script without a shebang line declares no flags and follows the legacy rules: each of its commands
is checked when it is called. Otherwise, the declared flags are treated as the flags of the EVAL or
FCALL command, both here and in the gate.
"""

from typing import Final

from attrs import frozen

from ..dispatch.checks import ReplicationRules
from ..dispatch.registry import Command, Flag
from ..dispatch.session import Session
from ..errors import READ_ONLY_REPLICA, CommandError
from ..memory.eviction import Eviction

#: In the order of FUNCTION LIST.
FLAG_NAMES: Final = (
    b"no-writes",
    b"allow-oom",
    b"allow-stale",
    b"no-cluster",
    b"allow-cross-slot-keys",
)
_STALE_REPLICA_ERROR: Final = CommandError(
    b"MASTERDOWN Link with MASTER is down, replica-serve-stale-data is set to 'no' and "
    b"'allow-stale' flag is not set on the script."
)
_READ_ONLY_REPLICA_ERROR: Final = CommandError(
    b"READONLY Can not run script with write flag on readonly replica"
)
_WRITE_FLAG_IN_RO_ERROR: Final = CommandError(
    b"ERR Can not execute a script with write flag using *_ro command."
)
_OOM_ERROR: Final = CommandError(
    b"OOM allow-oom flag is not set on the script, can not run it when used memory > 'maxmemory'"
)


@frozen
class ScriptPermissions:
    """The permissions for the commands that a script calls."""

    read_only: bool
    allow_oom: bool
    allow_cross_slot: bool


@frozen
class DeclaredScriptFlags:
    """The flags of a script or function; None if it declares none."""

    flags: frozenset[bytes] | None

    def to_permissions(self, *, read_only: bool) -> ScriptPermissions:
        """Return the rules for the script's commands.

        `read_only` is true for EVAL_RO, EVALSHA_RO and FCALL_RO.
        """
        flags = self.flags
        if flags is None:
            return ScriptPermissions(read_only, allow_oom=False, allow_cross_slot=True)
        return ScriptPermissions(
            read_only or b"no-writes" in flags,
            b"allow-oom" in flags,
            b"allow-cross-slot-keys" in flags,
        )

    def adjust_command_flags(self, flags: Flag) -> Flag:
        """Adjust the flags of the invoking command according to the declared flags."""
        declared_flags = self.flags
        if declared_flags is None:
            return flags
        flags &= ~(Flag.STALE | Flag.DENYOOM | Flag.WRITE | Flag.MAY_REPLICATE)
        if b"no-writes" not in declared_flags:
            flags |= Flag.WRITE
            if b"allow-oom" not in declared_flags:
                flags |= Flag.DENYOOM
        if b"allow-stale" in declared_flags:
            flags |= Flag.STALE
        return flags


NO_DECLARED_FLAGS: Final = DeclaredScriptFlags(None)


def check_script_can_start(
    session: Session,
    declaration: DeclaredScriptFlags,
    *,
    read_only: bool,
    replication_rules: ReplicationRules,
    memory: Eviction,
) -> None:
    """Raise an error unless the node's current state allows a script to start.

    The gate has already checked most of this, but inside EXEC the state may have changed since.
    """
    flags = declaration.flags
    why_stale = replication_rules.stale_data_error()
    if flags is None:
        if why_stale is not None:
            raise why_stale
        return
    if session.context.config.cluster_enabled and b"no-cluster" in flags:
        raise CommandError(b"ERR Can not run script on cluster, 'no-cluster' flag is set.")
    if why_stale is not None and b"allow-stale" not in flags:
        raise _STALE_REPLICA_ERROR
    if b"no-writes" in flags:
        return
    if read_only:
        raise _WRITE_FLAG_IN_RO_ERROR
    why_unwritable = replication_rules.write_denied_error(session)
    if why_unwritable is not None:
        raise _READ_ONLY_REPLICA_ERROR if why_unwritable is READ_ONLY_REPLICA else why_unwritable
    if b"allow-oom" not in flags and memory.is_out_of_memory:
        raise _OOM_ERROR


class ScriptCommandVariants:
    """A cache of script-running commands whose flags are adjusted for a declaration."""

    def __init__(self) -> None:
        self._variants: dict[tuple[str, Flag], Command] = {}

    def get(self, command: Command, declaration: DeclaredScriptFlags) -> Command:
        """Return a variant of `command` with the declared flags, for the gate to check."""
        flags = declaration.adjust_command_flags(command.flags)
        if flags == command.flags:
            return command
        cache_key = (command.full_name, flags)
        found = self._variants.get(cache_key)
        if found is None:
            found = command.with_flags(flags)
            self._variants[cache_key] = found
        return found
