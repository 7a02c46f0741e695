"""Bucket storage for hashes and sets, based on extendible hashing.

A small collection is a single bucket that keeps insertion order and is searched linearly. A larger
one has many buckets of up to `BUCKET_MAX` members. The leading bits of a member's hash select its
bucket: a directory maps each value of these bits to a bucket number. A full bucket is split on the
next bit, and the directory is doubled if it doesn't cover that bit yet.

The leading hash bits are predictable, so clients can craft members that share a prefix. Doubling
the directory for each extra bit would use too much memory, so such buckets are reached via
`branches`, which are small subdirectories.
"""


cdef class Buckets(Collection):
    """The members of a hash or a set."""

    #: The number of members.
    cdef readonly int64_t size
    # `is_borrowed` means that the single bucket points into an entry; see `Collection.load`.
    cdef bint has_values, is_borrowed
    # The encoding that OBJECT ENCODING reports. All encodings but HASHTABLE must preserve order.
    cdef int encoding_id
    # `longest` is an upper bound on the number of members in any bucket, for random picks.
    cdef uint32_t long_string_count, longest
    # The single bucket of a small collection.
    cdef Bucket single_bucket
    # The buckets and directory of a larger collection.
    cdef Bucket *buckets
    cdef uint32_t bucket_count, bucket_capacity
    cdef uint32_t *directory
    cdef int bits
    cdef Branch *branches
    cdef uint32_t branch_count

    def __cinit__(self, *args, **options):
        self.used_bytes = EMPTY_BYTES
        self.longest = BUCKET_MAX

    def __dealloc__(self):
        self.clear()

    def __len__(self):
        return self.size

    def estimate_bytes(self, samples=0):
        """Return the memory usage. A small collection is inline, and has no object overhead."""
        cdef bint is_small = self.directory == NULL and self.single_bucket.size <= PACKED_MAX
        return self.used_bytes - (EMPTY_BYTES if is_small else 0)

    cdef bint should_delete_key(self) noexcept:
        return not self.size

    cdef int clear(self) noexcept:
        cdef uint32_t index
        for index in range(self.bucket_count):
            self._free_bucket(&self.buckets[index])
        if not self.is_borrowed:
            self._free_bucket(&self.single_bucket)
        self._free_directory()
        self.size = 0
        self.is_borrowed = False
        self.longest = BUCKET_MAX
        memset(&self.single_bucket, 0, sizeof(Bucket))
        return 0

    cdef void _free_bucket(self, Bucket *bucket) noexcept:
        cdef const char *at = bucket.at
        cdef const char *end = bucket.at + bucket.size
        cdef LongString *found[2]
        while self.long_string_count and at < end:
            self._find_long_strings(at, skip_stored_item(at), found)
            self._count_long_string(found[0], -1)
            deallocate(found[0])
            at = skip_stored_item(at)
        self._free_memory(bucket)

    # --- bucket memory ----------------------------------------------------------------------------

    cdef int keep(self) except -1:
        cdef char *at
        if self.is_borrowed:
            at = <char *>allocate(bucket_capacity_for(self.single_bucket.size))
            if at == NULL:
                raise MemoryError
            memcpy(at, self.single_bucket.at, self.single_bucket.size)
            self.single_bucket.at = at
            self.is_borrowed = False
            self.used_bytes += allocation_size(bucket_capacity_for(self.single_bucket.size))
        return 0

    cdef int move_blocks(self, DefragCursor *cursor) except -1:
        cdef uint32_t index
        self.buckets = <Bucket *>relocated(self.buckets, cursor)
        self.directory = <uint32_t *>relocated(self.directory, cursor)
        self.branches = <Branch *>relocated(self.branches, cursor)
        self._move_bucket(&self.single_bucket, cursor)
        for index in range(resume_index(cursor, self.bucket_count), self.bucket_count):
            if not may_visit(cursor):
                break
            self._move_bucket(&self.buckets[index], cursor)
        return 0

    cdef void _move_bucket(self, Bucket *bucket, DefragCursor *cursor) noexcept:
        cdef char *at = <char *>relocated(bucket.at, cursor)
        cdef void *long_string
        bucket.at = at
        while self.long_string_count and at < bucket.at + bucket.size:
            if <uint8_t>at[0] == OUT_OF_LINE:
                memcpy(&long_string, at + 1, 8)
                long_string = relocated(long_string, cursor)
                memcpy(at + 1, &long_string, 8)
            at = <char *>skip_stored_item(at)
            cursor.work -= 1

    cdef bint _fit(self, Bucket *bucket, size_t size) noexcept:
        """Reallocate a bucket for a new size. Return False if out of memory."""
        cdef size_t capacity = bucket_capacity_for(size)
        cdef size_t before = bucket_capacity_for(bucket.size) if bucket.at != NULL else 0
        cdef char *at
        if capacity != before:
            at = <char *>reallocate(bucket.at, capacity)
            if at != NULL:
                bucket.at = at
            elif capacity > before:
                return False
            self.used_bytes += <int64_t>allocation_size(capacity) - <int64_t>(
                allocation_size(before) if before else 0)
        return True

    cdef char *_replace(self, Bucket *bucket, size_t start, size_t end, size_t more) noexcept:
        """Replace a range of a bucket with a gap of `more` bytes. Return NULL if out of memory."""
        cdef size_t size = bucket.size - (end - start) + more
        if size >= bucket.size and not self._fit(bucket, size):
            return NULL
        memmove(bucket.at + start + more, bucket.at + end, bucket.size - end)
        if size < bucket.size:
            self._fit(bucket, size)
        bucket.size = <uint32_t>size
        return bucket.at + start

    cdef int _write(
            self, Bucket *bucket, size_t start, size_t end, Slice *text, int64_t expire_at_ms,
                    Slice *value) except -1:
        """Replace a range of a bucket with a member, expiration time and value, each optional."""
        cdef Slice *texts[2]
        cdef LongString *long_strings[2]
        cdef LongString *old[2]
        cdef size_t more = 0 if expire_at_ms == NO_EXPIRY else EXPIRY_BYTES
        cdef char *at
        cdef int index
        texts[0] = text
        texts[1] = value
        long_strings[0] = NULL
        long_strings[1] = NULL
        for index in range(2):
            if texts[index] != NULL:
                more += stored_string_size(texts[index])
                if texts[index].size > INLINE_MAX:
                    long_strings[index] = allocate_long_string(texts[index])
                    if long_strings[index] == NULL:
                        deallocate(long_strings[0])
                        raise MemoryError
        self._find_long_strings(bucket.at + start, bucket.at + end, old)
        at = self._replace(bucket, start, end, more)
        if at == NULL:
            deallocate(long_strings[0])
            deallocate(long_strings[1])
            raise MemoryError
        if text != NULL:
            at = write_stored_string(at, text, long_strings[0])
        if expire_at_ms != NO_EXPIRY:
            at[0] = <char>EXPIRY_MARKER
            memcpy(at + 1, &expire_at_ms, 8)
            at += EXPIRY_BYTES
        if value != NULL:
            write_stored_string(at, value, long_strings[1])
        for index in range(2):
            self._count_long_string(long_strings[index], 1)
            self._count_long_string(old[index], -1)
            deallocate(old[index])
        return 0

    cdef inline void _find_long_strings(
            self, const char *at, const char *end, LongString **found) noexcept:
        """Find the out-of-line strings in a range of a bucket. There are at most two."""
        found[0] = NULL
        found[1] = NULL
        if not self.long_string_count:
            return
        while at < end:
            if <uint8_t>at[0] == OUT_OF_LINE:
                memcpy(&found[found[0] != NULL], at + 1, 8)
            at = skip_stored_item(at)

    cdef inline void _count_long_string(self, LongString *long_string, int sign) noexcept:
        if long_string != NULL:
            self.long_string_count += sign
            self.used_bytes += sign * <int64_t>allocation_size(
                sizeof(LongString) + long_string.size)

    # --- multiple buckets -------------------------------------------------------------------------

    cdef DirectoryRef _directory_for(self, uint64_t hash) noexcept:
        """Return the directory or branch that points to the bucket for a hash."""
        cdef DirectoryRef found
        cdef uint32_t number
        found.at = self.directory
        found.skipped = 0
        found.bits = self.bits
        while True:
            number = found.at[hash << found.skipped >> (64 - found.bits)]
            if not number & BRANCH:
                return found
            found.at = self.branches[number ^ BRANCH].directory
            found.skipped = self.branches[number ^ BRANCH].skipped
            found.bits = BRANCH_BITS

    cdef uint32_t _bucket_index_of(self, uint64_t hash) noexcept:
        """Return the index of the bucket for a hash."""
        cdef DirectoryRef found = self._directory_for(hash)
        return found.at[hash << found.skipped >> (64 - found.bits)]

    cdef int _split_if_full(self, Bucket *bucket) except -1:
        """Split a bucket that has become too large."""
        cdef uint32_t index
        cdef bint is_ordered = self.directory == NULL and self.encoding_id != HASHTABLE
        if bucket.count <= (ORDERED_MAX if is_ordered else BUCKET_MAX):
            return 0
        try:
            if self.directory == NULL:
                self._create_directory()
                bucket = self.buckets
            self._split_all(<uint32_t>(bucket - self.buckets))
        except MemoryError:  # Keep the oversized bucket.
            for index in range(self.bucket_count):
                self.longest = max(self.longest, self.buckets[index].count)
        return 0

    cdef int _create_directory(self) except -1:
        """Create the directory, with the single bucket as its first bucket."""
        cdef Bucket *buckets = <Bucket *>allocate(4 * sizeof(Bucket))
        cdef uint32_t *directory = <uint32_t *>allocate_zeros(2 * sizeof(uint32_t))
        if buckets == NULL or directory == NULL:
            deallocate(buckets)
            deallocate(directory)
            raise MemoryError
        buckets[0] = self.single_bucket
        memset(&self.single_bucket, 0, sizeof(Bucket))
        self.buckets = buckets
        self.bucket_count = 1
        self.bucket_capacity = 4
        self.directory = directory
        self.bits = 1
        self.used_bytes += allocation_size(4 * sizeof(Bucket)) + allocation_size(
            2 * sizeof(uint32_t))
        return 0

    cdef int _split_all(self, uint32_t number) except -1:
        """Split a bucket recursively until none of the resulting buckets is too large."""
        cdef uint32_t other
        while (self.buckets[number].count > BUCKET_MAX
               and self.buckets[number].depth < SPLIT_DEPTH_MAX):
            other = self.bucket_count
            self._split(number)
            self._split_all(other)
        self.longest = max(self.longest, self.buckets[number].count)
        return 0

    cdef int _split(self, uint32_t number) except -1:
        """Split a bucket, moving the members whose next hash bit is set to a new bucket."""
        cdef Bucket old = self.buckets[number]
        cdef Bucket new = old
        cdef uint64_t bit = <uint64_t>1 << (63 - old.depth)
        cdef DirectoryRef directory = self._directory_for(old.first)
        cdef const char *at = old.at
        cdef const char *end = old.at + old.size
        cdef const char *after
        cdef Slice text
        if old.depth == directory.skipped + directory.bits:
            self._extend_directory(old.first, &directory)
        self._grow_buckets()
        new.at = <char *>allocate(bucket_capacity_for(old.size))
        if new.at == NULL:
            raise MemoryError
        self.used_bytes += allocation_size(bucket_capacity_for(old.size))
        new.first |= bit
        new.size = 0
        new.count = 0
        old.size = 0
        old.depth += 1
        new.depth = old.depth
        while at < end:
            after = skip_member(at, self.has_values)
            text = read_stored_string(at)
            if (unkeyed_hash(text) if old.depth <= 32 else full_hash(text)) & bit:
                memcpy(new.at + new.size, at, after - at)
                new.size += <uint32_t>(after - at)
                new.count += 1
            else:
                memmove(old.at + old.size, at, after - at)
                old.size += <uint32_t>(after - at)
            at = after
        old.count -= new.count
        self._shrink(&old, self.buckets[number].size)
        self._shrink(&new, self.buckets[number].size)
        self.buckets[number] = old
        self.buckets[self.bucket_count] = new
        self.bucket_count += 1
        self._point_directory_at(&new, self.bucket_count - 1)
        return 0

    cdef void _shrink(self, Bucket *bucket, uint32_t before) noexcept:
        """Release the excess memory of a bucket that has shrunk from `before` bytes."""
        cdef uint32_t size = bucket.size
        bucket.size = before
        self._fit(bucket, size)
        bucket.size = size

    cdef void _point_directory_at(self, Bucket *bucket, uint32_t number) noexcept:
        """Point all directory entries for a bucket's hash prefix at that bucket."""
        cdef DirectoryRef directory = self._directory_for(bucket.first)
        cdef uint64_t index = bucket.first << directory.skipped >> (64 - directory.bits)
        cdef uint64_t end = index + (
            <uint64_t>1 << (directory.skipped + directory.bits - bucket.depth))
        while index < end:
            directory.at[index] = number
            index += 1

    cdef int _extend_directory(self, uint64_t hash, DirectoryRef *found) except -1:
        """Double the directory or add a branch, so that the bucket for `hash` can be split."""
        cdef uint32_t *directory
        cdef Branch *branches
        cdef uint32_t index
        cdef uint32_t position
        cdef uint32_t count = 1 << self.bits
        # Random hashes need up to 8 directory entries per bucket.
        if not found.skipped and count < BRANCH and count // 8 <= self.bucket_count + 1:
            directory = <uint32_t *>reallocate(self.directory, 2 * count * sizeof(uint32_t))
            if directory == NULL:
                raise MemoryError
            for index in range(count):
                directory[2 * (count - index) - 1] = directory[count - index - 1]
                directory[2 * (count - index) - 2] = directory[count - index - 1]
            self.used_bytes += (<int64_t>allocation_size(2 * count * sizeof(uint32_t))
                                - <int64_t>allocation_size(count * sizeof(uint32_t)))
            self.directory = directory
            self.bits += 1
            return 0
        if not self.branch_count & (self.branch_count - 1):  # The array is full.
            count = max(1u, 2u * self.branch_count)
            branches = <Branch *>reallocate(self.branches, count * sizeof(Branch))
            if branches == NULL:
                raise MemoryError
            self.used_bytes += (count - self.branch_count) * sizeof(Branch)
            self.branches = branches
            found[0] = self._directory_for(hash)
        index = <uint32_t>(hash << found.skipped >> (64 - found.bits))
        for position in range(16):
            self.branches[self.branch_count].directory[position] = found.at[index]
        self.branches[self.branch_count].skipped = found.skipped + found.bits
        found.at[index] = BRANCH | self.branch_count
        self.branch_count += 1
        return 0

    cdef int _grow_buckets(self) except -1:
        """Ensure that there is room for another bucket."""
        cdef uint32_t capacity = self.bucket_capacity + self.bucket_capacity // 4 + 4
        cdef Bucket *buckets
        if self.bucket_count == BRANCH:  # The caller then keeps an oversized bucket.
            raise MemoryError
        if self.bucket_count == self.bucket_capacity:
            buckets = <Bucket *>reallocate(self.buckets, capacity * sizeof(Bucket))
            if buckets == NULL:
                raise MemoryError
            self.used_bytes += (<int64_t>allocation_size(capacity * sizeof(Bucket))
                                - <int64_t>allocation_size(self.bucket_capacity * sizeof(Bucket)))
            self.buckets = buckets
            self.bucket_capacity = capacity
        return 0

    cdef int _join(self, uint32_t number) noexcept:
        """Merge a bucket that has become small with the sibling that it was split from."""
        cdef Bucket *bucket = &self.buckets[number]
        cdef Bucket *half
        cdef DirectoryRef directory = self._directory_for(bucket.first)
        cdef uint64_t bit
        cdef uint32_t other
        cdef uint32_t last = self.bucket_count - 1
        cdef char *at
        if bucket.depth <= directory.skipped or not bucket.depth:
            return 0
        bit = <uint64_t>1 << (64 - bucket.depth)
        other = directory.at[(bucket.first ^ bit) << directory.skipped >> (64 - directory.bits)]
        half = &self.buckets[other & ~<uint32_t>BRANCH]
        if (other & BRANCH or half.depth != bucket.depth
                or bucket.count + half.count > BUCKET_MAX // 2):
            return 0
        at = self._replace(bucket, bucket.size, bucket.size, half.size)
        if at == NULL:
            return 0
        memcpy(at, half.at, half.size)
        bucket.count += half.count
        bucket.first &= ~bit
        bucket.depth -= 1
        self._point_directory_at(bucket, number)
        self._free_memory(half)
        if other != last:
            self.buckets[other] = self.buckets[last]
            self._point_directory_at(half, other)
        self.bucket_count = last
        if not last & (last - 1):
            self._shrink_directory()
        return 0

    cdef void _shrink_directory(self) noexcept:
        """Shrink the bucket array and the directory where possible."""
        cdef uint32_t count = 1 << self.bits
        cdef uint32_t index
        cdef int depth = 1
        cdef void *at
        if self.bucket_count * 2 < self.bucket_capacity:
            at = reallocate(self.buckets, self.bucket_count * sizeof(Bucket))
            if at != NULL:
                self.used_bytes -= (<int64_t>allocation_size(self.bucket_capacity * sizeof(Bucket))
                                    - <int64_t>allocation_size(self.bucket_count * sizeof(Bucket)))
                self.buckets = <Bucket *>at
                self.bucket_capacity = self.bucket_count
        for index in range(self.bucket_count):
            depth = max(depth, self.buckets[index].depth)
        while not self.branch_count and self.bits > depth and count >= 8 * self.bucket_count:
            for index in range(count // 2):
                self.directory[index] = self.directory[2 * index]
            self.used_bytes -= (<int64_t>allocation_size(count * sizeof(uint32_t))
                                - <int64_t>allocation_size(count // 2 * sizeof(uint32_t)))
            count //= 2
            self.bits -= 1
            at = reallocate(self.directory, count * sizeof(uint32_t))
            if at != NULL:
                self.directory = <uint32_t *>at

    cdef int _remove_directory(self) noexcept:
        """Merge the remaining members into a single bucket and free the directory."""
        cdef Bucket single_bucket
        cdef uint32_t index
        cdef char *at
        memset(&single_bucket, 0, sizeof(Bucket))
        for index in range(self.bucket_count):
            at = self._replace(
                &single_bucket, single_bucket.size, single_bucket.size, self.buckets[index].size)
            if at == NULL:
                self._free_memory(&single_bucket)
                return 0
            memcpy(at, self.buckets[index].at, self.buckets[index].size)
            single_bucket.count += self.buckets[index].count
        for index in range(self.bucket_count):
            self._free_memory(&self.buckets[index])
        self._free_directory()
        self.single_bucket = single_bucket
        self.longest = BUCKET_MAX
        return 0

    cdef void _free_memory(self, Bucket *bucket) noexcept:
        """Free a bucket, but not the out-of-line strings that it references."""
        if bucket.at != NULL:
            self.used_bytes -= allocation_size(bucket_capacity_for(bucket.size))
            deallocate(bucket.at)

    cdef void _free_directory(self) noexcept:
        cdef int64_t branches = 1 if self.branch_count else 0
        while branches < self.branch_count:
            branches *= 2
        if self.directory != NULL:
            self.used_bytes -= (branches * sizeof(Branch)
                                + allocation_size(self.bucket_capacity * sizeof(Bucket))
                                + allocation_size(<size_t>4 << self.bits))
        deallocate(self.buckets)
        deallocate(self.directory)
        deallocate(self.branches)
        self.buckets = NULL
        self.directory = NULL
        self.branches = NULL
        self.bucket_count = 0
        self.bucket_capacity = 0
        self.branch_count = 0
