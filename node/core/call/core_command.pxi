"""Call a core command from Python. `loop/running.pxi` calls it from the loop."""

cdef Call CACHED_CALL = None


# A command that runs in the core, and that Python can call like any other. This class has no
# docstring, because that would hide the docstrings of the commands.
cdef class CoreCommand:
    cdef CommandFunction run
    cdef public object __doc__
    cdef public bint is_write

    def __init__(self, function):
        module = function.__module__.rpartition(".")[2]
        self.run = <CommandFunction><size_t>IN_CORE[f"{module}.{function.__name__}"]
        self.__doc__ = function.__doc__

    def __call__(self, SessionBase client, list args not None):
        global CACHED_CALL
        cdef Call call = CACHED_CALL
        cdef Buffer replies
        cdef int index
        cdef int count = <int>len(args)
        cdef Slice *slices = <Slice *>malloc(count * sizeof(Slice))
        if slices == NULL:
            raise MemoryError
        # Take the cached `Call`, so that a nested command gets its own.
        CACHED_CALL = None
        memset(&replies, 0, sizeof(Buffer))
        try:
            if call is None:
                call = Call.__new__(Call)
            for index in range(count):
                slices[index].at = PyBytes_AS_STRING(args[index])
                slices[index].size = PyBytes_GET_SIZE(args[index])
            replies.bounds.limit = client.reply_limit_bytes
            call.begin(client, slices, &replies)
            call.reset(count)
            call.is_write = self.is_write
            call.records_events = client.db.effects.has_consumers
            self.run(call)
            if call.has_replacements:
                requests = decode_requests(buffer_to_slice(&call.replacements), args)
                if call.replacements.capacity > RETAINED_BUFFER_BYTES:
                    release(&call.replacements)
                client.db.effects.propagate_instead(client.db.index, *requests)
            if replies.bounds.is_exceeded:
                return client.reject_oversized_reply()
            return PyBytes_FromStringAndSize(replies.at, replies.size)
        finally:
            free(replies.at)
            free(slices)
            CACHED_CALL = call


def in_core(function):
    """Declare that a command runs in the core. See `call.py`."""
    return CoreCommand(function)
