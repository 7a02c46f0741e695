"""Stream nodes, which have the same format and boundaries as in Redis.

Node boundaries are visible to clients, because "MAXLEN ~" removes whole nodes and snapshots contain
them. A block holds a listpack without its header and its first two integers, which are kept in
`IdBlock`. It starts with the field names of the first entry, followed by the entries. Entries with
those same fields store only their values, and deleted entries remain in place.
"""

cdef enum:
    DELETED = 1
    SAME_FIELDS = 2

cdef struct StreamEntry:
    StreamId id
    # The start of the entry, and the start of its fields and values (or of just its values).
    const char *at
    const char *texts
    int64_t count, flags


# --- reading --------------------------------------------------------------------------------------


cdef inline const char *next_element(const char *at, const char *end) noexcept:
    """Return the start of the next element, or NULL if there is no element at `at`."""
    return NULL if at == NULL or at >= end else at + element_size_at(at)


cdef inline const char *next_number(const char *at, const char *end, int64_t *number) noexcept:
    """Read an integer and return the start of the next element, or NULL if there is no integer."""
    if at == NULL or at >= end or not is_number(at):
        return NULL
    if <unsigned char>at[0] < SHORT_TEXT:
        number[0] = at[0]
        return at + 2
    number[0] = number_of(at)
    return at + element_size_at(at)


cdef const char *read_entry(IdBlock *node, const char *at, StreamEntry *entry) noexcept:
    """Read an entry and return the start of the next one, or NULL if it is corrupt."""
    cdef const char *end = node.at + node.size
    cdef uint64_t milliseconds = <uint64_t>(node.first >> 64)
    cdef uint64_t sequence = <uint64_t>node.first
    cdef int64_t number = 0
    cdef int64_t texts
    entry.at = at
    at = next_number(at, end, &entry.flags)
    at = next_number(at, end, &number)
    milliseconds += <uint64_t>number
    at = next_number(at, end, &number)
    sequence += <uint64_t>number
    entry.id = <StreamId>(<StreamId>milliseconds << 64 | sequence)
    if at != NULL and entry.flags & SAME_FIELDS:
        next_number(node.at, end, &number)
        texts = number
    else:
        at = next_number(at, end, &number)
        texts = 2 * number
    if at == NULL or not 0 <= number <= end - at:
        return NULL
    entry.count = number
    entry.texts = at
    for _ in range(texts):
        at = next_element(at, end)
    at = next_number(at, end, &number)
    return at if number == elements_of(entry) else NULL


cdef inline int64_t elements_of(StreamEntry *entry) noexcept:
    """Return the number of listpack elements in an entry, excluding the trailing count."""
    return entry.count + 3 if entry.flags & SAME_FIELDS else 2 * entry.count + 4


cdef const char *entry_before(const char *at) noexcept:
    """Return the start of the entry that ends at `at`, using its trailing element count."""
    at -= element_size_before(at)
    for _ in range(number_of(at)):
        at -= element_size_before(at)
    return at


cdef void drop_last_deleted(IdBlock *node) noexcept:
    """Remove the last entry, which must already be deleted."""
    cdef const char *end = node.at + node.size
    cdef const char *element_count = end - element_size_before(end)
    node.elements -= <uint32_t>number_of(element_count) + 1
    node.size = <uint32_t>(entry_before(end) - node.at)
    node.start = min(node.start, node.size)
    node.deleted -= 1


cdef tuple fields_of(IdBlock *node, StreamEntry *entry):
    cdef const char *name = node.at + element_size_at(node.at)
    cdef const char *at = entry.texts
    cdef Slice text
    cdef list fields = []
    for _ in range(entry.count):
        if entry.flags & SAME_FIELDS:
            text = text_of(name)
            fields.append(copy_to_bytes(&text))
            name += element_size_at(name)
        else:
            text = text_of(at)
            fields.append(copy_to_bytes(&text))
            at += element_size_at(at)
        text = text_of(at)
        fields.append(copy_to_bytes(&text))
        at += element_size_at(at)
    return tuple(fields)


cdef int add_entry(Buffer *buffer, IdBlock *node, StreamEntry *entry, int64_t size) except -1:
    """Start an array reply with an entry's ID and a nested array of its fields and values."""
    cdef const char *name = node.at + element_size_at(node.at)
    cdef const char *at = entry.texts
    cdef Slice text
    add_number_line(buffer, c"*", size)
    add_stream_id(buffer, entry.id)
    add_number_line(buffer, c"*", 2 * entry.count)
    for _ in range(entry.count):
        if entry.flags & SAME_FIELDS:
            text = text_of(name)
            name += element_size_at(name)
        else:
            text = text_of(at)
            at += element_size_at(at)
        add_bulk(buffer, text.at, text.size)
        text = text_of(at)
        add_bulk(buffer, text.at, text.size)
        at += element_size_at(at)
    return 0


cdef int stream_id_text(char *end, StreamId entry_id) noexcept:
    """Format an ID so that it ends just before `end`, and return its length."""
    cdef int size = format_unsigned_digits(end, <uint64_t>entry_id) + 1
    end[-size] = c"-"
    return size + format_unsigned_digits(end - size, <uint64_t>(entry_id >> 64))


cdef int add_stream_id(Buffer *buffer, StreamId entry_id) except -1:
    cdef char text[48]
    cdef int size = stream_id_text(text + 48, entry_id)
    return add_bulk(buffer, text + 48 - size, size)


# --- writing --------------------------------------------------------------------------------------


cdef inline int encode_field_names(Buffer *text, const Slice *args, int count) except -1:
    """Append the start of a node: the number of fields, their names, and a zero."""
    cdef int index
    add_integer(text, count // 2)
    for index in range(0, count, 2):
        add_element(text, args[index].at, args[index].size)
    return add_integer(text, 0)


cdef inline int encode_stream_entry(Buffer *text, StreamId entry_id, StreamId node_id,
                                    const Slice *args, int count, bint has_same_fields) except -1:
    """Append an entry for the node with the given ID, and return its number of elements."""
    cdef int index
    # As in `elements_of`, this excludes the last element, which stores it.
    cdef int element_count = count // 2 + 3 if has_same_fields else count + 4
    add_integer(text, SAME_FIELDS if has_same_fields else 0)
    add_integer(text, <int64_t>(<uint64_t>(entry_id >> 64) - <uint64_t>(node_id >> 64)))
    add_integer(text, <int64_t>(<uint64_t>entry_id - <uint64_t>node_id))
    if has_same_fields:
        for index in range(1, count, 2):
            add_element(text, args[index].at, args[index].size)
    else:
        add_integer(text, count // 2)
        for index in range(count):
            add_element(text, args[index].at, args[index].size)
    add_integer(text, element_count)
    return element_count + 1


cdef inline void append_to_stream_node(IdBlock *node, Buffer *text, int element_count) noexcept:
    """Append encoded elements that contain one entry. The node must have room for them."""
    memcpy(node.at + node.size, text.at, text.size)
    node.size += <uint32_t>text.size
    node.elements += element_count
    node.count += 1


# --- size and validation --------------------------------------------------------------------------


cdef size_t listpack_size(IdBlock *node) noexcept:
    """Return the size of a node when encoded as a listpack."""
    return LISTPACK_EXTRA + number_size(node.count) + number_size(node.deleted) + node.size


cdef inline int number_size(int64_t number) noexcept:
    """Return the size of an entry count when encoded as a listpack element."""
    if number < 128:
        return 2
    if number < 4096:
        return 3
    if number < 1 << 15:
        return 4
    return 6


cdef bint check_node(IdBlock *node) noexcept:
    """Validate a node's structure and count its entries. Its elements must be well-formed."""
    cdef const char *end = node.at + node.size
    cdef const char *at = node.at
    cdef StreamEntry entry
    cdef StreamId highest = 0
    cdef int64_t names = 0
    at = next_number(node.at, end, &names)
    if at == NULL or not 0 <= names <= end - at:
        return False
    node.elements = <uint32_t>names + 2
    for _ in range(names):
        at = next_element(at, end)
    at = next_number(at, end, &names)
    if at == NULL or names:
        return False
    node.start = <uint32_t>(at - node.at)
    while at != end:
        at = read_entry(node, at, &entry)
        # Flags are modified in place, so they must use the one-byte encoding.
        if (at == NULL or entry.flags & ~3 or entry.at[0] != entry.flags
                or (entry.id <= highest if highest else entry.id < node.first)):
            return False
        highest = entry.id
        node.elements += <uint32_t>elements_of(&entry) + 1
        if entry.flags & DELETED:
            node.deleted += 1
            if not node.count:
                node.start = <uint32_t>(at - node.at)
        else:
            node.count += 1
    return node.count + node.deleted > 0
