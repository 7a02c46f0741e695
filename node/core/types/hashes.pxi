"""Hashes with per-field expiration, and functions for the hash commands."""

from libc.stdlib cimport qsort

from .types import hashes as plain_hashes

cdef enum:
    # The type tag of a packed hash.
    HASH = 2 << KIND_SHIFT
    # Sentinels that `end_of` returns instead of an expiration time.
    NO_FIELD = -2
    NO_LIFETIME = -1

# A field's expiration time and hash. Entries for fields that have since changed are skipped.
cdef struct Deadline:
    int64_t end_ms
    uint64_t hash


cdef int compare_deadlines(const void *one, const void *other) noexcept nogil:
    cdef const Deadline *first = <const Deadline *>one
    cdef const Deadline *second = <const Deadline *>other
    if first.end_ms != second.end_ms:
        return -1 if first.end_ms < second.end_ms else 1
    return (first.hash > second.hash) - (first.hash < second.hash)


@cython.final
cdef class HashValue(Members):
    """A hash, which maps fields to values and optional expiration times."""

    # The number of fields with a TTL. In a large hash, the `deadlines` heap finds the next to
    # expire.
    cdef int64_t volatile_count
    # Fields that expire at or before this time are hidden, because only the primary may delete
    # them.
    cdef int64_t hidden_ms
    #: Whether the most recently requested field was missing.
    cdef readonly bint is_missing
    cdef Deadline *deadlines
    cdef uint32_t deadline_count, deadline_room

    def __cinit__(self, Limits limits=None):
        self.has_values, self.form, self.hidden_ms = True, LISTPACK, NO_END
        self.limits = DEFAULT_LIMITS if limits is None else limits

    cdef uint32_t kind(self) noexcept:
        return HASH

    cdef object letter(self):
        return "h"

    cdef int clear(self) noexcept:
        Members.clear(self)
        self._forget_deadlines()
        self.volatile_count, self.form = 0, LISTPACK
        return 0

    cdef int load(self, const char *text, size_t size) except -1:
        cdef Walk walk
        cdef Member member
        self._borrow(text, size)
        if text[0] & PACKED_TIMED:
            memset(&walk, 0, sizeof(Walk))
            while self.next(&walk, &member):
                self.volatile_count += member.end_ms != NO_END
        return 0

    cdef bint pack(self, Buffer *text) except -1:
        return self._pack(text, PACKED_TIMED if self.volatile_count else 0)

    cdef int move_blocks(self, DefragCursor *cursor) except -1:
        self.deadlines = <Deadline *>relocated(self.deadlines, cursor)
        return Members.move_blocks(self, cursor)

    # --- for commands -----------------------------------------------------------------------------

    cdef inline bint _sees(self, Word field, Member *member) noexcept:
        """Find a field, treating hidden (expired) fields as missing."""
        self.is_missing = not self.find(field, member) or (
            member.end_ms != NO_END and member.end_ms <= self.hidden_ms)
        return not self.is_missing

    cdef Word read(self, Word field) noexcept:
        """Return a field's value, which is valid until the next modification.

        If the field is missing, set `is_missing` and return an empty string.
        """
        cdef Member member
        cdef Word text
        if self._sees(field, &member):
            return member.value
        text.at, text.size = b"", 0
        return text

    cdef int64_t end_of(self, Word field) noexcept:
        """Return a field's expiration time, or NO_LIFETIME or NO_FIELD."""
        cdef Member member
        if not self._sees(field, &member):
            return NO_FIELD
        return NO_LIFETIME if member.end_ms == NO_END else member.end_ms

    cdef bint set_text(self, Word field, Word value, bint keeps_end) except -1:
        """Set a field and return whether it is new. Its TTL is cleared unless `keeps_end`."""
        cdef Member member
        cdef int64_t longest = self.limits.hash_max_listpack_value
        self.keep()
        if self.find(field, &member):
            if not keeps_end and member.end_ms != NO_END:
                self.volatile_count -= 1
                member.end_ms = NO_END
            self._write(member.bucket, member.middle, member.end, NULL, member.end_ms, &value)
        else:
            self._add(&member, &field, NO_END, &value)
            if (self.size > self.limits.hash_max_listpack_entries
                    or <int64_t>field.size > longest):
                self.form = HASHTABLE
        if <int64_t>value.size > longest:
            self.form = HASHTABLE
        self._divide(member.bucket)
        return not member.is_there

    cdef bint drop(self, Word field) except -1:
        """Remove a field and return whether it existed."""
        cdef Member member
        if not self.find(field, &member):
            return False
        self.keep()
        self._remove_field(&member)
        return True

    cdef int set_end(self, Word field, int64_t end_ms) except -1:
        """Set the expiration time of an existing field, or remove it with NO_LIFETIME."""
        cdef Member member
        self.find(field, &member)
        return self._set_end(&member, NO_END if end_ms == NO_LIFETIME else end_ms)

    cdef bint is_next_end(self, int64_t end_ms) except -1:
        """Return whether `end_ms` is the earliest expiration time of any field."""
        cdef Member member
        return self.find_next_end(&member) and member.end_ms == end_ms

    cdef int _remove_field(self, Member *member) except -1:
        self.volatile_count -= member.end_ms != NO_END
        self._remove(member)
        if self.places == NULL or not self.volatile_count:
            self._forget_deadlines()
        return 0

    # --- field expiration -------------------------------------------------------------------------

    cdef int _set_end(self, Member *member, int64_t end_ms) except -1:
        cdef size_t middle = member.middle, end = middle
        cdef Deadline deadline
        self.keep()
        if member.end_ms != NO_END:
            end += TIMED_BYTES
        if end_ms != NO_END and end_ms != member.end_ms and self.deadlines != NULL:
            deadline.end_ms, deadline.hash = end_ms, whole_hash(member.text)
            self._note_deadline(deadline)
        self._write(member.bucket, middle, end, NULL, end_ms, NULL)
        self.volatile_count += (end_ms != NO_END) - (member.end_ms != NO_END)
        if end_ms != NO_END:
            self.limits.has_field_lifetimes = True
        return 0

    cdef void _forget_deadlines(self) noexcept:
        self.used_bytes -= self.deadline_room * sizeof(Deadline)
        deallocate(self.deadlines)
        self.deadlines, self.deadline_count, self.deadline_room = NULL, 0, 0

    cdef int _note_deadline(self, Deadline deadline) except -1:
        """Add a deadline to the heap."""
        cdef uint32_t index, above, room = 2 * self.deadline_room + 4
        cdef Deadline *deadlines
        if self.deadline_count > 2 * self.volatile_count + 64:
            self._sift_deadlines()
        if self.deadline_count == self.deadline_room:
            deadlines = <Deadline *>reallocate(self.deadlines, room * sizeof(Deadline))
            if deadlines == NULL:
                raise MemoryError
            self.used_bytes += (room - self.deadline_room) * sizeof(Deadline)
            self.deadlines, self.deadline_room = deadlines, room
        index = self.deadline_count
        self.deadline_count += 1
        while index:
            above = (index - 1) // 2
            if self.deadlines[above].end_ms <= deadline.end_ms:
                break
            self.deadlines[index] = self.deadlines[above]
            index = above
        self.deadlines[index] = deadline
        return 0

    cdef void _sift_deadlines(self) noexcept:
        """Remove stale and duplicate deadlines. The result is sorted, and thus a valid heap."""
        cdef Deadline *at = self.deadlines
        cdef Member member
        cdef uint32_t index, kept = 0
        qsort(at, self.deadline_count, sizeof(Deadline), compare_deadlines)
        for index in range(self.deadline_count):
            if ((not kept or compare_deadlines(&at[index], &at[kept - 1]))
                    and self._find_deadline(&at[index], &member)):
                at[kept] = at[index]
                kept += 1
        self.deadline_count = kept

    cdef void _drop_deadline(self) noexcept:
        """Remove the earliest deadline from the heap."""
        cdef uint32_t index = 0, below = 1
        cdef Deadline last
        self.deadline_count -= 1
        last = self.deadlines[self.deadline_count]
        while below < self.deadline_count:
            if (below + 1 < self.deadline_count
                    and self.deadlines[below + 1].end_ms < self.deadlines[below].end_ms):
                below += 1
            if last.end_ms <= self.deadlines[below].end_ms:
                break
            self.deadlines[index] = self.deadlines[below]
            index, below = below, 2u * below + 1u
        self.deadlines[index] = last

    cdef bint _find_deadline(self, Deadline *deadline, Member *member) noexcept:
        """Find a field with the deadline's expiration time in the bucket for its hash."""
        cdef Bucket *bucket = &self.only
        cdef const char *at
        if self.places != NULL:
            bucket = &self.buckets[self._number_of(deadline.hash)]
        at = bucket.at
        while at < bucket.at + bucket.size:
            self._look_at(member, bucket, at)
            if member.end_ms == deadline.end_ms:
                return True
            at = bucket.at + member.end
        return False

    cdef int _note_deadlines(self) except -1:
        """Build the heap from all fields that have a TTL."""
        cdef Member member
        cdef Walk walk
        cdef Deadline deadline
        memset(&walk, 0, sizeof(Walk))
        try:
            while self.next(&walk, &member):
                if member.end_ms != NO_END:
                    deadline.end_ms, deadline.hash = member.end_ms, whole_hash(member.text)
                    self._note_deadline(deadline)
        except MemoryError:
            self._forget_deadlines()
            raise
        return 0

    cdef bint find_next_end(self, Member *found) except -1:
        """Find the next field to expire. Return False if no field has a TTL."""
        cdef Member member
        cdef Walk walk
        if not self.volatile_count:
            return False
        if self.places != NULL:
            if self.deadlines == NULL:
                self._note_deadlines()
            while not self._find_deadline(&self.deadlines[0], found):
                self._drop_deadline()
            return True
        found.end_ms = NO_END
        memset(&walk, 0, sizeof(Walk))
        while self.next(&walk, &member):
            if member.end_ms != NO_END and (found.end_ms == NO_END
                                            or member.end_ms < found.end_ms):
                found[0] = member
        return True

    cdef inline bint has_dead(self, int64_t now_ms) except -1:
        """Return whether any field has expired."""
        cdef Member member
        return self.volatile_count and self.find_next_end(&member) and member.end_ms <= now_ms

    # --- for Python -------------------------------------------------------------------------------

    @property
    def is_compact(self):
        return self.form != HASHTABLE

    @property
    def encoding(self):
        if self.form == HASHTABLE:
            return b"hashtable"
        return b"listpackex" if self.volatile_count else b"listpack"

    @property
    def has_expiry(self):
        return self.volatile_count > 0

    @classmethod
    def of_texts(cls, list texts not None, Limits limits, bint was_packed):
        cdef HashValue value = cls(limits)
        cdef int64_t index, longest = 0
        cdef Word field, text
        cdef Member member
        for index in range(0 if was_packed else len(texts)):
            longest = max(longest, len(texts[index]))
        if (len(texts) > 2 * value.limits.hash_max_listpack_entries
                or longest > value.limits.hash_max_listpack_value):
            value.form = HASHTABLE
        for index in range(0, len(texts), 2):
            field, text = word_in(texts[index]), word_in(texts[index + 1])
            if not value.find(field, &member):
                value._add(&member, &field, NO_END, &text)
                value._divide(member.bucket)
        return value

    def __contains__(self, bytes field not None):
        cdef Member member
        return self.find(word_in(field), &member)

    def get(self, bytes field not None):
        cdef Member member
        return object_of(&member.value) if self.find(word_in(field), &member) else None

    def __getitem__(self, bytes field not None):
        value = self.get(field)
        if value is None:
            raise KeyError(field)
        return value

    def items(self):
        cdef Member member
        cdef Walk walk
        cdef list found = []
        memset(&walk, 0, sizeof(Walk))
        while self.next(&walk, &member):
            found.append((object_of(&member.text), object_of(&member.value)))
        return found

    def put(self, bytes field not None, bytes value not None):
        return self.set_text(word_in(field), word_in(value), False)

    def texts(self):
        cdef Member member
        cdef Walk walk
        cdef list found = []
        memset(&walk, 0, sizeof(Walk))
        while self.next(&walk, &member):
            found.append(object_of(&member.text))
            found.append(object_of(&member.value))
        return found

    def take(self, bytes field not None):
        cdef Member member
        if not self.find(word_in(field), &member):
            return None
        value = object_of(&member.value)
        self.keep()
        self._remove_field(&member)
        return value

    def maybe_expiry_ms(self, bytes field not None):
        cdef Member member
        if not self.find(word_in(field), &member) or member.end_ms == NO_END:
            return None
        return member.end_ms

    def maybe_next_expiry_ms(self):
        cdef Member member
        return member.end_ms if self.find_next_end(&member) else None

    def expire_at(self, bytes field not None, int64_t at_ms):
        cdef Member member
        if self.find(word_in(field), &member):
            self._set_end(&member, at_ms)

    def take_dead(self, int64_t now_ms, int64_t limit=<int64_t>1 << 62):
        cdef Member member
        cdef list dead = []
        while len(dead) < limit and self.find_next_end(&member) and member.end_ms <= now_ms:
            dead.append(object_of(&member.text))
            self.keep()
            self._remove_field(&member)
        return dead

    def copy(self):
        cdef HashValue other = HashValue(self.limits)
        self._copy_to(other)
        other.volatile_count = self.volatile_count
        return other


COLLECTIONS[HASH >> KIND_SHIFT] = HashValue


cdef HashValue hash_at(Call call, int index):
    """Return the hash at a key without its expired fields, or an empty hash if missing."""
    cdef HashValue fields = <HashValue>call.open(index, HASH)
    cdef Store store = call.store
    cdef Opened *opened
    fields.hidden_ms = NO_END
    if fields.volatile_count and fields.has_dead(store.clock.now_ms):
        if store.effects.observed and not call.is_observed:
            raise HAS_EXPIRED
        if store.expire_fields(object_of(&call.words[index])):
            opened = &call.first if call.first.value == <PyObject *>fields else &call.second
            opened.place = store.find(opened.key.at, opened.key.size)
            call.is_missing = opened.place.entry == NULL
            return <HashValue>call._value_at(opened, HASH)
        if not call.is_write:
            fields.hidden_ms = store.clock.now_ms
    return fields


cdef HashValue whole_hash_at(Call call, int index):
    """Like `hash_at`, for commands that read all fields."""
    cdef HashValue fields = hash_at(call, index)
    if fields.hidden_ms != NO_END:
        now_ms, fields = fields.hidden_ms, fields.copy()
        fields.take_dead(now_ms)
    return fields


cdef int reply_fields(Call call, HashValue fields, bint with_names, bint with_texts) except -1:
    """Reply with all field names, all values, or both."""
    cdef Member member
    cdef Walk walk
    memset(&walk, 0, sizeof(Walk))
    if with_names and with_texts:
        call.reply_map(fields.size)
    else:
        call.reply_array(fields.size)
    while fields.next(&walk, &member):
        if with_names:
            call.reply_text(member.text)
        if with_texts:
            call.reply_text(member.value)
    return 0


cdef int name_fields(Call call) except -1:
    """Report the chosen arguments as the modified fields. Call this after `changed`."""
    if call.is_observed and call.store.effects.wants_fields:
        call.store.effects.name_fields(
            [bytes_of(call.chosen(position)) for position in range(call.chosen_count)])
    return 0


cdef int note_end(Call call, int64_t at_ms) except -1:
    """Schedule field expiration at `at_ms` for the hash in argument 1, after setting a TTL."""
    call.store.note_field_end(object_of(&call.words[1]), at_ms)
    return 0


# --- HINCRBYFLOAT ---------------------------------------------------------------------------------

cdef char FLOAT_TEXT[SUM_MAX]
# Keeps the last sum from the Python fallback alive, since the returned `Word` points into it.
cdef bytes LAST_SUM = b""


cdef int check_float(Word text) except -1:
    """Validate the increment of HINCRBYFLOAT."""
    cdef char digits[DECIMAL_MAX]
    if not copy_decimal(&text, digits):
        plain_hashes.check_float(object_of(&text))
    return 0


cdef bint is_float(Word text) except -1:
    cdef char copied[DECIMAL_MAX]
    return copy_decimal(&text, copied) or plain_hashes.is_float(object_of(&text))


cdef Word float_sum(Word text, Word more) except *:
    """Return the sum of a field's value and an increment, as a string."""
    global LAST_SUM
    cdef Word total
    total.at, total.size = FLOAT_TEXT, add_decimals(&text, &more, FLOAT_TEXT)
    if not total.size:
        LAST_SUM = plain_hashes.float_sum(object_of(&text), object_of(&more))
        total = word_in(LAST_SUM)
    return total
