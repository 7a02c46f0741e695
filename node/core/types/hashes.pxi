"""Hashes with per-field expiration, and functions for the hash commands."""

from libc.stdlib cimport qsort

from .types import hashes as pure_hashes

cdef enum:
    # The type tag of a packed hash.
    HASH = 2 << KIND_SHIFT
    # Sentinels that `field_expiry` returns instead of an expiration time.
    NO_FIELD = -2
    NO_TTL = -1

# A field's expiration time and hash. Entries for fields that have since changed are skipped.
cdef struct Deadline:
    int64_t expire_at_ms
    uint64_t hash


cdef int compare_deadlines(const void *one, const void *other) noexcept nogil:
    cdef const Deadline *first = <const Deadline *>one
    cdef const Deadline *second = <const Deadline *>other
    if first.expire_at_ms != second.expire_at_ms:
        return -1 if first.expire_at_ms < second.expire_at_ms else 1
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
    cdef readonly bint was_field_missing
    cdef Deadline *deadlines
    cdef uint64_t deadline_count, deadline_capacity

    def __cinit__(self, EncodingLimits limits=None):
        self.has_values = True
        self.encoding_id = LISTPACK
        self.hidden_ms = NO_EXPIRY
        self.limits = DEFAULT_LIMITS if limits is None else limits

    cdef uint32_t kind(self) noexcept:
        return HASH

    cdef object letter(self):
        return "h"

    cdef int clear(self) noexcept:
        Members.clear(self)
        self._free_deadlines()
        self.volatile_count = 0
        self.encoding_id = LISTPACK
        return 0

    cdef int load(self, const char *text, size_t size) except -1:
        cdef MemberIterator walk
        cdef Member member
        self._borrow(text, size)
        if text[0] & PACKED_HAS_TTLS:
            memset(&walk, 0, sizeof(MemberIterator))
            while self.next(&walk, &member):
                if member.expire_at_ms != NO_EXPIRY:
                    self.volatile_count += 1
        return 0

    cdef bint pack(self, Buffer *text) except -1:
        return self._pack(text, PACKED_HAS_TTLS if self.volatile_count else 0)

    cdef int move_blocks(self, DefragCursor *cursor) except -1:
        self.deadlines = <Deadline *>relocated(self.deadlines, cursor)
        return Members.move_blocks(self, cursor)

    # --- for commands -----------------------------------------------------------------------------

    cdef inline bint _find_visible(self, Slice field, Member *member) noexcept:
        """Find a field, treating hidden (expired) fields as missing."""
        self.was_field_missing = not self.find(field, member) or (
            member.expire_at_ms != NO_EXPIRY and member.expire_at_ms <= self.hidden_ms)
        return not self.was_field_missing

    cdef Slice read_field(self, Slice field) noexcept:
        """Return a field's value, which is valid until the next modification.

        If the field is missing, set `was_field_missing` and return an empty string.
        """
        cdef Member member
        cdef Slice text
        if self._find_visible(field, &member):
            return member.value
        text.at = b""
        text.size = 0
        return text

    cdef int64_t field_expiry(self, Slice field) noexcept:
        """Return a field's expiration time, or NO_TTL or NO_FIELD."""
        cdef Member member
        if not self._find_visible(field, &member):
            return NO_FIELD
        return NO_TTL if member.expire_at_ms == NO_EXPIRY else member.expire_at_ms

    cdef bint set_field(self, Slice field, Slice value, bint keeps_ttl) except -1:
        """Set a field and return whether it is new. Its TTL is cleared unless `keeps_ttl`."""
        cdef Member member
        cdef int64_t longest = self.limits.hash_max_listpack_value
        self.keep()
        if self.find(field, &member):
            if not keeps_ttl and member.expire_at_ms != NO_EXPIRY:
                self.volatile_count -= 1
                member.expire_at_ms = NO_EXPIRY
            self._write(member.bucket, member.middle, member.end, NULL, member.expire_at_ms, &value)
        else:
            self._add(&member, &field, NO_EXPIRY, &value)
            if (self.size > self.limits.hash_max_listpack_entries
                    or <int64_t>field.size > longest):
                self.encoding_id = HASHTABLE
        if <int64_t>value.size > longest:
            self.encoding_id = HASHTABLE
        self._split_if_full(member.bucket)
        return not member.is_present

    cdef bint remove_field(self, Slice field) except -1:
        """Remove a field and return whether it existed."""
        cdef Member member
        if not self.find(field, &member):
            return False
        self.keep()
        self._remove_field(&member)
        return True

    cdef int set_field_expiry(self, Slice field, int64_t expire_at_ms) except -1:
        """Set the expiration time of an existing field, or remove it with NO_TTL."""
        cdef Member member
        self.find(field, &member)
        return self._set_field_expiry(
            &member, NO_EXPIRY if expire_at_ms == NO_TTL else expire_at_ms)

    cdef bint is_earliest_expiry(self, int64_t expire_at_ms) except -1:
        """Return whether `expire_at_ms` is the earliest expiration time of any field."""
        cdef Member member
        return self.find_next_to_expire(&member) and member.expire_at_ms == expire_at_ms

    cdef int _remove_field(self, Member *member) except -1:
        if member.expire_at_ms != NO_EXPIRY:
            self.volatile_count -= 1
        self._remove(member)
        if self.directory == NULL or not self.volatile_count:
            self._free_deadlines()
        return 0

    # --- field expiration -------------------------------------------------------------------------

    cdef int _set_field_expiry(self, Member *member, int64_t expire_at_ms) except -1:
        cdef size_t middle = member.middle
        cdef size_t end = middle
        cdef Deadline deadline
        self.keep()
        if member.expire_at_ms != NO_EXPIRY:
            end += EXPIRY_BYTES
        if (expire_at_ms != NO_EXPIRY and expire_at_ms != member.expire_at_ms
                and self.deadlines != NULL):
            deadline.hash = full_hash(member.text)
            deadline.expire_at_ms = expire_at_ms
            self._push_deadline(deadline)
        self._write(member.bucket, middle, end, NULL, expire_at_ms, NULL)
        if member.expire_at_ms != NO_EXPIRY:
            self.volatile_count -= 1
        if expire_at_ms != NO_EXPIRY:
            self.volatile_count += 1
        if expire_at_ms != NO_EXPIRY:
            self.limits.has_field_ttls = True
        return 0

    cdef void _free_deadlines(self) noexcept:
        self.used_bytes -= self.deadline_capacity * sizeof(Deadline)
        deallocate(self.deadlines)
        self.deadlines = NULL
        self.deadline_count = 0
        self.deadline_capacity = 0

    cdef int _push_deadline(self, Deadline deadline) except -1:
        """Add a deadline to the heap."""
        cdef uint64_t index
        cdef uint64_t parent
        cdef uint64_t capacity = 2 * self.deadline_capacity + 4
        cdef Deadline *deadlines
        if <int64_t>self.deadline_count > 2 * self.volatile_count + 64:
            self._prune_deadlines()
        if self.deadline_count == self.deadline_capacity:
            deadlines = <Deadline *>reallocate(self.deadlines, capacity * sizeof(Deadline))
            if deadlines == NULL:
                raise MemoryError
            self.used_bytes += (capacity - self.deadline_capacity) * sizeof(Deadline)
            self.deadlines = deadlines
            self.deadline_capacity = capacity
        index = self.deadline_count
        self.deadline_count += 1
        while index:
            parent = (index - 1) // 2
            if self.deadlines[parent].expire_at_ms <= deadline.expire_at_ms:
                break
            self.deadlines[index] = self.deadlines[parent]
            index = parent
        self.deadlines[index] = deadline
        return 0

    cdef void _prune_deadlines(self) noexcept:
        """Remove stale and duplicate deadlines. The result is sorted, and thus a valid heap."""
        cdef Deadline *at = self.deadlines
        cdef Member member
        cdef uint64_t index
        cdef uint64_t kept = 0
        qsort(at, self.deadline_count, sizeof(Deadline), compare_deadlines)
        for index in range(self.deadline_count):
            if ((not kept or compare_deadlines(&at[index], &at[kept - 1]))
                    and self._find_deadline(&at[index], &member)):
                at[kept] = at[index]
                kept += 1
        self.deadline_count = kept

    cdef void _drop_deadline(self) noexcept:
        """Remove the earliest deadline from the heap."""
        cdef uint64_t index = 0
        cdef uint64_t child = 1
        cdef Deadline last
        self.deadline_count -= 1
        last = self.deadlines[self.deadline_count]
        while child < self.deadline_count:
            if (child + 1 < self.deadline_count and
                    self.deadlines[child + 1].expire_at_ms < self.deadlines[child].expire_at_ms):
                child += 1
            if last.expire_at_ms <= self.deadlines[child].expire_at_ms:
                break
            self.deadlines[index] = self.deadlines[child]
            index = child
            child = 2u * child + 1u
        self.deadlines[index] = last

    cdef bint _find_deadline(self, Deadline *deadline, Member *member) noexcept:
        """Find a field with the deadline's expiration time in the bucket for its hash."""
        cdef Bucket *bucket = &self.single_bucket
        cdef const char *at
        if self.directory != NULL:
            bucket = &self.buckets[self._bucket_index_of(deadline.hash)]
        at = bucket.at
        while at < bucket.at + bucket.size:
            self._read_member(member, bucket, at)
            if member.expire_at_ms == deadline.expire_at_ms:
                return True
            at = bucket.at + member.end
        return False

    cdef int _build_deadline_heap(self) except -1:
        """Build the heap from all fields that have a TTL."""
        cdef Member member
        cdef MemberIterator walk
        cdef Deadline deadline
        memset(&walk, 0, sizeof(MemberIterator))
        try:
            while self.next(&walk, &member):
                if member.expire_at_ms != NO_EXPIRY:
                    deadline.expire_at_ms = member.expire_at_ms
                    deadline.hash = full_hash(member.text)
                    self._push_deadline(deadline)
        except MemoryError:
            self._free_deadlines()
            raise
        return 0

    cdef bint find_next_to_expire(self, Member *found) except -1:
        """Find the next field to expire. Return False if no field has a TTL."""
        cdef Member member
        cdef MemberIterator walk
        if not self.volatile_count:
            return False
        if self.directory != NULL:
            if self.deadlines == NULL:
                self._build_deadline_heap()
            while not self._find_deadline(&self.deadlines[0], found):
                self._drop_deadline()
            return True
        found.expire_at_ms = NO_EXPIRY
        memset(&walk, 0, sizeof(MemberIterator))
        while self.next(&walk, &member):
            if member.expire_at_ms != NO_EXPIRY and (found.expire_at_ms == NO_EXPIRY
                                            or member.expire_at_ms < found.expire_at_ms):
                found[0] = member
        return True

    cdef inline bint has_expired_fields(self, int64_t now_ms) except -1:
        """Return whether any field has expired."""
        cdef Member member
        return self.volatile_count and self.find_next_to_expire(
            &member) and member.expire_at_ms <= now_ms

    # --- for Python -------------------------------------------------------------------------------

    @property
    def is_compact(self):
        return self.encoding_id != HASHTABLE

    @property
    def encoding(self):
        if self.encoding_id == HASHTABLE:
            return b"hashtable"
        return b"listpackex" if self.volatile_count else b"listpack"

    @property
    def has_expiry(self):
        return self.volatile_count > 0

    @classmethod
    def from_flat_pairs(cls, list texts not None, EncodingLimits limits, bint was_packed):
        cdef HashValue value = cls(limits)
        cdef int64_t index
        cdef int64_t longest = 0
        cdef Slice field, text
        cdef Member member
        for index in range(0 if was_packed else len(texts)):
            longest = max(longest, len(texts[index]))
        if (len(texts) > 2 * value.limits.hash_max_listpack_entries
                or longest > value.limits.hash_max_listpack_value):
            value.encoding_id = HASHTABLE
        for index in range(0, len(texts), 2):
            field = bytes_to_slice(texts[index])
            text = bytes_to_slice(texts[index + 1])
            if not value.find(field, &member):
                value._add(&member, &field, NO_EXPIRY, &text)
                value._split_if_full(member.bucket)
        return value

    def __contains__(self, bytes field not None):
        cdef Member member
        return self.find(bytes_to_slice(field), &member)

    def get(self, bytes field not None):
        cdef Member member
        return copy_to_bytes(&member.value) if self.find(bytes_to_slice(field), &member) else None

    def __getitem__(self, bytes field not None):
        value = self.get(field)
        if value is None:
            raise KeyError(field)
        return value

    def items(self):
        cdef Member member
        cdef MemberIterator walk
        cdef list found = []
        memset(&walk, 0, sizeof(MemberIterator))
        while self.next(&walk, &member):
            found.append((copy_to_bytes(&member.text), copy_to_bytes(&member.value)))
        return found

    def put(self, bytes field not None, bytes value not None):
        return self.set_field(bytes_to_slice(field), bytes_to_slice(value), keeps_ttl=False)

    def flat_fields_and_values(self):
        cdef Member member
        cdef MemberIterator walk
        cdef list found = []
        memset(&walk, 0, sizeof(MemberIterator))
        while self.next(&walk, &member):
            found.append(copy_to_bytes(&member.text))
            found.append(copy_to_bytes(&member.value))
        return found

    def pop_field(self, bytes field not None):
        cdef Member member
        if not self.find(bytes_to_slice(field), &member):
            return None
        value = copy_to_bytes(&member.value)
        self.keep()
        self._remove_field(&member)
        return value

    def maybe_expiry_ms(self, bytes field not None):
        cdef Member member
        if not self.find(bytes_to_slice(field), &member) or member.expire_at_ms == NO_EXPIRY:
            return None
        return member.expire_at_ms

    def maybe_next_expiry_ms(self):
        cdef Member member
        return member.expire_at_ms if self.find_next_to_expire(&member) else None

    def expire_field_at(self, bytes field not None, int64_t at_ms):
        cdef Member member
        if self.find(bytes_to_slice(field), &member):
            self._set_field_expiry(&member, at_ms)

    def pop_expired_fields(self, int64_t now_ms, int64_t limit=<int64_t>1 << 62):
        cdef Member member
        cdef list dead = []
        while len(dead) < limit and self.find_next_to_expire(
                &member) and member.expire_at_ms <= now_ms:
            dead.append(copy_to_bytes(&member.text))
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
    cdef HashValue fields = <HashValue>call.open_collection(index, HASH)
    cdef Store store = call.store
    cdef OpenKey *opened
    fields.hidden_ms = NO_EXPIRY
    if fields.volatile_count and fields.has_expired_fields(store.clock.now_ms):
        if store.effects.has_consumers and not call.records_events:
            raise EXPIRED_KEY_ERROR
        if store.expire_fields(copy_to_bytes(&call.args[index])):
            opened = &call.first if call.first.value == <PyObject *>fields else &call.second
            opened.position = store.find(opened.key.at, opened.key.size)
            call.is_key_missing = opened.position.entry == NULL
            return <HashValue>call._value_at(opened, HASH)
        if not call.is_write:
            fields.hidden_ms = store.clock.now_ms
    return fields


cdef HashValue hash_for_full_read(Call call, int index):
    """Like `hash_at`, for commands that read all fields."""
    cdef HashValue fields = hash_at(call, index)
    if fields.hidden_ms != NO_EXPIRY:
        now_ms = fields.hidden_ms
        fields = fields.copy()
        fields.pop_expired_fields(now_ms)
    return fields


cdef int reply_fields(Call call, HashValue fields, bint with_names, bint with_values) except -1:
    """Reply with all field names, all values, or both."""
    cdef Member member
    cdef MemberIterator walk
    cdef int64_t index
    fields.start_reply(&walk, call.store.member_order_seed)
    if with_names and with_values:
        call.reply_map(fields.size)
    else:
        call.reply_array(fields.size)
    for index in range(fields.size):
        if not fields.next(&walk, &member):
            fields.wrap_around(&walk, &member)
        if with_names:
            call.reply_bulk(member.text)
        if with_values:
            call.reply_bulk(member.value)
    return 0


cdef int record_changed_field_names(Call call) except -1:
    """Report the remembered arguments as the modified fields. Call this after `record_change`."""
    if call.records_events and call.store.effects.wants_hash_fields:
        call.store.effects.attach_hash_fields(
            [slice_to_bytes(call.remembered_arg(position))
            for position in range(call.remembered_arg_count)])
    return 0


cdef int schedule_field_expiry(Call call, int64_t at_ms) except -1:
    """Schedule field expiration at `at_ms` for the hash in argument 1, after setting a TTL."""
    call.store.schedule_field_expiry(copy_to_bytes(&call.args[1]), at_ms)
    return 0


# --- HINCRBYFLOAT ---------------------------------------------------------------------------------

cdef char FLOAT_TEXT[SUM_LENGTH_MAX]
# Keeps the last sum from the Python fallback alive, since the returned `Slice` points into it.
cdef bytes LAST_SUM = b""


cdef int validate_float_increment(Slice text) except -1:
    """Validate the increment of HINCRBYFLOAT."""
    cdef char copied[DECIMAL_LENGTH_MAX]
    if not copy_decimal(&text, copied):
        pure_hashes.validate_float_increment(copy_to_bytes(&text))
    return 0


cdef bint is_float(Slice text) except -1:
    cdef char copied[DECIMAL_LENGTH_MAX]
    return copy_decimal(&text, copied) or pure_hashes.is_float(copy_to_bytes(&text))


cdef Slice float_sum(Slice text, Slice more) except *:
    """Return the sum of a field's value and an increment, as a string."""
    global LAST_SUM
    cdef Slice total
    total.size = add_decimals(&text, &more, FLOAT_TEXT)
    total.at = FLOAT_TEXT
    if not total.size:
        LAST_SUM = pure_hashes.float_sum(copy_to_bytes(&text), copy_to_bytes(&more))
        total = bytes_to_slice(LAST_SUM)
    return total
