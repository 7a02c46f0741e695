"""Listpacks: Redis' encoding for small collections in snapshots, also used for list blocks.

Each element is an integer or a string, preceded by a header that determines its size. The size is
repeated after the element so that a listpack can be traversed backward.
"""

cdef enum:
    # A listpack starts with its size in bytes and its element count, and ends with a terminator.
    LISTPACK_HEADER = 6
    LISTPACK_EXTRA = 7
    LISTPACK_END = 0xFF
    # The lowest first byte of each encoding. Bytes below these encode the integers 0 to 127.
    SHORT_TEXT = 0x80
    SHORT_NUMBER = 0xC0
    TEXT = 0xE0
    LONG_TEXT = 0xF0
    LONG_NUMBER = 0xF1
    LONGEST_NUMBER = 0xF4

# Scratch buffer for the digits of a decoded integer.
cdef char DIGITS[24]


# --- reading --------------------------------------------------------------------------------------


cdef inline int64_t element_size_at(const char *at) noexcept:
    """Return the size of the element that starts at `at`."""
    cdef const unsigned char *head = <const unsigned char *>at
    cdef uint32_t size
    cdef char length[5]
    if head[0] < SHORT_NUMBER:
        return (head[0] & 63) + 2 if head[0] >= SHORT_TEXT else 2
    if head[0] < TEXT:
        return 3
    if head[0] >= LONG_NUMBER:
        return 10 if head[0] == LONGEST_NUMBER else head[0] - LONG_NUMBER + 4
    if head[0] < LONG_TEXT:
        size = (<uint32_t>(head[0] & 15) << 8 | head[1]) + 2
        return size + (1 if size < 128 else 2)
    memcpy(&size, at + 1, 4)
    return <int64_t>size + 5 + write_backlen(<uint64_t>size + 5, length)


cdef inline int64_t element_size_before(const char *end) noexcept:
    """Return the size of the element that ends at `end`."""
    cdef const char *at = end - 1
    cdef int64_t size = at[0] & 127
    while at[0] & 128:
        at -= 1
        size |= <int64_t>(at[0] & 127) << 7 * (end - 1 - at)
    return size + (end - at)


cdef int64_t validated_element_size(const char *at, const char *end) noexcept:
    """Validate an element of an untrusted listpack. Return its size, or 0 if it is corrupt."""
    cdef int64_t size
    cdef int64_t width = 1
    cdef char length[5]
    if end - at < 2 or <unsigned char>at[0] > LONGEST_NUMBER:
        return 0
    if <unsigned char>at[0] == LONG_TEXT and end - at < 6:
        return 0
    size = element_size_at(at)
    while write_backlen(size - width, length) != width:
        width += 1
    return 0 if size > end - at or memcmp(at + size - width, length, width) else size


cdef inline bint is_number(const char *at) noexcept:
    cdef unsigned char head = at[0]
    return head < SHORT_TEXT or SHORT_NUMBER <= head < TEXT or head >= LONG_NUMBER


cdef int64_t number_of(const char *at) noexcept:
    """Return the value of an integer element."""
    cdef const unsigned char *head = <const unsigned char *>at
    cdef int64_t number = head[0]
    cdef int width
    if head[0] >= LONG_NUMBER:
        width = 8 if head[0] == LONGEST_NUMBER else head[0] - LONG_NUMBER + 2
        memcpy(<char *>&number + 8 - width, at + 1, width)
        return number >> 64 - 8 * width  # Sign extension.
    if head[0] >= SHORT_NUMBER:
        number = (head[0] & 31) << 8 | head[1]
        return number - 8192 if number >= 4096 else number
    return number


cdef Slice text_of(const char *at) noexcept:
    """Return an element as a string. For an integer, it is valid until the next one is read."""
    cdef const unsigned char *head = <const unsigned char *>at
    cdef uint32_t size
    cdef Slice text
    if is_number(at):
        text.size = format_digits(DIGITS + sizeof(DIGITS), number_of(at))
        text.at = DIGITS + sizeof(DIGITS) - text.size
    elif head[0] < SHORT_NUMBER:
        text.at = at + 1
        text.size = head[0] & 63
    elif head[0] < LONG_TEXT:
        text.at = at + 2
        text.size = <size_t>(head[0] & 15) << 8 | head[1]
    else:
        memcpy(&size, at + 1, 4)
        text.at = at + 5
        text.size = size
    return text


cdef bint find_elements(bytes data, Slice *elements) noexcept:
    """Locate a listpack's elements. Return False if its header or terminator is corrupt."""
    cdef size_t size = PyBytes_GET_SIZE(data)
    cdef const char *at = PyBytes_AS_STRING(data)
    cdef uint32_t known_size
    if size < LISTPACK_EXTRA or <unsigned char>at[size - 1] != LISTPACK_END:
        return False
    memcpy(&known_size, at, 4)
    elements.at = at + LISTPACK_HEADER
    elements.size = size - LISTPACK_EXTRA
    return known_size == size


cdef inline bint has_element_count(bytes data, uint64_t count) noexcept:
    """Return whether a listpack's header is consistent with `count` elements."""
    cdef uint16_t known
    memcpy(&known, PyBytes_AS_STRING(data) + 4, 2)
    return known == 0xFFFF or known == count


def decode_listpack(bytes data not None):
    cdef Slice elements, text
    cdef const char *at
    cdef const char *end
    cdef int64_t size
    cdef list found = []
    if not find_elements(data, &elements):
        return None
    at = elements.at
    end = elements.at + elements.size
    while at < end:
        size = validated_element_size(at, end)
        if not size:
            return None
        if is_number(at):
            found.append(number_of(at))
        else:
            text = text_of(at)
            found.append(PyBytes_FromStringAndSize(text.at, text.size))
        at += size
    return found if has_element_count(data, len(found)) else None


# --- writing --------------------------------------------------------------------------------------


cdef inline int write_backlen(uint64_t length, char *text) noexcept:
    """Write an element's trailing length field, and return the size of that field."""
    cdef int size = 1
    cdef int index
    # As in Redis, a field of several bytes isn't used for the largest value that would fit.
    while size < 5 and length >= (<uint64_t>1 << 7 * size) - (1 if size > 1 else 0):
        size += 1
    for index in range(size):
        text[size - 1 - index] = <char>(length & 127 | (128 if index < size - 1 else 0))
        length >>= 7
    return size


cdef inline int add_integer(Buffer *buffer, int64_t number) except -1:
    """Append an integer element."""
    cdef int width = 2
    cdef int size
    cdef char *head
    if buffer.capacity - buffer.size < 16:
        reserve(buffer, 16)
    head = buffer.at + buffer.size
    if 0 <= number < 128:
        head[0] = <char>number
        size = 1
    elif -4096 <= number < 4096:
        head[0] = <char>(0xC0 | number >> 8 & 31)
        head[1] = <char>(number & 255)
        size = 2
    else:
        while (width < 8 and not
                -(<int64_t>1 << 8 * width - 1) <= number < <int64_t>1 << 8 * width - 1):
            width = width + 1 if width < 4 else 8
        head[0] = <char>(0xF4 if width == 8 else 0xEF + width)
        size = width + 1
        memcpy(head + 1, &number, width)
    head[size] = <char>size
    buffer.size += size + 1
    return 0


cdef int add_element(Buffer *buffer, const char *at, size_t size) except -1:
    cdef char *head
    cdef int64_t number = 0
    cdef int head_size = 1
    if size <= 20 and parse_int(at, size, &number):
        return add_integer(buffer, number)
    if size + 16 > buffer.capacity - buffer.size:
        reserve(buffer, size + 16)
    head = buffer.at + buffer.size
    if size < 64:
        head[0] = <char>(0x80 | size)
    elif size < 4096:
        head[0] = <char>(0xE0 | size >> 8)
        head[1] = <char>(size & 255)
        head_size = 2
    else:
        head[0] = <char>0xF0
        head_size = 5
        memcpy(head + 1, &size, 4)
    memcpy(head + head_size, at, size)
    size += head_size
    buffer.size += size + write_backlen(size, head + size)
    return 0


def encode_elements(list texts not None):
    cdef Buffer buffer
    cdef bytes text
    cdef list encoded = []
    memset(&buffer, 0, sizeof(buffer))
    try:
        for text in texts:
            buffer.size = 0
            add_element(&buffer, PyBytes_AS_STRING(text), PyBytes_GET_SIZE(text))
            encoded.append(PyBytes_FromStringAndSize(buffer.at, buffer.size))
        return encoded
    finally:
        free(buffer.at)


cdef bytes finish_listpack(Buffer *elements, uint64_t count):
    """Add the terminator to a listpack, fill in its blank header, and return it as bytes."""
    cdef uint32_t size
    cdef uint16_t known = <uint16_t>min(count, 0xFFFF)
    add(elements, b"\xff", 1)
    size = <uint32_t>elements.size
    memcpy(elements.at, &size, 4)
    memcpy(elements.at + 4, &known, 2)
    return PyBytes_FromStringAndSize(elements.at, elements.size)
