"""The arguments and replies of a core command. See `call.py` for documentation."""

# Python's `abs` would box every number.
from libc.stdlib cimport llabs as abs

from ..errors import CommandError, INCREMENT_OVERFLOW, NOT_A_FLOAT, NOT_AN_INTEGER

from ..values.conditions import is_digest_of as digest_fits

cdef int64_t INTEGER_MINIMUM = NO_END, INTEGER_MAXIMUM = 9223372036854775807


cdef inline int64_t integer_in(Word text) except? -1:
    cdef int64_t number = 0
    if not parse_int(text.at, text.size, &number):
        raise NOT_AN_INTEGER
    return number


cdef inline int64_t size_of(Word text) noexcept:
    return text.size


cdef inline bint is_integer(Word text) noexcept:
    cdef int64_t number = 0
    return parse_int(text.at, text.size, &number)


cdef inline bint is_double(Word text) except -1:
    cdef double number = 0
    return read_double(text, &number)


cdef inline bytes bytes_of(Word text):
    return PyBytes_FromStringAndSize(text.at, text.size)


# The buffer for the result of `integer_text`.
cdef char INTEGER_TEXT[24]


cdef inline Word integer_text(int64_t number) noexcept:
    cdef Word text
    text.size = digits(INTEGER_TEXT + 24, number)
    text.at = INTEGER_TEXT + 24 - text.size
    return text


cdef inline Word part_of(Word text, int64_t start, int64_t stop) noexcept:
    text.at, text.size = text.at + start, stop - start
    return text


cdef inline int64_t byte_at(Word text, int64_t place) noexcept:
    return <unsigned char>text.at[place] if <size_t>place < text.size else 0


cdef inline int set_byte(Word text, int64_t place, int64_t byte) except -1:
    if <size_t>place >= text.size:
        raise IndexError(place)
    (<char *>text.at)[place] = <char>byte
    return 0


cdef inline bint is_same(Word one, Word other) noexcept:
    return one.size == other.size and not memcmp(one.at, other.at, one.size)


cdef bint is_digest_of(Word expected, Word text) except -1:
    return digest_fits(object_of(&expected), object_of(&text))


cdef class Words:
    cdef Word *words
    cdef readonly int count
    cdef Buffer *replies
    cdef Store store
    cdef readonly SessionBase client
    cdef readonly bint is_resp3
    cdef readonly int64_t now_ms
    cdef const char *null
    cdef size_t null_size
    # Encoded commands to be propagated instead of the request.
    cdef Buffer others
    cdef bint has_others
    # Whether changes have consumers, and whether any of them needs the changed keys.
    cdef bint is_heard, is_observed
    # The indexes of the arguments saved by `choose`.
    cdef int *choice
    cdef int choice_room
    cdef readonly int chosen_count

    def __dealloc__(self):
        free(self.others.at)
        free(self.choice)

    # --- arguments --------------------------------------------------------------------------------

    cdef inline Word word(self, int index) noexcept:
        return self.words[index]

    cdef inline bint is_word(self, int index, const char *upper) noexcept:
        return is_word(&self.words[index], upper)

    cdef inline int64_t integer(self, int index) except? -1:
        return integer_in(self.words[index])

    cdef inline int64_t natural(self, int index) noexcept:
        cdef int64_t number = 0
        if not parse_int(self.words[index].at, self.words[index].size, &number) or number < 0:
            return -1
        return number

    cdef double number(self, int index) except? -1:
        cdef double number = 0
        if not read_double(self.words[index], &number):
            raise NOT_A_FLOAT
        return number

    cdef inline int64_t sum(self, int64_t one, int64_t other) except? -1:
        if not add_numbers(&one, other):
            raise INCREMENT_OVERFLOW
        return one

    cdef int64_t time_us(self) except? -1:
        if self.store.clock.is_of_system and not self.store.clock.is_embedded:
            return unix_time_ns() // 1000 + self.store.clock.ahead_ms * 1000
        return self.store.clock.unix_time_us()

    cdef inline int choose(self, int index) except -1:
        cdef int room = 2 * self.choice_room + 16
        cdef int *choice
        if self.chosen_count == self.choice_room:
            choice = <int *>realloc(self.choice, room * sizeof(int))
            if choice == NULL:
                raise MemoryError
            self.choice, self.choice_room = choice, room
        self.choice[self.chosen_count] = index
        self.chosen_count += 1
        return 0

    cdef inline Word chosen(self, int position) noexcept:
        return self.words[self.choice[position]]

    cdef int refuse(self, const char *text, int index) except -1:
        raise CommandError(<bytes>text + object_of(&self.words[index]).partition(b"\0")[0])

    cdef inline int64_t draw(self, int64_t below) noexcept:
        return self.store.draw(below)

    # --- replies ----------------------------------------------------------------------------------

    cdef inline int reply_line(self, const char *line) except -1:
        return add(self.replies, line, strlen(line))

    cdef inline int reply_ok(self) except -1:
        return add(self.replies, b"+OK\r\n", 5)

    cdef inline int reply_integer(self, int64_t number) except -1:
        return add_number(self.replies, c":", number)

    cdef inline int reply_text(self, Word text) except -1:
        return add_bulk(self.replies, text.at, text.size)

    cdef inline int reply_null(self) except -1:
        return add(self.replies, self.null, self.null_size)

    cdef inline int reply_null_array(self) except -1:
        return self.reply_line(b"_\r\n" if self.is_resp3 else b"*-1\r\n")

    cdef inline int reply_array(self, int64_t size) except -1:
        return add_number(self.replies, c"*", size)

    cdef inline int reply_set(self, int64_t size) except -1:
        return add_number(self.replies, c"~" if self.is_resp3 else c"*", size)

    cdef inline int reply_map(self, int64_t size) except -1:
        if self.is_resp3:
            return add_number(self.replies, c"%", size)
        return add_number(self.replies, c"*", 2 * size)

    cdef inline int reply_number(self, double number) except -1:
        return add_double(self.replies, number, self.is_resp3)

    cdef inline int64_t place(self) noexcept:
        return self.replies.size

    cdef inline int64_t size_since(self, int64_t place) noexcept:
        return <int64_t>self.replies.size - place

    cdef int drop_since(self, int64_t place) noexcept:
        if not self.replies.bounds.is_exceeded:
            self.replies.size = place
        return 0

    cdef inline int wrap_array(self, int64_t place, int64_t size) except -1:
        return self._wrap(place, c"*", size)

    cdef inline int wrap_map(self, int64_t place, int64_t size) except -1:
        return self._wrap(place, c"%" if self.is_resp3 else c"*", size)

    cdef int _wrap(self, int64_t place, char kind, int64_t size) except -1:
        """Insert an array or map header at `place`."""
        cdef Buffer *replies = self.replies
        cdef size_t end = replies.size
        cdef char start[32]
        add_number(replies, kind, size)
        if not replies.bounds.is_exceeded:
            memcpy(start, replies.at + end, replies.size - end)
            memmove(replies.at + place + replies.size - end, replies.at + place, end - place)
            memcpy(replies.at + place, start, replies.size - end)
        return 0

    # --- propagation ------------------------------------------------------------------------------

    cdef int noted(self, int index, const char *event, int64_t count) except -1:
        cdef Word key = self.words[index]
        cdef Entry *entry
        self.store.effects.dirty += count
        if count:
            self.store.stamp_changed(key.at, key.size)
        if self.store.measures:
            entry = self.store.find(key.at, key.size).entry
            if entry != NULL and entry.shape & OBJECT:
                self.store.resize(entry, self.store._size_of(<object>reference_of(entry).value))
        if event[0] and self.is_observed:
            self.store._on_event(object_of(&key), "t", <bytes>event)
        return 0

    cdef int instead(self, const char *name, int words) except -1:
        if not self.has_others:
            self.others.size = 0
        self.has_others = True
        if self.is_heard:
            add_number(&self.others, c"*", words + 1)
        return self.add_instead_line(name)

    cdef inline int add_instead_line(self, const char *text) except -1:
        return add_bulk(&self.others, text, strlen(text)) if self.is_heard else 0

    cdef inline int add_instead(self, Word word) except -1:
        return add_bulk(&self.others, word.at, word.size) if self.is_heard else 0

    cdef inline int add_instead_integer(self, int64_t number) except -1:
        return add_bulk_number(&self.others, number) if self.is_heard else 0

    cdef inline int add_instead_number(self, double number) except -1:
        return add_double(&self.others, number, False) if self.is_heard else 0


# --- for `frames.py` and extensions; see `frame_support.py` ---------------------------------------

cdef extern from "Python.h":
    long long PyLong_AsLongLongAndOverflow(object number, int *overflow) except? -1


def integer_of(bytes word not None):
    return integer_in(Word(PyBytes_AS_STRING(word), PyBytes_GET_SIZE(word)))


cdef bytes as_word(value):
    cdef char text[32]
    cdef int size, overflow = 0
    if type(value) is bytes:
        return value
    if type(value) is int:
        size = digits(text + 32, PyLong_AsLongLongAndOverflow(value, &overflow))
        if not overflow:
            return PyBytes_FromStringAndSize(text + 32 - size, size)
    return (<str>value).encode() if type(value) is str else str(value).encode()


cdef bytes integer_reply(number):
    cdef char text[32]
    cdef int overflow = 0
    cdef int size = digits(text + 30, PyLong_AsLongLongAndOverflow(number, &overflow)) + 1
    if overflow:
        return b":%d\r\n" % number
    text[30 - size], text[30], text[31] = c":", c"\r", c"\n"
    return PyBytes_FromStringAndSize(text + 30 - size, size + 2)


cdef inline int64_t timer_of(SessionBase session) noexcept:
    return now_ns()


cdef inline object value_at(Store store, bytes key, bint may_change):
    return store._use(key, True) if may_change else store._get(key)


cdef object decoded(bytes reply, decoder):
    cdef const char *at = PyBytes_AS_STRING(reply)
    cdef const char *end = at + PyBytes_GET_SIZE(reply)
    cdef const char *text = at + 1
    cdef int64_t number = 0
    if end - at > 3 and at[0] == c":" and parse_int(text, end - text - 2, &number):
        return number
    if end - at > 3 and at[0] == c"$":
        number = parse_length(&text, end)
        if number >= 0 and number == end - text - 2:
            return PyBytes_FromStringAndSize(text, number)
    decoder.feed(reply)
    return decoder.gets()
