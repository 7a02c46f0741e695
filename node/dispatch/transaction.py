"""Transaction support for the gate: how errors abort a transaction, and what EXEC will run."""

from collections.abc import Callable
from typing import Final

from ..data.keyspace import Keyspace
from ..errors import CommandError
from .registry import Command, Flag, Trait
from .session import ClientFeature, Session

#: A transaction has these flags only if all of its commands do.
_FLAGS_REQUIRED_OF_ALL_COMMANDS: Final = Flag.LOADING | Flag.STALE
_REDIRECT_ERROR_PREFIXES: Final = (b"MOVED ", b"ASK ", b"TRYAGAIN ", b"CROSSSLOT ", b"CLUSTERDOWN ")


class ClientWatchState(ClientFeature):
    """The watched keys of one session, and whether each existed at the time of WATCH."""

    __slots__ = ("_keyspace", "_unregister", "existed_by_watched_key", "is_dirty", "remote_keys")

    def __init__(
        self, keyspace: Keyspace, unregister: Callable[["ClientWatchState"], None]
    ) -> None:
        self._keyspace, self._unregister = keyspace, unregister
        self.existed_by_watched_key: dict[tuple[int, bytes], bool] = {}
        self.is_dirty = False
        #: Keys that are watched on another node, to which this one forwards requests.
        self.remote_keys: list[bytes] = []

    @property
    def registration_count(self) -> int:
        """The number of watched keys."""
        return len(self.existed_by_watched_key)

    @property
    def is_dirty_or_expired(self) -> bool:
        """Whether a watched key was changed, or has expired without being deleted yet."""
        if self.is_dirty:
            return True
        for db_key, existed in self.existed_by_watched_key.items():
            if existed and not self._key_exists(db_key):
                return True
        return False

    def _key_exists(self, db_key: tuple[int, bytes]) -> bool:
        index, key = db_key
        return self._keyspace.database(index).lookup_no_touch(key) is not None

    def on_flush(self, db_key: tuple[int, bytes]) -> None:
        """Handle a flush or swap. A key that is missing both before and after is unchanged."""
        if self.existed_by_watched_key[db_key] or self._key_exists(db_key):
            self.is_dirty = True

    def on_stop(self, session: Session) -> None:
        """Unwatch all keys."""
        session.is_watching = session.watches_remote_keys = False
        self._unregister(self)


def discard_transaction(session: Session) -> None:
    """Drop the queued requests and unwatch all keys."""
    session.multi_queue = None
    session.is_multi_aborted = False
    if session.is_gated_only_by_multi:
        # MULTI was the only reason for the gate, so the client needn't be classified again.
        session.must_use_gate = session.is_gated_only_by_multi = False
    else:
        session.reevaluate_gating()
    session.stop_feature(ClientWatchState)


def handle_rejected_request(
    session: Session, error: CommandError, command: Command | None = None
) -> CommandError:
    """Handle a rejected request, and return the error to send.

    A rejected request makes the open transaction fail at EXEC. A rejected EXEC discards it.
    """
    is_exec = command is not None and Trait.RUNS_TRANSACTION in command.traits
    if is_exec:
        discard_transaction(session)
    elif session.multi_queue is not None:
        session.is_multi_aborted = True
        return error
    # ASKING and CLIENT CACHING apply to one request, even if it doesn't run.
    session.asking = False
    for feature in session.features.values():
        feature.on_request_rejected()
    session.reevaluate_gating()
    # Redirects are returned unchanged.
    if not is_exec or error.text.startswith(_REDIRECT_ERROR_PREFIXES):
        return error
    reason = error.text.removeprefix(b"ERR ")
    return CommandError(b"EXECABORT Transaction discarded because of: " + reason)


def effective_requests(
    session: Session, command: Command, args: list[bytes]
) -> list[tuple[Command, list[bytes]]]:
    """Return the requests that will run: this request, or the queued requests for EXEC."""
    if Trait.RUNS_TRANSACTION in command.traits and session.multi_queue is not None:
        return session.multi_queue
    return [(command, args)]


def effective_flags(session: Session, command: Command) -> Flag:
    """Return the flags to check. For EXEC, combine the flags of the queued requests."""
    flags = command.flags
    if session.multi_queue is None or Trait.RUNS_TRANSACTION not in command.traits:
        return flags
    for queued, args in session.multi_queue:
        own = queued.variant_for_request(args).flags
        flags = (flags | (own & ~_FLAGS_REQUIRED_OF_ALL_COMMANDS)) & (
            own | ~_FLAGS_REQUIRED_OF_ALL_COMMANDS
        )
    return flags
