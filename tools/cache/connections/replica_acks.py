"""Waits for replicas to acknowledge writes, with one WAIT for all callers that can share it."""

from typing import Final

import anyio
from attrs import define, field

from .links import LinkLostError, ServerLink

#: The timeout of WAIT. It must be shorter than the ping timeout, which closes the connection.
_REPLICA_ACK_TIMEOUT_MS: Final = 500


@define(eq=False)
class _SharedWaitCommand:
    """The result of a WAIT that several callers share."""

    done: anyio.Event = field(factory=anyio.Event)
    #: None if the caller that sent the WAIT was cancelled.
    acked_replica_count: int | None = None


class ReplicaAcks:
    """The WAIT commands of one server or cluster."""

    def __init__(self) -> None:
        #: The commands that haven't been sent yet, by their link and their number of replicas.
        self._unsent: dict[tuple[ServerLink, int], _SharedWaitCommand] = {}

    async def wait(self, link: ServerLink, replica_count: int) -> int:
        """Wait for `replica_count` replicas to acknowledge this link's writes.

        Return how many did.
        """
        while (shared := self._unsent.get((link, replica_count))) is not None:
            await shared.done.wait()
            if shared.acked_replica_count is not None:
                return shared.acked_replica_count
        acks = _SharedWaitCommand()
        self._unsent[link, replica_count] = acks
        try:
            async with link.wait_command_lock:
                # Callers that arrived before this point share the reply. Later ones need a new
                # WAIT.
                del self._unsent[link, replica_count]
                (reply,) = await link.call(["WAIT", replica_count, _REPLICA_ACK_TIMEOUT_MS])
                count = reply if isinstance(reply, int) else 0
                acks.acked_replica_count = count
        except LinkLostError:
            count = 0
            acks.acked_replica_count = 0
        finally:
            if self._unsent.get((link, replica_count)) is acks:
                del self._unsent[link, replica_count]
            acks.done.set()
        return count
