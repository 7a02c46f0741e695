"""Applies the replication stream of a primary to a replica's data.

If the link is a plain socket, the data plane reads it between the clients. Otherwise, a replica
that is busy with reads would receive writes only when the other tasks get their turn. The stream is
applied at once, but never while a command is running, because a long command may let others run.
"""

import os
from collections.abc import Callable
from typing import Final, Protocol

import trio

from ..dispatch.session import ClientKind, Session
from ..formats.log_reader import command_at, least_size
from ..persistence.replay import Replay, ReplayError
from ..replication.replica import LinkError
from .dataplane import DataPlane

#: The maximum size of a read; clients wait while it is applied.
_READ_BYTES: Final = 32 * 1024


class StreamApplier:
    """Executes the commands in the stream, and passes its bytes on."""

    def __init__(self, plane: DataPlane, session: Session) -> None:
        self._plane = plane
        self._machine = plane.machine
        self._session = session
        self._primary = plane.machine.replication.primary
        self._replay = plane.machine.parts.make(Replay, ClientKind.MASTER)
        self._replay.session = session
        session.db = session.kernel.keyspace.database(plane.machine.replication.stream_database)
        #: Input that was not applied yet. Its start may belong to a transaction that has no end.
        self._pieces: list[bytes] = []
        self._parsed_bytes = 0
        #: With less than this, the next command cannot be complete.
        self._enough_bytes = 1

    def apply(self, data: bytes) -> bool:
        """Process input; returns whether the primary has requested an acknowledgement.

        Raises ReplayError, and LinkError if a client has closed the link (CLIENT KILL).
        """
        if self._machine.replication.primary is not self._primary:
            # The node was told in this pass to follow another primary; the link's task will close
            # it.
            return False
        self.add(0, data)
        return self.go_on()

    def idle_session(self) -> Session | None:
        """The session of the primary, if whatever it sends next can simply be run."""
        machine = self._machine
        is_idle = not (
            self._replay.in_transaction
            or sum(map(len, self._pieces)) > _READ_BYTES
            or self._session.close_now
            or machine.clock.is_paused
            or machine.keyspace.effects.wants_events
            or machine.replication.primary is not self._primary
        )
        return self._session if is_idle else None

    def take_rest(self) -> bytes:
        """Give up the input that was not applied yet, as if it had not come."""
        data, replication = b"".join(self._pieces), self._machine.replication
        self._pieces, self._enough_bytes = [], 1
        replication.figures.received_bytes -= len(data)
        replication.unapplied_bytes -= len(data)
        return data

    def add(self, applied_bytes: int, data: bytes) -> None:
        """Input has come: so much that the core has applied, and after it, this."""
        replication = self._machine.replication
        replication.heard_ms = self._machine.clock.now_ms
        replication.figures.received_bytes += applied_bytes + len(data)
        replication.unapplied_bytes += len(data)
        self._pieces.append(data)

    def go_on(self) -> bool:
        """Apply pending input, unless CLIENT PAUSE is active."""
        if self._session.close_now:
            raise LinkError("Connection with master lost: a client ended it.")
        if self._machine.clock.is_paused or sum(map(len, self._pieces)) < self._enough_bytes:
            return False
        data, replay, replication = b"".join(self._pieces), self._replay, self._machine.replication
        replication.is_applying = True
        position, done_bytes, wants_ack = self._parsed_bytes, 0, False
        try:
            while True:
                if not replay.in_transaction:
                    position = self._machine.loop.replay(replay.session, data, position)
                    done_bytes = position
                if position == len(data):
                    self._enough_bytes = position + 1 - done_bytes
                    break
                found = command_at(data, position)
                if found is None:
                    self._enough_bytes = least_size(data, position) - done_bytes
                    break
                args, position = found
                if args[0] == b"REPLCONF":
                    wants_ack = True
                else:
                    replay.apply(args)
        except ValueError as failure:
            raise ReplayError(f"Protocol error in the stream of the primary: {failure}") from None
        replication.is_applying = False
        self._pieces, self._parsed_bytes = [data[done_bytes:]], position - done_bytes
        if done_bytes:
            replication.unapplied_bytes -= done_bytes
            replication.stream_database = replay.session.db.index
            replication.feed(data[:done_bytes])
            if self._plane.before_sending is not None:
                # Everything that we acknowledge must be in our append-only file.
                self._plane.before_sending()
        return wants_ack


class Wire(Protocol):
    """The connection to a primary."""

    @property
    def is_free(self) -> bool:
        """Whether nothing waits to be sent."""

    def send_now(self, data: bytes) -> None:
        """Send bytes without waiting."""


class DirectReader:
    """Reads the socket of a link whenever the data plane reports input."""

    def __init__(
        self,
        plane: DataPlane,
        descriptor: int,
        applier: StreamApplier,
        wire: Wire,
        acknowledgement: Callable[[], bytes],
    ) -> None:
        self._plane = plane
        self._descriptor = descriptor
        self._applier = applier
        self._wire, self._acknowledgement = wire, acknowledgement
        self._has_rest = False
        self._is_over = trio.Event()
        self._failure: Exception | None = None

    async def run(self) -> None:
        """Apply the stream until the link ends, by LinkError, OSError or ReplayError."""
        self._plane.attend(self._descriptor, self._on_readable)
        if self._plane.machine.replication.is_member:
            self._plane.source, self._plane.reader = self._descriptor, self
        try:
            await self._is_over.wait()
        finally:
            self._plane.source, self._plane.reader = -1, None
            self._plane.disregard(self._descriptor)
        assert self._failure is not None
        raise self._failure

    def idle_session(self) -> Session | None:
        """The session of the primary, if a lane may read from it and answer it."""
        is_free = self._failure is None and self._wire.is_free
        return self._applier.idle_session() if is_free else None

    def hand_over(self) -> bytes:
        """A lane opens; returns the beginning of the next command."""
        self._has_rest = False
        return self._applier.take_rest()

    def catch_up(self, applied_bytes: int, unapplied: bytes, unsent: bytes) -> None:
        """Take over from a lane; the rest of its input waits until the socket is reported."""
        self._applier.add(applied_bytes, unapplied)
        self._has_rest = self._has_rest or bool(unapplied)
        if unsent:
            self._wire.send_now(unsent)

    def _on_readable(self) -> None:
        if self._plane.is_in_command or self._failure is not None:
            return
        has_rest, self._has_rest = self._has_rest, False
        try:
            data = b"" if has_rest else os.read(self._descriptor, _READ_BYTES)
            if not (data or has_rest):
                raise LinkError("Connection with master lost.")
            if self._applier.apply(data):
                self._wire.send_now(self._acknowledgement())
        except BlockingIOError:
            return
        except (OSError, LinkError, ReplayError) as failure:
            self._failure = failure
            self._is_over.set()
