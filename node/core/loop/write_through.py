"""Send the writes of a pass to the AOF and the replicas without running the node's Python code.

Normally, each pass with a write calls about 30 Python functions, which decide what to do with it
and update their counters. None of those decisions can change while only the core runs. So the
runtime decides once, and gives the loop a `WriteThrough`. The loop closes it before it runs any
other part of the node, and the counters are then updated for all passes together.

The file and the replicas get the same bytes at the same points as on the normal path.
This module is translated to Cython, like `frames.py`. Only the compiled loop uses it.
"""

from collections.abc import Callable
from typing import Any

__all__ = ["WriteThrough"]

#: A session. The compiled core reads the fields of its base class directly.
SessionBase = Any


class WriteThrough:
    """The ends of the AOF and of the replication stream, while the loop appends to them."""

    #: The monotonic time and the replication offset up to which this may be used.
    deadline_ns: int
    offset_max: int
    #: The replication offset after `stream_chunks`, which the backlog doesn't have yet.
    offset: int
    stream_chunks: list[bytes]
    replicas: list[Any]
    #: The size and the checksum of the file, if `last_record` was written completely.
    file_bytes: int
    checksum: int
    #: The data of the last write call, and its results.
    last_record: bytes
    last_written_bytes: int
    last_failure: OSError | None
    last_duration_ns: int

    offset_line_format: bytes
    checksum_line_format: bytes
    update_checksum: Callable[[bytes, int], int]
    descriptor: int
    write_file: Callable[[int, bytes], int]
    on_close: Callable[["WriteThrough"], None]

    def __init__(self) -> None:
        self.stream_chunks, self.last_failure, self.last_duration_ns = [], None, 0

    def add_commands(
        self, commands: bytes, writers: list[Any], clients_with_output: list[Any]
    ) -> bool:
        """Queue commands for the replicas and write them to the AOF. Return whether that worked."""
        session: SessionBase
        record: bytes
        line: bytes
        self.offset += len(commands)
        self.stream_chunks.append(commands)
        for session in writers:
            session.last_write_offset = self.offset
        for session in self.replicas:
            if not session.outbox:
                clients_with_output.append(session)
            session.outbox.append(commands)
        record = commands + self.offset_line_format % self.offset
        checksum = self.update_checksum(record, self.checksum)
        line = self.checksum_line_format % (self.file_bytes + len(record), checksum)
        self.checksum = self.update_checksum(line, checksum)
        self.last_record, self.last_written_bytes = record + line, 0
        self.file_bytes += len(self.last_record)
        try:
            self.last_written_bytes = self.write_file(self.descriptor, self.last_record)
        except OSError as failure:
            self.last_failure = failure
        return self.last_written_bytes == len(self.last_record)
