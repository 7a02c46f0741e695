"""The replies of a pass, on their way to the clients' sockets.

All clients share one buffer:

    | already sent | assigned to A | assigned to B | the running client's turn |
                   ^ sent_offset   ^ ends[0]       ^ ends[1]                   ^ position()

Commands append to it during a client's *turn*. `assign_to` then gives those bytes to the client,
and `send` writes them at the end of the pass. A caller that needs a reply for something else, such
as a script, notes the `position` first and uses `take_since`.

A long-running command may serve other clients, so turns can nest, and `send` can be called in the
middle of one. The outer turn's positions then have to stay valid; see `is_running`.
"""

from cpython.list cimport PyList_Size

cdef enum:
    # Must match `state.py`.
    HELD_REPLY_MAX_BYTES = 1048576
    # The maximum number of replies to send in one batch.
    REPLY_BATCH_MAX = 1024

cdef extern from "system.h" nogil:
    ssize_t socket_send(int descriptor, const void *data, size_t size)


@cython.final
cdef class Replies:
    """The reply buffer, and the clients that its parts belong to."""

    cdef Buffer buffer
    # The clients with assigned replies, and each reply's end. The first starts at `sent_offset`.
    cdef list clients
    cdef size_t ends[REPLY_BATCH_MAX]
    # The offset up to which replies have been sent or held.
    cdef size_t sent_offset
    # The index in `clients` at which sending starts. It then wraps around.
    cdef int first_to_send
    # Whether requests are being executed, in which case `send` must not clear the buffer.
    cdef bint is_running
    # Set while replies are held until their writes are safe.
    cdef HeldReplies held
    # The output that Python has to send. See `UnsentOutput` in `loop.py`.
    cdef list unsent
    cdef int64_t write_count, output_bytes

    def __init__(self):
        self.clients = []
        self.unsent = []

    def __dealloc__(self):
        free(self.buffer.at)

    def __sizeof__(self):
        return object.__sizeof__(self) + self.buffer.capacity

    # --- turns ------------------------------------------------------------------------------------

    cdef inline ReplyLimits begin_turn(self, SessionBase client, size_t limit) noexcept:
        """Start a client's turn, and return the limits of the outer turn. 0 means no limit."""
        cdef ReplyLimits outer = self.buffer.bounds
        cdef size_t start = self.buffer.size
        self.buffer.bounds.start = start
        self.buffer.bounds.is_exceeded = False
        self.buffer.bounds.enough = start + client.reply_bytes_per_turn_max + 1
        self.buffer.bounds.limit = start + limit if limit else 0
        return outer

    cdef inline bint end_turn(self, ReplyLimits outer) noexcept:
        """Return to the outer turn. Drop the replies and return False if they exceed the limit."""
        cdef bint is_exceeded = self.is_limit_exceeded()
        if is_exceeded:
            self.discard_since(self.buffer.bounds.start)
        self.buffer.bounds = outer
        return not is_exceeded

    cdef inline bint has_room_in_turn(self) noexcept:
        """Return whether the turn's replies are small enough for another request to run."""
        return self.buffer.size < self.buffer.bounds.enough

    cdef inline bint has_limit(self) noexcept:
        return self.buffer.bounds.limit != 0

    cdef inline bint is_limit_exceeded(self) noexcept:
        return self.buffer.bounds.is_exceeded

    # --- adding replies, and taking them back -----------------------------------------------------

    cdef inline int begin_call(self, Call call, SessionBase client, Slice *args) except -1:
        """Prepare a `Call`, which then appends its replies directly."""
        return call.begin(client, args, &self.buffer)

    cdef inline int add_encoded(self, Slice reply) except -1:
        return add(&self.buffer, reply.at, reply.size)

    cdef inline int add_array_header(self, int64_t count) except -1:
        return add_number_line(&self.buffer, c"*", count)

    cdef int add_outbox(self, SessionBase client) except -1:
        """Move the client's push messages to the buffer."""
        for text in client.outbox:
            add(&self.buffer, PyBytes_AS_STRING(text), PyBytes_GET_SIZE(text))
        client.outbox = []
        return 0

    cdef inline size_t position(self) noexcept:
        """Return the offset of the next reply, for use with the methods below."""
        return self.buffer.size

    cdef inline void discard_since(self, size_t start) noexcept:
        self.buffer.size = start

    cdef inline Slice take_slice_since(self, size_t start) noexcept:
        """Remove the latest replies, and return a view that is valid until the next is added."""
        cdef Slice taken = Slice(self.buffer.at + start, self.buffer.size - start)
        self.discard_since(start)
        return taken

    cdef inline bytes take_since(self, size_t start):
        """Remove the latest replies, and return a copy."""
        cdef Slice taken = self.take_slice_since(start)
        return copy_to_bytes(&taken)

    cdef inline void shrink_if_empty(self) noexcept:
        """Free the buffer if it is empty, and an unusually large reply has made it grow."""
        if not self.buffer.size and self.buffer.capacity > RETAINED_BUFFER_BYTES:
            release(&self.buffer)

    # --- assigning replies to clients -------------------------------------------------------------

    cdef inline int client_count(self) except -1:
        """Return the number of assigned replies. A client that has two counts twice."""
        return <int>PyList_Size(self.clients)  # `len` would also change the reference count.

    cdef inline bint is_batch_full(self) except -1:
        return self.client_count() >= REPLY_BATCH_MAX

    cdef int assign_to(self, SessionBase client) except -1:
        """Assign the bytes added since the last call to this client. The batch must not be full."""
        self.ends[self.client_count()] = self.buffer.size
        self.clients.append(client)
        client.has_buffered_reply = True
        return 0

    cdef int assign_push_messages(self, list clients_with_output) except -1:
        """Add and assign these clients' push messages, unless any of the clients needs Python."""
        cdef SessionBase client
        cdef int first = self.client_count()
        if first + len(clients_with_output) > REPLY_BATCH_MAX:
            return 0
        for client in clients_with_output:
            if (not client.core_may_use_socket or client.connection_state >= DRAINING
                    or client.non_resp_handler is not None):
                return 0
            if (client.request_backlog or client.request_stream.has_unparsed_input
                    or client.request_stream.held_input):
                return 0  # The client may have been unblocked, and Python has its next requests.
        # Send messages before replies, so that their receivers can start working sooner.
        self.first_to_send = first
        for client in clients_with_output:
            if client.outbox:
                if client.has_buffered_reply:
                    self.send_in_assigned_order()
                self.add_outbox(client)
                self.assign_to(client)
        clients_with_output.clear()
        return 0

    cdef inline void send_in_assigned_order(self) noexcept:
        """Don't let push messages overtake the replies that were assigned earlier."""
        self.first_to_send = 0

    cdef inline Slice reply_at(self, int index) noexcept:
        """Return the reply of `clients[index]`."""
        cdef size_t start = self.ends[index - 1] if index else self.sent_offset
        return Slice(self.buffer.at + start, self.ends[index] - start)

    # --- sending ----------------------------------------------------------------------------------

    cdef inline bint has_released_replies(self) except -1:
        """Return whether any held replies have become safe to send."""
        return self.held is not None and self.held.is_due()

    cdef inline int send(self) except -1:
        """Send the replies, and clear the buffer unless a request is using it."""
        self._send_or_hold()
        if not self.is_running:
            self._clear()
        return 0

    cdef int send_between_clients(self) except -1:
        """Like `send`, but in the middle of a pass, at a point where no request is running."""
        self._send_or_hold()
        self._clear()
        return 0

    cdef list send_and_take_unsent(self):
        """Like `send`, but return the output that this call couldn't send."""
        cdef list earlier = self.take_unsent()
        try:
            self.send()
            return self.unsent
        finally:
            self.unsent = earlier

    cdef inline list take_unsent(self):
        cdef list taken = self.unsent
        self.unsent = []
        return taken

    cdef int _send_or_hold(self) except -1:
        """Send the released replies, and then send or hold each assigned reply."""
        cdef SessionBase client
        cdef Slice reply
        cdef int index, number
        cdef list clients = self.clients
        cdef int count = <int>len(clients)
        cdef int first = self.first_to_send
        self.clients = []
        self.first_to_send = 0
        if self.held is not None:
            self.held.send(self)
        for number in range(count):
            index = (first + number) % count
            client = <SessionBase>PyList_GetItem(clients, index)
            reply = self.reply_at(index)
            client.has_buffered_reply = False
            if self.held is None or not self.held.hold(client, reply.at, reply.size):
                self.send_to(client, reply)
        if count:
            self.sent_offset = self.ends[count - 1]
        return 0

    cdef inline void _clear(self) noexcept:
        self.sent_offset = 0
        self.buffer.size = 0
        self.shrink_if_empty()

    cdef int send_stream_to_members(self, list clients_with_output) except -1:
        """Send the stream to the other members of a durable shard, ahead of all replies."""
        cdef SessionBase client
        cdef bytes data
        for client in clients_with_output:
            if (client.on_durable_ack is not None and client.outbox and client.core_may_use_socket
                    and client.connection_state != CLOSED
                    and not (client.has_buffered_reply or client.held_reply_bytes)):
                data = b"".join(client.outbox)
                client.outbox = []
                self.send_to(client, bytes_to_slice(data))
        return 0

    cdef inline int send_to(self, SessionBase client, Slice output) except -1:
        """Write to a client's socket, and leave any remainder to Python."""
        cdef size_t sent = 0
        # A client with too many held replies is paused, and only Python can resume it.
        if client.core_may_use_socket and client.held_reply_bytes <= HELD_REPLY_MAX_BYTES:
            if client.tls_codec is None:
                sent = max(0, socket_send(client.descriptor, output.at, output.size))
            else:
                sent = send_encrypted(client, output.at, output.size)
            self.count_write(client, sent)
        return self.leave_remainder(client, output, sent)

    cdef inline void count_write(self, SessionBase client, size_t sent) noexcept:
        self.write_count += 1
        self.output_bytes += sent
        client.sent_bytes += sent

    cdef inline int leave_remainder(self, SessionBase client, Slice output, size_t sent) except -1:
        """If a write was incomplete, leave the rest and all later output to Python."""
        if sent < output.size:
            client.core_may_use_socket = False
            self.unsent.append(
                (client, PyBytes_FromStringAndSize(output.at + sent, output.size - sent)))
        return 0

    cdef Buffer hand_to_threads(self, Buffer spare) except *:
        """Give away the buffer, whose replies the I/O threads will send, and reuse `spare`."""
        cdef Buffer full = self.buffer
        self.clients = []
        self.first_to_send = 0
        self.sent_offset = 0
        self.buffer = spare
        self.buffer.size = 0
        return full


cdef inline bint any_reply_depends_on_data(list clients) except -1:
    """Return whether the reply of any of these clients may have to be held."""
    cdef SessionBase client
    for client in clients:
        if client.reply_depends_on_pass:
            return True
    return False
