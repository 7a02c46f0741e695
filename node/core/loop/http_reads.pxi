"""A fast path for key reads over other protocols, such as HTTP, that bypasses their parser."""

cdef enum:
    # The longest key that `try_fast_key_read` reads.
    KEY_LENGTH_MAX = 250


cdef bint try_fast_key_read(Loop loop, SessionBase client, const char *data, size_t size) except -1:
    """Answer a non-RESP request if it is a simple key read. Return whether it was."""
    cdef bytes before = client.non_resp_read_fast_path[0]
    cdef bytes after = client.non_resp_read_fast_path[1]
    cdef const char *key = data + PyBytes_GET_SIZE(before)
    cdef ssize_t key_bytes = size - PyBytes_GET_SIZE(before) - PyBytes_GET_SIZE(after)
    cdef size_t start = loop.replies.position()
    cdef char text[1024]
    cdef const char *at = text
    cdef CommandEntry *found
    cdef Buffer request
    cdef ssize_t index
    if (not 0 < key_bytes <= KEY_LENGTH_MAX
            or memcmp(data, PyBytes_AS_STRING(before), key - data)
            or memcmp(key + key_bytes, PyBytes_AS_STRING(after), PyBytes_GET_SIZE(after))):
        return False
    for index in range(key_bytes):
        # Any other character might need URL decoding.
        if not (c"a" <= key[index] | 32 <= c"z" or c"-" <= key[index] <= c":"
                or key[index] == c"_"):
            return False
    memset(&request, 0, sizeof(request))
    request.capacity = sizeof(text)
    request.at = text
    add(&request, b"*2\r\n$3\r\nGET\r\n", 13)
    add_bulk(&request, key, key_bytes)
    found = loop.find_command(loop.parse_request(&at, text + request.size))
    # The gate may postpone or forward a request, which only the full handler supports. If memory is
    # full, `run_pipeline` evicts keys.
    if found == NULL or not can_skip_gate(
            loop, client, <CommandBase>found.command, 2, MEMORY_CHECK):
        return False
    # In a migrating slot, the key might disappear between the two requests.
    if loop.served is not None and not loop.served[slot_of(key, key_bytes)] & SERVES_ALL:
        return False
    add(&request, b"*2\r\n$4\r\nPTTL\r\n", 14)
    add_bulk(&request, key, key_bytes)
    loop.run_pipeline(client, text, request.size)
    replies = loop.replies.take_since(start)
    response = client.non_resp_read_fast_path[2](replies)
    if response is None:
        return False
    loop.add_python_reply(client, response)
    return True
