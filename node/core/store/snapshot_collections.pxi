"""Read and write small lists, sets, sorted sets and hashes in the RDB format.

The results equal those of `values_read.py` and `values_write.py` in `formats/rdb/`, which handle
all other values. The input is untrusted. The readers here return None for anything incomplete,
unusual or corrupt, and Python then reads the same bytes and reports any error.
"""

cdef enum:
    TYPE_SET = 2
    TYPE_HASH = 4
    TYPE_INTSET = 11
    TYPE_HASH_LISTPACK = 16
    TYPE_ZSET_LISTPACK = 17
    TYPE_QUICKLIST = 18
    TYPE_SET_LISTPACK = 20
    QUICKLIST_NODE_LISTPACK = 2
    INTSET_HEADER = 8
    # The limits of a small collection, which is read or written in one step.
    SMALL_COLLECTION_BYTES = 16384
    SMALL_COLLECTION_COUNT = 512


# --- reading --------------------------------------------------------------------------------------


cdef Collection read_small_collection(
        int type_number, const unsigned char **at, const unsigned char *end, EncodingLimits limits,
        RdbScratch *scratch):
    """Read a non-empty collection."""
    cdef Slice body
    if type_number == TYPE_SET or type_number == TYPE_HASH:
        return read_counted_members(type_number, at, end, limits, scratch)
    if type_number == TYPE_QUICKLIST:
        if read_length(at, end) != 1 or read_length(at, end) != QUICKLIST_NODE_LISTPACK:
            return None
    elif type_number not in (
            TYPE_INTSET, TYPE_HASH_LISTPACK, TYPE_ZSET_LISTPACK, TYPE_SET_LISTPACK):
        return None
    if not read_rdb_string(at, end, &scratch.text, &body) or body.size > SMALL_COLLECTION_BYTES:
        return None
    if type_number == TYPE_INTSET:
        return set_from_intset(body, limits)
    return collection_from_listpack(type_number, copy_to_bytes(&body), limits)


cdef Collection read_counted_members(
        int type_number, const unsigned char **at, const unsigned char *end, EncodingLimits limits,
        RdbScratch *scratch):
    cdef int64_t index
    cdef int64_t count = read_length(at, end)
    cdef Slice name, text
    cdef Members value
    if not 0 < count <= SMALL_COLLECTION_COUNT:
        return None
    if type_number == TYPE_HASH:
        value = HashValue(limits)
    else:
        value = SetValue(limits)
        if count > max(limits.set_max_intset_entries, limits.set_max_listpack_entries):
            value.encoding_id = HASHTABLE
    for index in range(count):
        if not read_rdb_string(at, end, &scratch.text, &name):
            return None
        if type_number == TYPE_SET:
            (<SetValue>value).insert(name)
        elif read_rdb_string(at, end, &scratch.field_value, &text):
            (<HashValue>value).set_field(name, text, keeps_ttl=False)
        if value.size != index + 1 or value.used_bytes > SMALL_COLLECTION_BYTES:
            return None
    return value


cdef Collection set_from_intset(Slice body, EncodingLimits limits):
    cdef SetValue value = SetValue(limits)
    cdef uint32_t width = 0
    cdef uint32_t count = 0
    cdef uint32_t index
    cdef int64_t number = 0
    cdef int64_t previous = 0
    if body.size <= INTSET_HEADER:
        return None
    memcpy(&width, body.at, 4)
    memcpy(&count, body.at + 4, 4)
    if (width not in (2, 4, 8) or body.size - INTSET_HEADER != <uint64_t>width * count
            or <int64_t>count > limits.set_max_intset_entries):
        return None
    for index in range(count):
        memcpy(<char *>&number + 8 - width, body.at + INTSET_HEADER + index * width, width)
        number >>= 64 - 8 * width  # Sign extension.
        if index and number <= previous:
            return None
        value._add_number(number)
        previous = number
    return value


cdef Collection collection_from_listpack(int type_number, bytes listpack, EncodingLimits limits):
    cdef Slice elements
    cdef int64_t count = 0
    cdef int64_t size
    cdef size_t offset = 0
    cdef ListValue items
    if type_number == TYPE_QUICKLIST:
        items = ListValue((), limits)
        return items if add_listpack(items, listpack) and items.size else None
    if not find_elements(listpack, &elements):
        return None
    while offset < elements.size:
        size = validated_element_size(elements.at + offset, elements.at + elements.size)
        if not size:
            return None
        offset += size
        count += 1
    if not count or not has_element_count(listpack, count):
        return None
    if type_number == TYPE_SET_LISTPACK:
        return set_from_elements(elements.at, count, limits)
    if count % 2:
        return None
    if type_number == TYPE_HASH_LISTPACK:
        return hash_from_elements(elements.at, count // 2, limits)
    return zset_from_elements(elements.at, count // 2, limits)


cdef Collection set_from_elements(const char *at, int64_t count, EncodingLimits limits):
    cdef SetValue value = SetValue(limits)
    if not limits.has_listpack_sets or count > limits.set_max_listpack_entries:
        return None
    value.encoding_id = LISTPACK
    while value.size < count:
        if value.has_member(text_of(at)):
            return None
        value._add_text(text_of(at))
        at += element_size_at(at)
    return value


cdef Collection hash_from_elements(const char *at, int64_t count, EncodingLimits limits):
    cdef HashValue value = HashValue(limits)
    cdef char digits[24]
    cdef Slice field, text
    cdef Member member
    if count > limits.hash_max_listpack_entries:
        value.encoding_id = HASHTABLE
    while value.size < count:
        field = text_of(at)
        if is_number(at):  # Reading the value may overwrite the digits.
            field.at = <const char *>memcpy(digits, field.at, field.size)
        at += element_size_at(at)
        text = text_of(at)
        at += element_size_at(at)
        if value.find(field, &member):
            return None
        value._add(&member, &field, NO_EXPIRY, &text)
        value._split_if_full(member.bucket)
    return value


cdef Collection zset_from_elements(const char *at, int64_t count, EncodingLimits limits):
    cdef ZSetValue value = ZSetValue(None, limits)
    cdef ScoredMember members[BLOCK_MAX]
    cdef ScoredMember *member
    cdef char digits[BLOCK_MAX][24]
    cdef int64_t index, other
    if count > BLOCK_MAX:
        return None
    for index in range(count):
        member = &members[index]
        member.text = text_of(at)
        if is_number(at):
            member.text.at = <const char *>memcpy(digits[index], member.text.at, member.text.size)
        member.hash = member_hash(&member.text)
        at += element_size_at(at)
        if is_number(at):
            member.score = <double>number_of(at)
        elif not read_double(text_of(at), &member.score):
            return None
        at += element_size_at(at)
        for other in range(index):
            if members[other].hash == member.hash:
                return None  # Almost certainly a duplicate.
        if index and (member.score < members[index - 1].score or (
                member.score == members[index - 1].score
                and compare_slices(&member.text, &members[index - 1].text) < 0)):
            return None
    value._build(members, count)
    value.is_compact = count <= limits.zset_max_listpack_entries
    return value


def decode_small_collection(bytes data not None, size_t end, EncodingLimits limits not None):
    cdef const unsigned char *start = <const unsigned char *>PyBytes_AS_STRING(data)
    cdef const unsigned char *at = start + 1
    cdef RdbScratch scratch
    if not 0 < end <= <size_t>PyBytes_GET_SIZE(data):
        return None
    memset(&scratch, 0, sizeof(scratch))
    try:
        return read_small_collection(start[0], &at, start + end, limits, &scratch)
    finally:
        free_rdb_scratch(&scratch)


# --- writing --------------------------------------------------------------------------------------


cdef int small_collection_type(value) except -1:
    """Return the RDB type that `add_small_collection` writes for a value, or 0 if it can't."""
    if not isinstance(value, Collection) or (<Collection>value).used_bytes > SMALL_COLLECTION_BYTES:
        return 0
    cdef uint32_t kind = (<Collection>value).kind()
    if kind == HASH and not (<HashValue>value).volatile_count:
        return TYPE_HASH if (<HashValue>value).encoding_id == HASHTABLE else TYPE_HASH_LISTPACK
    if kind == SET and (<SetValue>value).size:
        return TYPE_INTSET if (<SetValue>value).encoding_id == INTSET else TYPE_SET
    if kind == ZSET and (<ZSetValue>value).is_compact and (<ZSetValue>value).size:
        return TYPE_ZSET_LISTPACK
    if kind == LIST and 0 < (<ListValue>value).text_bytes <= NODE_BYTES - LISTPACK_HEADER:
        return TYPE_QUICKLIST
    return 0


cdef int add_small_collection(
        Buffer *buffer, int type_number, value, size_t longest, encode) except -1:
    cdef Buffer body
    cdef bytes text
    memset(&body, 0, sizeof(body))
    try:
        if type_number == TYPE_SET or type_number == TYPE_HASH:
            add_rdb_length(buffer, (<Members>value).size)
            text = encode_members_as_rdb(value, longest, encode, 0, INT64_MAX)[0]
            return add(buffer, PyBytes_AS_STRING(text), PyBytes_GET_SIZE(text))
        if type_number == TYPE_QUICKLIST:
            add_rdb_length(buffer, 1)
            add_rdb_length(buffer, QUICKLIST_NODE_LISTPACK)
            text = encode_quicklist_nodes(value, INT64_MAX, 0, 1)[0][0][1]
        elif type_number == TYPE_INTSET:
            text = intset_of(<SetValue>value, &body)
        elif type_number == TYPE_HASH_LISTPACK:
            text = listpack_of_hash(<HashValue>value, &body)
        else:
            text = listpack_of_zset(<ZSetValue>value, &body)
        return add_value_string(buffer, bytes_to_slice(text), longest, encode)
    finally:
        free(body.at)


cdef bytes intset_of(SetValue value, Buffer *body):
    cdef int64_t index
    # The set itself stays wide after its large members have been removed.
    cdef int64_t number = max(~value._number_at(0), value._number_at(value.size - 1))
    cdef uint32_t header[2]
    if number <= 0x7FFF:
        header[0] = 2
    elif number <= 0x7FFFFFFF:
        header[0] = 4
    else:
        header[0] = 8
    header[1] = <uint32_t>value.size
    add(body, <char *>header, INTSET_HEADER)
    for index in range(value.size):
        number = value._number_at(index)
        add(body, <char *>&number, header[0])
    return PyBytes_FromStringAndSize(body.at, body.size)


cdef bytes listpack_of_hash(HashValue value, Buffer *body):
    cdef MemberIterator walk = MemberIterator(0, 0)
    cdef Member member
    add(body, b"\0\0\0\0\0\0", LISTPACK_HEADER)
    while value.next(&walk, &member):
        add_element(body, member.text.at, member.text.size)
        add_element(body, member.value.at, member.value.size)
    return finish_listpack(body, 2 * value.size)


cdef bytes listpack_of_zset(ZSetValue value, Buffer *body):
    cdef MemberLocation location = value._locate_rank(0)
    cdef char digits[DOUBLE_LENGTH_MAX]
    cdef int64_t index
    cdef double score
    cdef Slice name
    add(body, b"\0\0\0\0\0\0", LISTPACK_HEADER)
    for index in range(value.size):
        name = value._text(&location)
        score = value._score(&location)
        add_element(body, name.at, name.size)
        # Like `format_double_for_listpack`.
        if 1 <= fabs(score) <= 4611686018427387904.0 and score == <int64_t>score:
            add_integer(body, <int64_t>score)
        elif score == floor(score) and not 4611686018427387904.0 < fabs(score) < INFINITY:
            add_element(body, digits, write_double(digits, score))
        else:
            add_element(body, digits, snprintf(digits, DOUBLE_LENGTH_MAX, b"%.17g", score))
        value._step(&location, 1)
    return finish_listpack(body, 2 * value.size)


def encode_small_collection(value, size_t longest, encode):
    cdef int type_number = small_collection_type(value)
    cdef Buffer buffer
    if not type_number:
        return None
    memset(&buffer, 0, sizeof(buffer))
    try:
        add_small_collection(&buffer, type_number, value, longest, encode)
        return type_number, PyBytes_FromStringAndSize(buffer.at, buffer.size)
    finally:
        free(buffer.at)
