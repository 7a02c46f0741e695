"""The sockets that are ready, and the input that the loop reads from them.

Each event of a pass ends in one of three ways:

* The loop reads the socket and runs the requests. If the last one is incomplete, `keep_partial`
  may store its start in the session.
* `leave_event` lets Python read the socket itself.
* `hand_to_python` passes on input that has been read, but that the loop can't run. The loop then
  doesn't serve that client until Python has taken the input, which preserves its order.
"""

from cpython.bytearray cimport PyByteArray_FromStringAndSize, PyByteArray_Resize
from cpython.exc cimport PyErr_CheckSignals, PyErr_SetFromErrno
from libc.errno cimport EINTR, errno

cdef enum:
    READ_BYTES = 65536
    # A single request of up to this size is read in one pass, if all of it has arrived.
    LONG_READ_BYTES = 262144
    # The loop collects a request that spans several reads up to this size, which is the lowest
    # value of `proto-max-bulk-len` and `client-query-buffer-limit`.
    PARTIAL_INPUT_MAX_BYTES = 1048576
    # The maximum number of sockets to serve in one pass.
    EVENTS_MAX = 1024
    # The event that `SocketPoller` reports for a socket with input.
    READABLE = 1

cdef extern from "system.h" nogil:
    ctypedef union epoll_data_t:
        int fd
    cdef struct epoll_event:
        uint32_t events
        epoll_data_t data
    int epoll_wait(int poller, epoll_event *events, int count, int milliseconds)
    int sched_yield()
    ssize_t socket_receive(int descriptor, void *data, size_t size)
    bint would_block()


@cython.final
cdef class Inputs:
    """The events and the read buffer of a pass, and the input that is left for Python."""

    cdef epoll_event events[EVENTS_MAX]
    # The data of the latest `receive`.
    cdef char arrived[LONG_READ_BYTES]
    # The work to hand back to Python after this pass. See `PendingWork` in `loop.py`.
    cdef list unhandled_events, unfinished
    # The start of the input of every `READS_PER_HOT_KEY_SAMPLE`th read, to detect hot keys.
    cdef list hot_key_samples
    cdef int reads_until_sample
    cdef int64_t read_count, input_bytes
    # Whether `keep_partial` is enabled.
    cdef bint keeps_partial_input

    def __init__(self):
        self.unhandled_events = []
        self.unfinished = []
        self.hot_key_samples = []

    # --- events -----------------------------------------------------------------------------------

    cdef int wait(self, DataPlaneBase plane, int64_t wait_ns) except -1:
        """Wait for socket events and return their number."""
        cdef int count
        cdef int wait_ms = <int>((wait_ns + 999999) // 1000000)
        if plane.epoll_fd < 0:
            return self.set_events(plane.poll(wait_ns / 1e9))
        with nogil:
            count = epoll_wait(plane.epoll_fd, self.events, EVENTS_MAX, wait_ms)
        if count < 0 and errno != EINTR:
            PyErr_SetFromErrno(OSError)
        PyErr_CheckSignals()
        return max(count, 0)

    cdef int poll_until(self, DataPlaneBase plane, int64_t deadline_ns) except -1:
        """Busy-poll for events and return their number."""
        cdef int count = 0
        while not count and now_ns() < deadline_ns:
            sched_yield()  # The peer may need this CPU.
            count = self.wait(plane, 0)
        return count

    cdef int set_events(self, list events) except -1:
        """Use the (descriptor, event) pairs that Python has polled, and return their number."""
        cdef int index
        cdef int count = min(<int>len(events), EVENTS_MAX)
        for index in range(count):
            self.events[index].data.fd, self.events[index].events = events[index]
        return count

    cdef inline int descriptor_at(self, int index) noexcept:
        return self.events[index].data.fd

    cdef inline SessionBase client_at(self, int index, list clients):
        """Return the client for an event, or None if the core can't serve it."""
        cdef int descriptor = self.descriptor_at(index)
        if self.events[index].events != READABLE or descriptor >= len(clients):
            return None
        cdef SessionBase client = <SessionBase>PyList_GetItem(clients, descriptor)
        if client is None or not may_serve(client):
            return None
        return client

    # --- reading ----------------------------------------------------------------------------------

    cdef inline ssize_t receive(self, int descriptor, size_t size) noexcept:
        """Read up to `size` bytes into `arrived`. Return their number, 0 on EOF, or -1."""
        return socket_receive(descriptor, self.arrived, min(size, <size_t>LONG_READ_BYTES))

    cdef size_t receive_more(self, int descriptor) noexcept:
        """Append to a read of `READ_BYTES`, and return the added size. Errors are ignored."""
        cdef ssize_t size = socket_receive(
            descriptor, self.arrived + READ_BYTES, LONG_READ_BYTES - READ_BYTES)
        return max(size, 0)

    cdef inline int count_read(self, SessionBase client, const char *data, size_t size) except -1:
        """Add a client's input to the statistics."""
        self.read_count += 1
        self.input_bytes += size
        client.received_bytes += size
        self.reads_until_sample -= 1
        if self.reads_until_sample < 0 and client.on_durable_ack is None:
            self.reads_until_sample = READS_PER_HOT_KEY_SAMPLE - 1
            self.hot_key_samples.append(
                PyBytes_FromStringAndSize(data, min(size, HOT_KEY_SAMPLE_BYTES_MAX)))
        return 0

    cdef bint keep_partial(
            self, Requests parser, SessionBase client, Slice rest, bytearray owner) except -1:
        """Keep input that is the start of one request, and ends inside an argument.

        `owner` contains exactly that input, or is None. Each parse completes an argument, so
        `ARGS_MAX` also bounds the work for input that trickles in.
        """
        if not self.keeps_partial_input or HEAP.is_out_of_memory:
            return False
        cdef size_t missing_bytes = parser.count_missing_bytes(rest)
        if not missing_bytes or rest.size + missing_bytes > PARTIAL_INPUT_MAX_BYTES:
            return False
        if client.current_wait is not None or client.connection_state:
            return False
        client.partial_input = owner or PyByteArray_FromStringAndSize(rest.at, rest.size)
        client.wanted_input_bytes = rest.size + missing_bytes
        return True

    # --- work for Python --------------------------------------------------------------------------

    cdef inline int leave_event(self, int index) except -1:
        """Let Python handle an event."""
        self.unhandled_events.append((self.descriptor_at(index), self.events[index].events))
        return 0

    cdef int leave_readable(self, int descriptor) except -1:
        """Let Python read a socket again, so that it sees an EOF or an error itself."""
        self.unhandled_events.append((descriptor, READABLE))
        return 0

    cdef int hand_to_python(self, SessionBase client, bytes reply, Slice rest) except -1:
        """Hand a client's remaining input to Python. `reply` is None if nothing has run yet."""
        client.is_handed_to_python = True
        self.unfinished.append((client, reply, copy_to_bytes(&rest)))
        return 0

    cdef inline bint has_work_for_python(self) except -1:
        return self.unhandled_events or self.unfinished

    cdef inline bint may_read(self) except -1:
        """Return False if there is no memory, and input would pile up until Python rejects it."""
        return not (HEAP.is_out_of_memory and self.unfinished)

    cdef inline list take_unhandled_events(self):
        cdef list taken = self.unhandled_events
        self.unhandled_events = []
        return taken

    cdef inline list take_unfinished(self):
        cdef SessionBase client
        cdef list taken = self.unfinished
        for client, _, _ in taken:
            client.is_handed_to_python = False
        self.unfinished = []
        return taken


cdef inline bint may_serve(SessionBase client) except -1:
    """Return whether the core can execute this client's input directly."""
    if client.partial_input is not None and HEAP.is_out_of_memory:
        return False  # Python rejects a large request that it has no memory for.
    if not client.core_may_use_socket or client.current_wait is not None:
        return False
    if client.request_backlog or client.has_input_in_stream or client.is_handed_to_python:
        return False  # Python has earlier input.
    return not client.outbox and client.held_reply_bytes <= HELD_REPLY_MAX_BYTES


cdef bytearray add_partial_input(SessionBase client, const char *data, size_t size):
    """Append to `partial_input`. Once it is worth parsing again, take and return all of it."""
    cdef bytearray collected = client.partial_input
    cdef size_t start = len(collected)
    PyByteArray_Resize(collected, start + size)
    memcpy(PyByteArray_AS_STRING(collected) + start, data, size)
    if start + size < client.wanted_input_bytes:
        return None
    client.partial_input = None
    return collected
