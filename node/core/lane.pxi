"""Where a durable shard commits writes without Python; `runtime/lane.py` explains it."""

from posix.unistd cimport write as write_file

cdef enum:
    # It opens only for a write that follows another one so soon, and closes after this time, or
    # when Python has not heard of so many bytes.
    LANE_BUSY_NS = 5000000
    LANE_NS = 10000000
    LANE_BYTES = 1048576
    # A partner that answers so soon is waited for without sleeping.
    NEAR_NS = 150000


@cython.final
cdef class Lane:
    """The fields are described in `plain_held.Lane`."""

    cdef public int descriptor, clock
    cdef public int64_t term, end, written, committed, lease_ends_ms
    cdef public bytes line_start, line_end
    cdef public Store store
    cdef public list partners
    cdef public dict acks
    cdef public Client source
    cdef readonly int64_t file_bytes, longest_ns
    cdef public bytes unapplied
    cdef readonly bytes unwritten, unsent
    # What has opened it; None while it is closed.
    cdef object keeper
    cdef int64_t used_ns, ends_ns
    # Whether the next pass opens it again, and whether partners have answered since it opened.
    cdef bint is_renewed, has_progress
    # When a write was sent that is the only one to wait, or 0; how long the last such one took.
    cdef int64_t lone_ns, took_ns
    # What was added to the stream since it opened.
    cdef Buffer stream

    def __dealloc__(self):
        free(self.stream.at)

    cdef bint enter(self, Plane plane, bint is_source) except -1:
        """Open it for a write, unless it is open; returns whether it can be used."""
        cdef int64_t before_ns = self.used_ns
        self.used_ns = now_ns()
        if self.keeper is not None:
            return is_source == (self.source is not None)
        if (plane.keeper is None or self.used_ns - before_ns > LANE_BUSY_NS
                or not plane.keeper.open(self, is_source)):
            return False
        self.keeper, self.ends_ns = plane.keeper, self.used_ns + LANE_NS
        self.file_bytes, self.longest_ns, self.has_progress = 0, 0, False
        self.unwritten = self.unsent = b""
        return True

    cdef inline int close(self) except -1:
        """Tell Python what has happened, before it does anything else."""
        return 0 if self.keeper is None else self._close()

    cdef int _close(self) except -1:
        keeper, self.keeper = self.keeper, None
        stream = PyBytes_FromStringAndSize(self.stream.at, self.stream.size)
        self.stream.size = self.lone_ns = 0
        if self.stream.room > KEPT_BYTES:
            release(&self.stream)
        keeper.close(self, stream)
        self.store = self.partners = self.acks = self.source = None
        return 0

    cdef int pause(self) except -1:
        """Close it, because the loop returns to Python."""
        if self.keeper is not None:
            self.is_renewed = self.has_progress
        return self.close()

    cdef inline bint is_over(self, int64_t now) noexcept:
        return self.keeper is not None and (now >= self.ends_ns or self.stream.size > LANE_BYTES)

    cdef bint is_enough(self) except -1:
        """Whether the replies of this pass need no guard; call this after the last read."""
        return self.keeper is not None and now_ns(self.clock) // 1000000 < self.lease_ends_ms

    cdef bint log(self, Buffer *changes, const char *data, size_t size) except -1:
        """Add data to the stream, and write what it has changed; False if that has failed."""
        cdef char text[24]
        cdef int64_t started, done
        cdef int length
        add(&self.stream, data, size)
        self.end += size
        length = digits(text + 24, self.end)
        add(changes, PyBytes_AS_STRING(self.line_start), PyBytes_GET_SIZE(self.line_start))
        add(changes, text + 24 - length, length)
        add(changes, PyBytes_AS_STRING(self.line_end), PyBytes_GET_SIZE(self.line_end))
        size, changes.size, started = changes.size, 0, now_ns()
        with nogil:
            done = write_file(self.descriptor, changes.at, size)
        done = max(0, done)
        self.longest_ns = max(self.longest_ns, now_ns() - started)
        self.file_bytes += done
        if <size_t>done < size:
            # Python tries again, and knows what to do with an error.
            self.unwritten = PyBytes_FromStringAndSize(changes.at + done, size - done)
            return False
        self.written = self.end
        return True

    # --- a primary --------------------------------------------------------------------------------

    cdef bint lead(self, Loop loop, Plane plane) except -1:
        """Send and write the changes of a pass; False if Python has to."""
        cdef Client client
        if not self.enter(plane, False) or loop.changed is not self.store:
            return False
        for client in self.partners:
            if (not client.is_direct or client.outbox or client.is_answered or client.owed_bytes
                    or client.is_left or client.close_now):
                return False
        for client in self.partners:
            loop._send_one(client, loop.changes.at, loop.changes.size, loop.unsent)
        self.lone_ns = self.used_ns if self.committed == self.end and len(loop.writers) == 1 else 0
        is_written = self.log(&loop.changes, loop.changes.at, loop.changes.size)
        end = <object>self.end
        for writer in loop.writers:
            writer.written_offset = end
        loop.writers.clear()
        if not is_written:
            self.close()
        return True

    cdef bint take_ack(self, HeldReplies held, Client client, int64_t term, offset) except -1:
        """Count an acknowledgement; False if Python has to."""
        cdef int64_t safe = self.written
        if self.keeper is None or self.source is not None or term != self.term:
            return False
        if offset > self.committed and not self.has_progress and client not in self.partners:
            return False  # A partner stalls, and this replica should take its place.
        self.acks[client] = max(offset, self.acks.get(client, 0))
        for partner in self.partners:
            safe = min(safe, <int64_t>self.acks[partner])
        if safe > self.committed:
            self.committed, self.has_progress = safe, True
            held.safe = max(held.safe, safe)
        if self.lone_ns and self.committed == self.end:
            self.lone_ns, self.took_ns = 0, now_ns() - self.lone_ns
        return True

    cdef int stay_awake(self, Loop loop, Plane plane) except -1:
        """Poll for a moment if a lone write will be acknowledged at once; returns how many events.

        To fall asleep and be woken takes as much CPU time, and makes its client wait for longer.
        """
        return poll_until(loop, plane, self.lone_ns + NEAR_NS) if self.took_ns < NEAR_NS else 0

    # --- a replica --------------------------------------------------------------------------------

    cdef bint follow(self, Loop loop, Plane plane) except -1:
        """Apply, write and acknowledge what the primary has sent; False if Python must go on."""
        cdef const char *rest
        cdef ssize_t size
        cdef size_t done, kept
        cdef bint is_midway
        if loop.changes.size or not self.enter(plane, True) or loop.changed is not self.store:
            return False
        kept = len(self.unapplied)
        if kept > READ_BYTES // 2:
            return False
        size = recv(plane.source, loop.arrived + kept, READ_BYTES - kept, 0)
        if size <= 0:
            return size < 0 and errno == EAGAIN
        memcpy(loop.arrived, PyBytes_AS_STRING(self.unapplied), kept)
        size += kept
        done = replay_writes(loop, self.source, loop.arrived, size)
        loop.writers.clear()
        rest, size = loop.arrived + done, size - done
        self.unapplied = PyBytes_FromStringAndSize(rest, size)
        is_midway = not size or loop._parse(&rest, rest + size) == 0
        if done and self.log(&loop.changes, loop.arrived, done):
            self._acknowledge(plane.source, &loop.changes)
        if not is_midway or self.unwritten or self.unsent:
            self.close()
            return False
        return True

    cdef int _acknowledge(self, int descriptor, Buffer *space) except -1:
        cdef size_t size, sent
        add(space, b"*3\r\n$3\r\nACK\r\n", 13)
        add_bulk_number(space, self.term)
        add_bulk_number(space, self.written)
        size, space.size = space.size, 0
        sent = max(0, send(descriptor, space.at, size, 0))
        if sent < size:
            self.unsent = PyBytes_FromStringAndSize(space.at + sent, size - sent)
        return 0
