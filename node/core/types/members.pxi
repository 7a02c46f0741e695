"""Code shared by hashes and sets."""

from ..errors import OUT_OF_RANGE

cdef enum:
    # The limit on random picks with repetition, to avoid blocking other clients for too long.
    REPEATED_PICKS_MAX = 1 << 22

cdef Limits DEFAULT_LIMITS = Limits()


cdef inline Word word_in(bytes text) noexcept:
    cdef Word word
    word.at, word.size = PyBytes_AS_STRING(text), PyBytes_GET_SIZE(text)
    return word


cdef class Members(Buckets):
    """The members of a set, or the fields of a hash."""

    # --- finding members --------------------------------------------------------------------------

    cdef inline Bucket *_bucket_of(self, Word text) noexcept:
        cdef uint32_t number
        cdef Bucket *bucket
        if self.places == NULL:
            return &self.only
        number = self.places[public_hash(text) >> (64 - self.bits)]
        if number & BRANCH:
            number = self._number_of(whole_hash(text))
        bucket = &self.buckets[number]
        prefetch(bucket.at)
        prefetch(bucket.at + 64)
        prefetch(bucket.at + 128)
        return bucket

    cdef void _look_at(self, Member *member, Bucket *bucket, const char *at) noexcept:
        """Fill in `member` from the record at `at` in a bucket."""
        cdef const char *middle = past_piece(at)
        member.bucket, member.is_there = bucket, True
        member.start, member.middle = <uint32_t>(at - bucket.at), <uint32_t>(middle - bucket.at)
        member.text, member.end_ms = read_piece(at), NO_END
        if self.has_values:
            if <uint8_t>middle[0] == TIMED:
                memcpy(&member.end_ms, middle + 1, 8)
                middle += TIMED_BYTES
            member.value = read_piece(middle)
            middle = past_piece(middle)
        member.end = <uint32_t>(middle - bucket.at)

    cdef bint find(self, Word text, Member *member) noexcept:
        """Find a member and return whether it exists. `member` is valid until the next change."""
        cdef Bucket *bucket = self._bucket_of(text)
        cdef const char *at = find_piece(bucket, &text, self.has_values)
        member.bucket, member.is_there = bucket, False
        if at != NULL:
            self._look_at(member, bucket, at)
        return member.is_there

    cdef bint next(self, Walk *walk, Member *member) noexcept:
        """Advance to the next member. Return False at the end.

        `walk` must start out zeroed, and the collection must not change during iteration.
        """
        cdef Bucket *bucket = &self.only if self.places == NULL else &self.buckets[walk.bucket]
        while walk.offset == bucket.size:
            walk.bucket += 1
            if walk.bucket >= self.bucket_count:
                return False
            walk.offset, bucket = 0, &self.buckets[walk.bucket]
        self._look_at(member, bucket, bucket.at + walk.offset)
        walk.offset = member.end
        return True

    cdef void pick(self, uint64_t *dice, Member *member) noexcept:
        """Pick a member uniformly at random. The collection must not be empty."""
        cdef Bucket *bucket = &self.only
        cdef uint64_t index
        cdef const char *at
        if self.places == NULL:
            index = drawn(dice, self.size)
        else:
            while True:
                bucket = &self.buckets[drawn(dice, self.bucket_count)]
                index = drawn(dice, self.longest)
                if index < bucket.count:
                    break
        at = bucket.at
        while index:
            at = past_member(at, self.has_values)
            index -= 1
        self._look_at(member, bucket, at)

    # --- adding and removing ----------------------------------------------------------------------

    cdef int _add(self, Member *member, Word *text, int64_t end_ms, Word *value) except -1:
        """Add a member to the bucket in which `find` failed to find it."""
        cdef Bucket *bucket = member.bucket
        if bucket.count == 0xFFFF:
            raise MemoryError
        self._write(bucket, bucket.size, bucket.size, text, end_ms, value)
        bucket.count += 1
        self.size += 1
        return 0

    cdef int _remove(self, Member *member) except -1:
        """Remove a member located by a previous lookup."""
        cdef Bucket *bucket = member.bucket
        self._write(bucket, member.start, member.end, NULL, NO_END, NULL)
        bucket.count -= 1
        self.size -= 1
        if self.places != NULL:
            if self.size <= BUCKET_MAX // 2:
                self._end_places()
            elif bucket.count <= BUCKET_MAX // 4:
                self._join(<uint32_t>(bucket - self.buckets))
        return 0

    # --- packing, copying and iteration -----------------------------------------------------------

    cdef void _borrow(self, const char *text, size_t size) noexcept:
        """Use a packed form in place, without copying it."""
        self.form = text[0] & 3
        self.only.at, self.only.size = <char *>text + 2, <uint32_t>size - 2u
        self.size = self.only.count = <uint8_t>text[1]
        self.is_borrowed = True

    cdef bint _pack(self, Buffer *text, int flags) except -1:
        cdef char head[2]
        if (self.places != NULL or self.long_count or self.only.size > PACKED_MAX
                or self.size > PACKED_COUNT_MAX):
            return False
        head[0], head[1] = <char>(self.form | flags), <char>self.size
        add(text, head, 2)
        add(text, self.only.at, self.only.size)
        return True

    def crumble(self, int64_t count):
        """Free about `count` members of a discarded value, and return the number freed."""
        cdef int64_t freed = 0
        while freed < count and self.bucket_count:
            self.bucket_count -= 1
            freed += self.buckets[self.bucket_count].count
            self._free_bucket(&self.buckets[self.bucket_count])
        self.size -= freed
        if not self.bucket_count:
            freed += self.size
            self.clear()
        return freed

    cdef int _copy_to(self, Members other) except -1:
        """Copy all members into the empty collection `other`."""
        cdef Member member
        cdef Member place
        cdef Walk walk
        memset(&walk, 0, sizeof(Walk))
        other.form = self.form
        while self.next(&walk, &member):
            other.find(member.text, &place)
            other._add(&place, &member.text, member.end_ms,
                       &member.value if self.has_values else NULL)
            other._divide(place.bucket)
        return 0

    def __iter__(self):
        return iter(self.names())

    def names(self):
        """Return the members of a set, or the field names of a hash."""
        cdef Member member
        cdef Walk walk
        cdef list found = []
        memset(&walk, 0, sizeof(Walk))
        while self.next(&walk, &member):
            found.append(object_of(&member.text))
        return found

    cdef uint64_t gather(self, uint64_t cursor, uint64_t count, Findings found) except? 1:
        cdef uint64_t hash = cursor << 32
        cdef Bucket *bucket
        cdef Member member
        cdef Walk walk
        if cursor >> 32:
            return 0
        if self.places == NULL or (not cursor and count >= <uint64_t>self.size):
            memset(&walk, 0, sizeof(Walk))
            while self.next(&walk, &member):
                if (not hash or public_hash(member.text) >= hash) and found.offer(member.text):
                    found.take(member.value)
            return 0
        while True:
            bucket, member.end = &self.buckets[self._number_of(hash)], 0
            while member.end < bucket.size:
                self._look_at(&member, bucket, bucket.at + member.end)
                if ((bucket.first >= hash or public_hash(member.text) >= hash)
                        and found.offer(member.text)):
                    found.take(member.value)
            hash = bucket.first + (<uint64_t>1 << (63 - bucket.depth) << 1)
            # Never stop between members with the same CRC32.
            if not hash or (found.seen >= count and not hash & 0xFFFFFFFF):
                return hash >> 32


def join_members(Members value not None, size_t longest, encode, uint32_t start, size_t most_bytes):
    """Encode strings for a snapshot. See `members.py`. Positions are bucket indexes."""
    cdef Member member
    cdef Walk walk
    cdef Buffer buffer
    cdef uint32_t bucket = start
    if start and start >= value.bucket_count:
        raise IndexError("the collection has changed")
    memset(&buffer, 0, sizeof(Buffer))
    walk.bucket, walk.offset = start, 0
    try:
        while value.next(&walk, &member):
            if walk.bucket != bucket and buffer.size >= most_bytes:
                return PyBytes_FromStringAndSize(buffer.at, buffer.size), walk.bucket
            bucket = walk.bucket
            add_saved_text(&buffer, member.text, longest, encode)
            if value.has_values:
                add_saved_text(&buffer, member.value, longest, encode)
        return PyBytes_FromStringAndSize(buffer.at, buffer.size), 0
    finally:
        free(buffer.at)


def some_fields(Members value not None, uint32_t start):
    cdef Member member
    cdef Walk walk
    cdef list found = []
    if start and start >= value.bucket_count:
        raise IndexError("the collection has changed")
    walk.bucket, walk.offset = start, 0
    while value.next(&walk, &member):
        if walk.bucket != start:
            return found, walk.bucket
        if value.has_values:
            found.append((object_of(&member.text), object_of(&member.value),
                          None if member.end_ms == NO_END else member.end_ms))
        else:
            found.append((object_of(&member.text), b"", None))
    return found, 0


# --- random members -------------------------------------------------------------------------------


cdef int reply_random(Call call, Members members) except -1:
    """Reply with a random member, or null if the collection is empty."""
    cdef Member member
    if not members.size:
        return call.reply_null()
    members.pick(&call.store.dice, &member)
    return call.reply_text(member.text)


cdef int reply_several(Call call, Members members, int64_t count, bint with_values) except -1:
    """Reply with distinct random members, or allow repeats if `count` is negative."""
    cdef Member member
    cdef Walk walk
    cdef HashValue chosen
    cdef Word nothing
    cdef int64_t left = members.size
    if -count > REPEATED_PICKS_MAX and left:
        raise OUT_OF_RANGE
    count = min(count, left) if left else 0
    call.reply_array(abs(count) * (2 if with_values and not call.is_resp3 else 1))
    if 0 < count < left // 3:
        chosen = HashValue()
        nothing.at, nothing.size = b"", 0
        while chosen.size < count:
            members.pick(&call.store.dice, &member)
            if chosen.set_text(member.text, nothing, False):
                reply_member(call, &member, with_values)
        return 0
    memset(&walk, 0, sizeof(Walk))
    while count > 0:
        # Selection sampling: pick each member with probability count / left.
        members.next(&walk, &member)
        if drawn(&call.store.dice, left) < <uint64_t>count:
            reply_member(call, &member, with_values)
            count -= 1
        left -= 1
    while count:
        members.pick(&call.store.dice, &member)
        reply_member(call, &member, with_values)
        count += 1
    return 0


cdef int reply_member(Call call, Member *member, bint with_value) except -1:
    if with_value and call.is_resp3:
        call.reply_array(2)
    call.reply_text(member.text)
    if with_value:
        call.reply_text(member.value)
    return 0
