"""Hold replies until the writes they depend on are safe. See `held_replies.py`.

In the compiled core, the reply to a core command only waits for the last write to its own keys. A
table indexed by key hash stores the number of the pass that made that write. A hash collision
causes a short unnecessary wait, but never a wrong answer.

Only passes with writes get a number:

    ... last_released_pass | the passes in `unreleased_passes` | current_pass()
                                       last_pass_with_writes ^

A reply waits for a pass number, and a pass waits for a replication offset.
"""

from cpython.list cimport PyList_GetItem

cdef enum:
    KEY_TABLE_BITS = 16
    # How long to busy-poll for the acknowledgment of a lone write, if the last one was this fast.
    LONE_WRITE_NS = 300000

cdef int64_t DEPENDS_ON_ALL_WRITES = _ALL_WRITES
cdef uint64_t HASH_MULTIPLIER = 0x9E3779B97F4A7C15u


cdef class WritingPass:
    """A pass that made writes, and the replies waiting for those writes to become safe."""

    # The replication offset at the end of the pass.
    cdef int64_t end_offset
    # The concatenated replies, and the end offset of each.
    cdef Buffer replies, ends
    cdef list clients
    # The (client, reply) pairs that Python must send, or None. Once this is set, all later replies
    # are added here too, to preserve their order.
    cdef list python_replies

    def __dealloc__(self):
        free(self.replies.at)
        free(self.ends.at)

    cdef int add(self, SessionBase client, const char *reply, size_t size) except -1:
        if self.python_replies is not None:
            self.python_replies.append((client, PyBytes_FromStringAndSize(reply, size)))
            return 0
        add(&self.replies, reply, size)
        add(&self.ends, <char *>&self.replies.size, sizeof(size_t))
        self.clients.append(client)
        return 0

    cdef list as_pairs(self):
        """Return all replies as (client, reply) pairs."""
        cdef size_t start = 0
        cdef size_t end
        cdef list replies = []
        cdef Py_ssize_t index
        for index in range(len(self.clients)):
            end = (<size_t *>self.ends.at)[index]
            replies.append((
                self.clients[index],
                PyBytes_FromStringAndSize(self.replies.at + start, end - start)))
            start = end
        return replies + (self.python_replies or [])


@cython.final
cdef class HeldReplies:
    """The held replies of all clients of a node."""

    cdef object guard
    cdef list unreleased_passes
    cdef int64_t last_pass_with_writes, last_released_pass
    #: The replication offset after the last pass.
    cdef readonly int64_t last_pass_end_offset
    # The offset up to which writes are safe.
    cdef int64_t safe_offset
    # Each reply of the current pass that depends on data waits for this pass, or for a later one.
    cdef int64_t min_required_pass
    # The time at which the only unreleased pass ended, or 0 if there are none or several.
    cdef int64_t lone_pass_end_ns
    # How long the last such pass waited.
    cdef int64_t lone_pass_wait_ns
    # The pass of the last write that may affect any key, and of the last write for each key hash.
    cdef int64_t all_keys_pass
    cdef int64_t pass_by_key_hash[1 << KEY_TABLE_BITS]

    def __init__(self, guard):
        self.guard = guard
        self.unreleased_passes = []
        self.last_pass_with_writes = 1
        self.last_released_pass = 1
        self.track_write_to_any_key()  # The existing data isn't known to be safe yet.

    @property
    def count(self):
        """The number of held replies. A client's replies from one pass count as one."""
        cdef WritingPass waiting
        return sum([len(waiting.clients) + len(waiting.python_replies or [])
                    for waiting in self.unreleased_passes])

    @property
    def has_released_replies(self):
        """Whether `take_released` would return anything."""
        return self.is_due()

    cdef inline bint is_due(self) except -1:
        return (len(self.unreleased_passes) > 0
                and (<WritingPass>self.unreleased_passes[0]).end_offset <= self.safe_offset)

    cdef inline int64_t current_pass(self) noexcept:
        """Return the number that the running pass gets if it writes anything."""
        return self.last_pass_with_writes + 1

    cdef inline int64_t busy_poll_deadline_ns(self) noexcept:
        """Return until when to poll for the acknowledgment of a lone write, or 0 not to poll.

        If it is about to arrive, sleeping and waking up would cost as much CPU time as polling, and
        would add latency.
        """
        if self.lone_pass_end_ns and self.lone_pass_wait_ns < LONE_WRITE_NS:
            return self.lone_pass_end_ns + LONE_WRITE_NS
        return 0

    # --- tracking dependencies --------------------------------------------------------------------

    cdef inline void track_write_to_any_key(self) noexcept:
        """Make all later replies that depend on data wait for the current pass."""
        self.all_keys_pass = self.current_pass()

    cdef int track_keys(
            self, Requests loop, SessionBase client, CommandEntry *found, int count) except -1:
        """Record which keys a command is about to write, and which pass its reply depends on."""
        cdef CommandBase command = <CommandBase>found.command
        cdef int last = 0
        cdef int step = 0
        cdef int index = loop.find_keys(command, count, &last, &step)
        cdef int64_t required_pass, key_pass
        if loop.effects.has_untracked_writes:
            # A write bypassed this method, so assume that any key may have changed.
            loop.effects.has_untracked_writes = False
            self.track_write_to_any_key()
        # The writes that a replica replays don't pass through this method either.
        if index <= 0 or (found.run == NULL and command.first_key < 0) or client.db.is_replica:
            if command.is_write:
                self.track_write_to_any_key()
            client.reply_depends_on_pass = DEPENDS_ON_ALL_WRITES
            return 0
        required_pass = self.all_keys_pass
        while index <= last and index < count:
            key_pass = self.track_key(&loop.args[index], command.is_write)
            required_pass = max(required_pass, key_pass)
            index += step
        client.reply_depends_on_pass = max(client.reply_depends_on_pass, required_pass)
        return 0

    cdef inline int64_t *entry_for(self, Slice *key) noexcept:
        """Return the key's table entry. A weak hash is fine: collisions gain a client nothing."""
        cdef uint64_t hash = 0
        cdef uint64_t word64 = 0
        cdef size_t offset = 0
        while offset + 8 < key.size:
            memcpy(&word64, key.at + offset, 8)
            hash = rotate_left((hash ^ word64) * HASH_MULTIPLIER, 29)
            offset += 8
        if key.size >= 8:
            memcpy(&word64, key.at + key.size - 8, 8)
        else:
            for offset in range(key.size):
                word64 = word64 << 8 | <uint8_t>key.at[offset]
        hash = (hash ^ word64) * HASH_MULTIPLIER
        return &self.pass_by_key_hash[
            (hash ^ hash >> 32) * HASH_MULTIPLIER >> (64 - KEY_TABLE_BITS)]

    cdef inline int64_t track_key(self, Slice *key, bint is_written) noexcept:
        """Return the pass of the last write to a key, which may be the current pass."""
        cdef int64_t *entry = self.entry_for(key)
        if is_written:
            entry[0] = self.current_pass()
        return entry[0]

    # --- holding ----------------------------------------------------------------------------------

    def end_pass(self):
        """Ask the guard which offset the replies of this pass must wait for."""
        cdef int64_t end_offset, min_required_offset
        end_offset, min_required_offset = self.guard.end_pass()
        if end_offset > self.last_pass_end_offset:
            self._add_pass_with_writes(end_offset)
        else:
            # The current pass gets no number, so nothing may wait for it.
            self.all_keys_pass = min(self.all_keys_pass, self.last_pass_with_writes)
        self.min_required_pass = (
            self.last_pass_with_writes if min_required_offset > self.safe_offset else 0)

    cdef inline int _add_pass_with_writes(self, int64_t end_offset) except -1:
        self.last_pass_end_offset = end_offset
        self.last_pass_with_writes += 1
        if end_offset <= self.safe_offset and not self.unreleased_passes:
            self.last_released_pass = self.last_pass_with_writes
            return 0
        cdef WritingPass waiting = WritingPass.__new__(WritingPass)
        waiting.end_offset = end_offset
        waiting.clients = []
        self.lone_pass_end_ns = 0 if self.unreleased_passes else now_ns()
        self.unreleased_passes.append(waiting)
        return 0

    cdef inline int64_t required_pass_for(self, SessionBase client) noexcept:
        """Return the pass that the client's next reply must wait for."""
        cdef int64_t number
        if client.reply_depends_on_pass:
            number = min(client.reply_depends_on_pass, self.last_pass_with_writes)
            # A reply must not overtake the client's earlier ones.
            client.last_held_reply_awaited_pass = max(
                number, self.min_required_pass, client.last_held_reply_awaited_pass)
            client.reply_depends_on_pass = 0
        return client.last_held_reply_awaited_pass

    cdef inline WritingPass _unreleased_pass(self, int64_t number):
        return <WritingPass>self.unreleased_passes[number - self.last_released_pass - 1]

    cdef bint hold(self, SessionBase client, const char *reply, size_t size) except -1:
        """Hold a reply, or return False if it can be sent immediately."""
        cdef int64_t number = self.required_pass_for(client)
        if number <= self.last_released_pass:
            return False
        client.held_reply_bytes += size
        self._unreleased_pass(number).add(client, reply, size)
        return True

    def hold_if_unsafe(self, SessionBase client, bytes reply not None):
        """Like `hold`, but for a reply that Python must send."""
        cdef int64_t number = self.required_pass_for(client)
        cdef WritingPass waiting
        if number <= self.last_released_pass:
            return False
        client.held_reply_bytes += len(reply)
        waiting = self._unreleased_pass(number)
        if waiting.python_replies is None:
            waiting.python_replies = []
        waiting.python_replies.append((client, reply))
        return True

    # --- releasing --------------------------------------------------------------------------------

    def release_up_to(self, int64_t safe):
        """Mark the replication stream as safe up to the offset `safe`."""
        self.safe_offset = max(self.safe_offset, safe)
        if self.lone_pass_end_ns and self.safe_offset >= self.last_pass_end_offset:
            self.lone_pass_wait_ns = now_ns() - self.lone_pass_end_ns
            self.lone_pass_end_ns = 0

    cdef int send(self, Replies replies) except -1:
        """Send the released replies, stopping at the first pass that needs Python."""
        cdef WritingPass waiting
        cdef SessionBase client
        cdef size_t start, end
        cdef Py_ssize_t index
        while self.is_due():
            waiting = <WritingPass>self.unreleased_passes[0]
            if waiting.python_replies is not None:
                break
            start = 0
            for index in range(len(waiting.clients)):
                client = <SessionBase>PyList_GetItem(waiting.clients, index)
                end = (<size_t *>waiting.ends.at)[index]
                replies.send_to(client, Slice(waiting.replies.at + start, end - start))
                client.held_reply_bytes -= end - start
                start = end
            del self.unreleased_passes[0]
            self.last_released_pass += 1
        return 0

    def take_released(self):
        """Remove and return the released replies, concatenated per client."""
        cdef SessionBase client
        cdef dict free = {}
        while self.is_due():
            for client, reply in (<WritingPass>self.unreleased_passes.pop(0)).as_pairs():
                client.held_reply_bytes -= len(reply)
                free.setdefault(client, []).append(reply)
            self.last_released_pass += 1
        return [(client, b"".join(replies)) for client, replies in free.items()]

    def discard_all(self):
        """Drop all replies, because their connections are being closed."""
        self.last_released_pass = self.last_pass_with_writes
        self.unreleased_passes.clear()
