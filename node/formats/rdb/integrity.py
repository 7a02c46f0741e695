"""A cheap integrity check for a snapshot that arrives in chunks.

It runs before existing data is discarded in favor of the snapshot, and verifies the signature, the
end marker and the checksum. Only `SnapshotReader` validates the values.
"""

from typing import Final

from ...core import checksum
from .errors import CorruptDataError, CorruptSnapshotError
from .opcodes import CHECKSUM_BYTES, CHECKSUM_SINCE_VERSION, EOF, HEADER_BYTES, parse_header_version

_EOF_AND_CHECKSUM_BYTES: Final = 1 + CHECKSUM_BYTES


class IntegrityCheck:
    """Checks a snapshot without decoding its values: call `feed` for each piece, then `finish`."""

    def __init__(self, *, check_checksum: bool) -> None:
        self._verifies_checksum = check_checksum
        self._head = b""
        #: The last bytes, because the checksum at the end doesn't cover itself.
        self._tail = b""
        self._checksum = 0
        self._size_bytes = 0

    def feed(self, data: bytes) -> None:
        if len(self._head) < HEADER_BYTES:
            self._head += data[: HEADER_BYTES - len(self._head)]
        self._size_bytes += len(data)
        data = self._tail + data
        stop = max(0, len(data) - _EOF_AND_CHECKSUM_BYTES)
        if self._verifies_checksum:
            self._checksum = checksum(data[:stop], self._checksum)
        self._tail = data[stop:]

    def finish(self) -> None:
        """Complete the check. Raise CorruptSnapshotError if the snapshot is invalid."""
        try:
            version = parse_header_version(self._head)
        except CorruptDataError as failure:
            raise CorruptSnapshotError(0, str(failure)) from None
        if version < CHECKSUM_SINCE_VERSION:
            is_complete = self._tail[-1] == EOF
        else:
            is_complete = len(self._tail) == _EOF_AND_CHECKSUM_BYTES and self._tail[0] == EOF
        if not is_complete:
            raise CorruptSnapshotError(self._size_bytes, "snapshot is truncated")
        written = int.from_bytes(self._tail[1:], "little")
        if (
            self._verifies_checksum
            and version >= CHECKSUM_SINCE_VERSION
            and written not in (0, checksum(self._tail[:1], self._checksum))
        ):
            offset = self._size_bytes - CHECKSUM_BYTES
            raise CorruptSnapshotError(offset, "RDB CRC error: the checksum is wrong")
