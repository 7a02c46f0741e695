"""Keeps clients out of a new cluster until a backup is restored (`cluster-await-restore`).

Only connections that have sent CLUSTER RESTORE BEGIN can access keys, and only until the wait ends.
A restore therefore can't overwrite a client's write, even if two restores run concurrently.
"""

from typing import Final

from ..dispatch.checks import CheckStep
from ..dispatch.gate import Gate
from ..dispatch.registry import Command, Flag
from ..dispatch.session import ClientFeature, ClientKind, Session
from ..errors import CommandError
from ..migration.atomic.import_sessions import ImportSessionFeature

_AWAITING_RESTORE_ERROR: Final = CommandError(
    b"LOADING The cluster is waiting for 'clustrio cluster restore'"
)
_NOT_AWAITING_RESTORE_ERROR: Final = CommandError(b"ERR The cluster is not waiting for a restore")
_DATA_ACCESS_FLAGS: Final = Flag.READONLY | Flag.WRITE


class RestoreFence:
    """Rejects data commands while the cluster is waiting for a restore."""

    def __init__(self, gate: Gate) -> None:
        self._gate = gate
        self.is_blocking_clients = False

    def set_blocking_clients(self, is_closed: bool) -> None:
        self.is_blocking_clients = is_closed
        self._gate.set_check(CheckStep.RESTORE, _reject_data_commands if is_closed else None)

    def admit_restore_client(self, session: Session) -> None:
        """Let a client access keys until the wait ends. Raise CommandError if it has ended."""
        if not self.is_blocking_clients:
            raise _NOT_AWAITING_RESTORE_ERROR
        session.start_feature(_RestoreClient(self))


class _RestoreClient(ClientFeature):
    """Marks a connection that has sent CLUSTER RESTORE BEGIN."""

    def __init__(self, fence: RestoreFence) -> None:
        self._fence = fence

    def needs_gate(self, session: Session) -> bool:
        return True

    def check_command_allowed(self, session: Session, command: Command) -> None:
        if command.is_write and not self._fence.is_blocking_clients:
            raise _NOT_AWAITING_RESTORE_ERROR


def _reject_data_commands(session: Session, command: Command, args: list[bytes]) -> None:
    features = session.features
    if (
        session.kind is ClientKind.MASTER
        or _RestoreClient in features
        or ImportSessionFeature in features
    ):
        return
    # Administrators and other nodes still need commands without keys, such as DBSIZE.
    if command.spec.key_specs or (
        command.flags & _DATA_ACCESS_FLAGS and not session.acl_user.is_unrestricted
    ):
        raise _AWAITING_RESTORE_ERROR
