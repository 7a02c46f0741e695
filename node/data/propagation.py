"""Convert effects to the command stream for replicas and the AOF.

Each writer has its own `CommandStream`, because the selected database is part of the stream's
state. A new reader has no database selected, so a SELECT is sent before the first command and
whenever the database changes. The changes made by a transaction or script are wrapped in MULTI and
EXEC, so that readers apply them atomically. As in Redis, the SELECT goes inside the MULTI.
"""

from collections.abc import Sequence
from typing import Final

from ..resp.encoder import bulk_array_chunks, join_small_chunks, pack_bulk_array
from .effects import EffectBatch, PropagationTarget

_MULTI: Final = b"*1\r\n$5\r\nMULTI\r\n"
_EXEC: Final = b"*1\r\n$4\r\nEXEC\r\n"


def encode_command(args: Sequence[bytes]) -> bytes:
    """Encode a command as an array of bulk strings."""
    return pack_bulk_array(tuple(args))


class CommandStream:
    """The state of one stream: the database that its reader has selected."""

    def __init__(self, audience: PropagationTarget) -> None:
        self._propagation_target = audience.value
        #: None if the reader's database is unknown.
        self.selected_database: int | None = None

    def reset_selected_database(self) -> None:
        """Force a SELECT before the next command, for a new reader or a new file."""
        self.selected_database = None

    def encode(self, batch: EffectBatch) -> list[bytes]:
        """Encode the commands in a batch that are meant for this audience.

        The result has at most one piece, except that each large argument is a piece of its own.
        """
        audience = self._propagation_target
        commands = [command for command in batch.commands if command.propagation_target & audience]
        chunks: list[bytes] = []
        for command in commands:
            chunks.append(self._select_if_needed(command.database))
            chunks += bulk_array_chunks(command.args)
        is_atomic = batch.is_atomic and len(commands) > 1
        return join_small_chunks([_MULTI, *chunks, _EXEC] if is_atomic else chunks)

    def prepend_select(self, database: int, encoded: bytes) -> bytes:
        """Add a SELECT, if necessary, to commands and transactions that are already encoded."""
        if database == self.selected_database:
            return encoded
        start = len(_MULTI) if encoded.startswith(_MULTI) else 0
        return encoded[:start] + self._select_if_needed(database) + encoded[start:]

    def _select_if_needed(self, index: int) -> bytes:
        if index == self.selected_database:
            return b""
        self.selected_database = index
        return encode_command((b"SELECT", b"%d" % index))
