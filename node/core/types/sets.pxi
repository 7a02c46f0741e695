"""Sets, and functions for the set commands.

As in Redis, a small set of integers is stored as a sorted array (an intset).
"""

cdef enum:
    # The type tag of a packed set.
    SET = 3 << KIND_SHIFT
    # Redis never uses larger intsets, regardless of `set-max-intset-entries`.
    INTSET_MAX = 0x40000000


@cython.final
cdef class SetValue(Members):
    """A set of members."""

    # The size of each integer in bytes: 2, 4 or 8.
    cdef int width

    def __cinit__(self, EncodingLimits limits=None):
        self.encoding_id = INTSET
        self.limits = DEFAULT_LIMITS if limits is None else limits

    cdef uint32_t kind(self) noexcept:
        return SET

    cdef object letter(self):
        return "s"

    cdef int clear(self) noexcept:
        Members.clear(self)
        self.encoding_id = INTSET
        self.width = 0
        return 0

    cdef int load(self, const char *text, size_t size) except -1:
        self._borrow(text, size)
        if self.encoding_id == INTSET:
            self.width = <uint8_t>text[1]
            self.size = self.single_bucket.size // self.width
            self.single_bucket.count = 0
        return 0

    cdef bint pack(self, Buffer *text) except -1:
        cdef char head[2]
        if self.encoding_id != INTSET:
            return self._pack(text, 0)
        if self.single_bucket.size > PACKED_MAX:
            return False
        head[0] = INTSET
        head[1] = <char>self.width
        add(text, head, 2)
        add(text, self.single_bucket.at, self.single_bucket.size)
        return True

    # --- integers ---------------------------------------------------------------------------------

    cdef inline int64_t _number_at(self, int64_t index) noexcept:
        cdef int64_t number = 0
        memcpy(<char *>&number + 8 - self.width, self.single_bucket.at + index * self.width,
            self.width)
        return number >> (64 - 8 * self.width)  # Sign extension.

    cdef int64_t _bisect_intset(self, int64_t number) noexcept:
        """Return the index of an integer, or the index at which it would be inserted."""
        cdef int64_t lo = 0
        cdef int64_t hi = self.size
        cdef int64_t middle
        while lo < hi:
            middle = (lo + hi) // 2
            if self._number_at(middle) < number:
                lo = middle + 1
            else:
                hi = middle
        return lo

    cdef void _load_intset_member(self, Member *member, int64_t index) noexcept:
        member.text = integer_to_slice(self._number_at(index))
        member.bucket = &self.single_bucket
        member.is_present = True
        member.expire_at_ms = NO_EXPIRY
        member.start = <uint32_t>(index * self.width)
        member.end = member.start + self.width
        member.middle = member.end

    cdef int _add_number(self, int64_t number) except -1:
        cdef int width = 2 if -32768 <= number < 32768 else (
            4 if -(<int64_t>1 << 31) <= number < <int64_t>1 << 31 else 8)
        cdef int64_t index, moved
        cdef char *at
        if width > self.width:
            if not self._fit(&self.single_bucket, self.size * width):
                raise MemoryError
            for index in range(self.size - 1, -1, -1):
                moved = self._number_at(index)
                memcpy(self.single_bucket.at + index * width, &moved, width)
            self.single_bucket.size = <uint32_t>(self.size * width)
            self.width = width
        index = self._bisect_intset(number) * self.width
        at = self._replace(&self.single_bucket, index, index, self.width)
        if at == NULL:
            raise MemoryError
        memcpy(at, &number, self.width)
        self.size += 1
        return 0

    cdef int _convert_from_intset(self, int encoding_id) except -1:
        """Convert an intset to the given string-based encoding."""
        cdef Bucket numbers = self.single_bucket
        cdef int64_t size = self.size
        cdef int64_t index
        cdef int64_t number
        cdef int width = self.width
        memset(&self.single_bucket, 0, sizeof(Bucket))
        self.size = 0
        self.width = 0
        self.encoding_id = encoding_id
        try:
            for index in range(size):
                number = 0
                memcpy(<char *>&number + 8 - width, numbers.at + index * width, width)
                self._add_text(integer_to_slice(number >> (64 - 8 * width)))
        except MemoryError:
            self.clear()
            self.single_bucket = numbers
            self.size = size
            self.width = width
            raise
        self._free_memory(&numbers)
        return 0

    # --- members ----------------------------------------------------------------------------------

    cdef bint find(self, Slice text, Member *member) noexcept:
        cdef int64_t number = 0
        cdef int64_t index
        if self.encoding_id != INTSET:
            return Members.find(self, text, member)
        member.is_present = False
        if self.size and parse_int(text.at, text.size, &number):
            index = self._bisect_intset(number)
            if index < self.size and self._number_at(index) == number:
                self._load_intset_member(member, index)
        return member.is_present

    cdef bint next(self, MemberIterator *walk, Member *member) noexcept:
        if self.encoding_id != INTSET:
            return Members.next(self, walk, member)
        if walk.offset == self.size:
            return False
        self._load_intset_member(member, walk.offset)
        walk.offset += 1
        return True

    cdef void pick(self, uint64_t *rng_state, Member *member) noexcept:
        if self.encoding_id != INTSET:
            Members.pick(self, rng_state, member)
        else:
            self._load_intset_member(member, next_random_below(rng_state, self.size))

    cdef int _add_text(self, Slice text) except -1:
        """Add a string that isn't a member yet."""
        cdef Member member
        member.bucket = self._bucket_of(text)
        self._add(&member, &text, NO_EXPIRY, NULL)
        return self._split_if_full(member.bucket)

    cdef bint has_member(self, Slice text) noexcept:
        """Return whether a member exists."""
        cdef Member member
        return self.find(text, &member)

    cdef bint insert(self, Slice text) except -1:
        """Add a member and return whether it is new."""
        cdef Member member
        cdef int64_t number = 0
        cdef bint is_number
        if self.find(text, &member):
            return False
        self.keep()
        if self.encoding_id == HASHTABLE:
            self._add(&member, &text, NO_EXPIRY, NULL)
            self._split_if_full(member.bucket)
            return True
        is_number = parse_int(text.at, text.size, &number)
        self._adapt_encoding(text)
        if self.encoding_id == INTSET:
            self._add_number(number)
            return True
        if is_number:
            text = integer_to_slice(number)  # Converting may have overwritten the digit buffer.
        self._add_text(text)
        return True

    cdef int _remove_found(self, Member *member) except -1:
        """Remove a member returned by `find` or `pick`."""
        if self.encoding_id != INTSET:
            return self._remove(member)
        self._replace(&self.single_bucket, member.start, member.end, 0)
        self.size -= 1
        return 0

    cdef bint remove_member(self, Slice text) except -1:
        """Remove a member and return whether it existed."""
        cdef Member member
        if not self.find(text, &member):
            return False
        self.keep()
        self._remove_found(&member)
        return True

    # --- encodings --------------------------------------------------------------------------------

    cdef int _convert_encoding(self, int encoding_id) except -1:
        """Convert to a less compact encoding."""
        if self.encoding_id == INTSET:
            self.keep()
            return self._convert_from_intset(encoding_id)
        self.encoding_id = encoding_id
        if not self.is_borrowed:
            self._split_if_full(&self.single_bucket)
        return 0

    cdef int64_t _longest_number(self) noexcept:
        """Return the length of the longest integer when formatted as a string."""
        if not self.size:
            return 0
        return max(integer_to_slice(self._number_at(0)).size,
                   integer_to_slice(self._number_at(self.size - 1)).size)

    cdef int _adapt_encoding(self, Slice text) except -1:
        """Convert to a less compact encoding if a new member requires it."""
        cdef int64_t number
        cdef EncodingLimits limits = self.limits
        if self.encoding_id == INTSET:
            if parse_int(text.at, text.size, &number):
                if self.size < min(limits.set_max_intset_entries, INTSET_MAX):
                    return 0
                return self._convert_encoding(HASHTABLE)
            if (not limits.has_listpack_sets
                    or self._longest_number() > limits.set_max_listpack_value):
                return self._convert_encoding(HASHTABLE)
        if (self.size >= limits.set_max_listpack_entries
                or <int64_t>text.size > limits.set_max_listpack_value):
            return self._convert_encoding(HASHTABLE)
        return 0 if self.encoding_id == LISTPACK else self._convert_encoding(LISTPACK)

    cdef int prepare_encoding(self, int64_t count, Slice first) except -1:
        """Choose the encoding like Redis 7.2, before adding `count` members led by `first`."""
        cdef EncodingLimits limits = self.limits
        cdef int64_t number
        if not limits.has_listpack_sets:
            return 0
        if not self.size:
            if count <= limits.set_max_intset_entries and parse_int(first.at, first.size, &number):
                self.encoding_id = INTSET
            else:
                self.encoding_id = (
                    LISTPACK if count <= limits.set_max_listpack_entries else HASHTABLE)
        elif ((self.encoding_id == LISTPACK and count > limits.set_max_listpack_entries)
              or (self.encoding_id == INTSET and count > limits.set_max_intset_entries)):
            self._convert_encoding(HASHTABLE)
        return 0

    # --- for Python -------------------------------------------------------------------------------

    @classmethod
    def from_members(cls, members, EncodingLimits limits=None, bytes encoding=None):
        cdef SetValue value = cls(limits)
        cdef Slice text
        cdef Member member
        cdef list names = list(members)
        if encoding is not None:
            value.encoding_id = (b"hashtable", b"listpack", b"intset").index(encoding)
        elif len(names) > max(value.limits.set_max_intset_entries,
                              value.limits.set_max_listpack_entries):
            value.encoding_id = HASHTABLE
        for name in names:
            text = bytes_to_slice(name)
            if value.encoding_id != LISTPACK or encoding is None:
                value.insert(text)
            elif not value.find(text, &member):
                value._add_text(text)
        return value

    @property
    def is_compact(self):
        return self.encoding_id != HASHTABLE

    @property
    def encoding(self):
        return (b"hashtable", b"listpack", b"intset")[self.encoding_id]

    def __contains__(self, bytes member not None):
        cdef Member found
        return self.find(bytes_to_slice(member), &found)

    def put(self, bytes member not None):
        return self.insert(bytes_to_slice(member))

    def take(self, bytes member not None):
        return self.remove_member(bytes_to_slice(member))

    def members(self):
        return self.field_names()

    def copy(self):
        cdef SetValue other = SetValue(self.limits)
        if not self.size:
            other.encoding_id = self.encoding_id
        elif self.encoding_id == INTSET:
            if other._replace(&other.single_bucket, 0, 0, self.single_bucket.size) == NULL:
                raise MemoryError
            memcpy(other.single_bucket.at, self.single_bucket.at, self.single_bucket.size)
            other.size = self.size
            other.width = self.width
        else:
            self._copy_to(other)
        return other


COLLECTIONS[SET >> KIND_SHIFT] = SetValue


cdef SetValue set_at(Call call, int index):
    """Return the set at a key, or an empty set if the key is missing."""
    return <SetValue>call.open_collection(index, SET)


cdef list sets_at(Call call, int first):
    """Return the sets for all keys from argument `first` on, for reading only."""
    cdef OpenKey opened
    cdef Entry *entry
    cdef list sets = []
    for index in range(first, call.arg_count):
        if len(sets) < 2:  # Two keys can be open without allocating objects.
            sets.append(call.open_collection(index, SET))
            continue
        entry = call._find(index, &opened, is_read=True, is_access=True)
        value = SetValue(call.store.encoding_limits) if entry == NULL else call.store.value_object(
            entry)
        if type(value) is not SetValue:
            raise WRONG_TYPE
        sets.append(value)
    return sets


cdef int reply_all_members(Call call, SetValue members) except -1:
    """Reply with all members."""
    cdef MemberIterator walk
    members.start_reply(&walk, call.store.member_order_seed)
    return reply_members_from(call, members, &walk)


cdef int reply_combined_members(Call call, SetValue result, list sets) except -1:
    """Reply with the union or difference of `sets`. See `sets.py`."""
    cdef MemberIterator walk
    memset(&walk, 0, sizeof(MemberIterator))
    if result.encoding_id != INTSET or not are_all_intsets(sets):
        result.start_rotated(&walk, call.store.member_order_seed)
    return reply_members_from(call, result, &walk)


cdef bint are_all_intsets(list sets) except -1:
    cdef SetValue each
    for each in sets:
        if each.encoding_id != INTSET:
            return False
    return True


cdef int reply_intersection(Call call, list sets) except -1:
    """Reply with the members that are in all of the sets. See `sets.py`."""
    cdef SetValue smallest = smallest_set(sets)
    cdef SetValue result = new_result_set(sets)
    cdef MemberIterator walk
    intersect(sets, smallest, result, INT64_MAX)
    memset(&walk, 0, sizeof(MemberIterator))
    if smallest.encoding_id == HASHTABLE:
        result.start_rotated(&walk, call.store.member_order_seed)
    return reply_members_from(call, result, &walk)


cdef inline int reply_members_from(Call call, SetValue members, MemberIterator *walk) except -1:
    cdef Member member
    cdef int64_t index
    call.reply_set(members.size)
    for index in range(members.size):
        if not members.next(walk, &member):
            members.wrap_around(walk, &member)
        call.reply_bulk(member.text)
    return 0


cdef Slice random_member(Call call, SetValue members) noexcept:
    """Return a random member, valid until the next change. The set must not be empty."""
    cdef Member member
    members.pick(&call.store.rng_state, &member)
    return member.text


cdef SetValue new_result_set(list sets):
    """Return an empty set with the same limits as the given sets."""
    cdef SetValue result = SetValue.__new__(SetValue)
    result.limits = (<SetValue>sets[0]).limits
    return result


cpdef SetValue intersection(list sets):
    cdef SetValue result = new_result_set(sets)
    intersect(sets, smallest_set(sets), result, INT64_MAX)
    return result


def intersection_size(list sets not None, int64_t limit):
    return intersect(sets, smallest_set(sets), None, limit)


cdef inline SetValue smallest_set(list sets):
    cdef SetValue smallest = sets[0]
    cdef SetValue other
    for other in sets:
        if other.size < smallest.size:
            smallest = other
    return smallest


cdef int64_t intersect(list sets, SetValue smallest, SetValue result, int64_t limit) except -1:
    """Count up to `limit` common members, and add them to `result` if there is one."""
    cdef SetValue other
    cdef int64_t count = 0
    cdef Member member
    cdef MemberIterator walk
    # Most members fail the first lookup, so that one avoids the cost of iterating over a list.
    cdef list others = [each for each in sets if each is not smallest]
    cdef SetValue first = others.pop(0) if others else None
    memset(&walk, 0, sizeof(MemberIterator))
    while smallest.next(&walk, &member):
        if first is not None and not first.has_member(member.text):
            continue
        for other in others:
            if not other.has_member(member.text):
                break
        else:
            if result is not None:
                result.insert(member.text)
            count += 1
            if count == limit:
                break
    return count


cpdef SetValue union(list sets):
    cdef SetValue result = new_result_set(sets)
    cdef SetValue other
    cdef Member member
    cdef MemberIterator walk
    for other in sets:
        memset(&walk, 0, sizeof(MemberIterator))
        while other.next(&walk, &member):
            result.insert(member.text)
    return result


cpdef SetValue difference(list sets):
    cdef SetValue first = sets[0]
    cdef SetValue result = new_result_set(sets)
    cdef SetValue other
    cdef Member member
    cdef MemberIterator walk
    memset(&walk, 0, sizeof(MemberIterator))
    while first.next(&walk, &member):
        for other in sets[1:]:
            if other.has_member(member.text):
                break
        else:
            result.insert(member.text)
    return result
