"""The encoding and hashing of the members of hashes and sets.

A member is stored as a record in a bucket. The record holds the member's name and, for a hash
field, an optional expiration time and the value. Strings are length-prefixed, and very long ones
are allocated out of line.

A member's hash starts with its CRC32, so that the scan order is the same on all nodes and in both
cores. Because clients can craft members with the same CRC32, the remaining bits come from a keyed
hash.
"""

cdef enum:
    # The first byte of a string is either its length or one of these markers.
    WIDE_LENGTH = 240  # A two-byte length follows.
    OUT_OF_LINE = 241  # The address of a `LongString` follows.
    EXPIRY_MARKER = 242  # An expiration time follows, and then the value.
    EXPIRY_BYTES = 9
    INLINE_MAX = 1024
    BUCKET_MAX = 16
    # Redis preserves the order of small collections. Above this size, linear search is too slow.
    ORDERED_MAX = 128
    # The packed form of a collection: flags, the number of members, and the bucket.
    PACKED_MAX = 4096
    PACKED_COUNT_MAX = 255
    PACKED_HAS_TTLS = 64
    SPLIT_DEPTH_MAX = 32 + HASH_BITS
    BRANCH_BITS = 4
    BRANCH = 0x40000000
    # The encodings that OBJECT ENCODING reports.
    HASHTABLE = 0
    LISTPACK = 1
    INTSET = 2
    # The size of the object itself.
    EMPTY_BYTES = 192

cdef struct LongString:
    size_t size

cdef struct Bucket:
    char *at
    uint64_t first  # The lowest hash that maps to this bucket.
    uint32_t size
    uint16_t count
    uint8_t depth  # The length of the common hash prefix, in bits.

cdef struct Branch:
    uint32_t directory[16]
    int skipped

# A directory or branch, with the number of hash bits consumed to reach it and the number of bits
# that index it.
cdef struct DirectoryRef:
    uint32_t *at
    int skipped, bits

# The location of a member's record, or where it would be inserted if `is_present` is false.
cdef struct Member:
    Bucket *bucket
    # Offsets in the bucket. `middle` follows the name, and precedes the expiration time and value.
    uint32_t start, middle, end
    bint is_present
    Slice text, value
    int64_t expire_at_ms

cdef struct MemberIterator:
    uint32_t bucket, offset


# --- member hashing -------------------------------------------------------------------------------

cdef uint32_t CRC32[8][256]
#: Derived from Python's hash randomization secret.
cdef uint64_t MEMBER_SECRET[2]


cdef void prepare_hashes() noexcept:
    cdef uint32_t code
    cdef int byte, after
    for byte in range(256):
        code = byte
        for after in range(8):
            code = code >> 1 ^ (0xEDB88320u if code & 1 else 0)
        CRC32[0][byte] = code
    for after in range(1, 8):
        for byte in range(256):
            code = CRC32[after - 1][byte]
            CRC32[after][byte] = code >> 8 ^ CRC32[0][code & 255]


prepare_hashes()
MEMBER_SECRET[0] = hash(b"members") & WORD_MASK
MEMBER_SECRET[1] = hash(b"of tables") & WORD_MASK


cdef inline uint32_t crc32_of(const Slice *text) noexcept:
    cdef const unsigned char *at = <const unsigned char *>text.at
    cdef const unsigned char *end = at + text.size
    cdef uint32_t code = 0xFFFFFFFFu
    cdef uint64_t word64
    while end - at >= 8:
        memcpy(&word64, at, 8)
        word64 ^= code
        code = (CRC32[7][word64 & 255] ^ CRC32[6][word64 >> 8 & 255]
                ^ CRC32[5][word64 >> 16 & 255] ^ CRC32[4][word64 >> 24 & 255]
                ^ CRC32[3][word64 >> 32 & 255] ^ CRC32[2][word64 >> 40 & 255]
                ^ CRC32[1][word64 >> 48 & 255] ^ CRC32[0][word64 >> 56])
        at += 8
    while at < end:
        code = code >> 8 ^ CRC32[0][(code ^ at[0]) & 255]
        at += 1
    return ~code


cdef inline uint64_t unkeyed_hash(Slice text) noexcept:
    """Return the unkeyed upper half of a member's hash."""
    return <uint64_t>crc32_of(&text) << 32


cdef uint64_t full_hash(Slice text) noexcept:
    return (unkeyed_hash(text)
            | <uint64_t>hash_of(text.at, text.size, MEMBER_SECRET) << (32 - HASH_BITS))


# --- strings in buckets ---------------------------------------------------------------------------


cdef inline size_t stored_string_size(Slice *text) noexcept:
    """Return the number of bytes that a string occupies in a bucket."""
    if text.size < WIDE_LENGTH:
        return text.size + 1
    return text.size + 3 if text.size <= INLINE_MAX else 9


cdef inline Slice read_stored_string(const char *at) noexcept:
    """Return the string stored at `at` in a bucket."""
    cdef Slice text
    cdef uint16_t size
    cdef LongString *long_string
    text.at = at + 1
    text.size = <uint8_t>at[0]
    if text.size == WIDE_LENGTH:
        memcpy(&size, at + 1, 2)
        text.at = at + 3
        text.size = size
    elif text.size > WIDE_LENGTH:
        memcpy(&long_string, at + 1, 8)
        text.at = <char *>(long_string + 1)
        text.size = long_string.size
    return text


cdef inline const char *skip_stored_item(const char *at) noexcept:
    """Return the address just past a string or an expiration time."""
    cdef uint16_t size
    if <uint8_t>at[0] < WIDE_LENGTH:
        return at + 1 + <uint8_t>at[0]
    if <uint8_t>at[0] > WIDE_LENGTH:
        return at + 9
    memcpy(&size, at + 1, 2)
    return at + 3 + size


cdef inline const char *skip_member(const char *at, bint has_value) noexcept:
    at = skip_stored_item(at)
    if has_value:
        if <uint8_t>at[0] == EXPIRY_MARKER:
            at += EXPIRY_BYTES
        at = skip_stored_item(at)
    return at


cdef char *write_stored_string(char *at, Slice *text, LongString *long_string) noexcept:
    """Write a string into `stored_string_size(text)` bytes, and return the address just past it."""
    cdef uint16_t size = <uint16_t>text.size
    if long_string != NULL:
        at[0] = <char>OUT_OF_LINE
        memcpy(at + 1, &long_string, 8)
        return at + 9
    if text.size < WIDE_LENGTH:
        at[0] = <char>text.size
        at += 1
    else:
        at[0] = <char>WIDE_LENGTH
        memcpy(at + 1, &size, 2)
        at += 3
    memcpy(at, text.at, text.size)
    return at + text.size


cdef const char *find_record(Bucket *bucket, Slice *text, bint has_value) noexcept:
    """Return a member's record, or NULL if it isn't in the bucket."""
    cdef const char *at = bucket.at
    cdef const char *end = bucket.at + bucket.size
    cdef size_t size = text.size
    cdef Slice found
    cdef uint32_t last = 0
    cdef uint32_t other = 0
    if 4 <= size < WIDE_LENGTH:
        memcpy(&last, text.at + size - 4, 4)  # Similar names usually differ at the end.
        while at < end:
            if <uint8_t>at[0] == size:
                memcpy(&other, at + size - 3, 4)
                if other == last and not memcmp(at + 1, text.at, size - 4):
                    return at
            at = skip_member(at, has_value)
        return NULL
    if 0 < size < 4:
        while at < end:
            if (<uint8_t>at[0] == size and at[size] == text.at[size - 1]
                    and at[1] == text.at[0] and at[1 + size // 2] == text.at[size // 2]):
                return at
            at = skip_member(at, has_value)
        return NULL
    while at < end:
        found = read_stored_string(at)
        if slices_equal(found, text[0]):
            return at
        at = skip_member(at, has_value)
    return NULL


cdef inline size_t bucket_capacity_for(size_t size) noexcept:
    """Return the capacity for a bucket, rounded up to avoid frequent reallocation."""
    cdef size_t step = 32
    while step * 16 < size:
        step *= 2
    return (size + step) & ~(step - 1)


cdef inline uint64_t next_random_below(uint64_t *rng_state, uint64_t below) noexcept:
    """Return a random number less than `below`. `rng_state` must not be 0."""
    rng_state[0] ^= rng_state[0] << 13
    rng_state[0] ^= rng_state[0] >> 7
    rng_state[0] ^= rng_state[0] << 17
    return <uint64_t>(<uint128_t>rng_state[0] * below >> 64)


cdef LongString *allocate_long_string(Slice *text) noexcept:
    """Return an out-of-line copy of a long string, or NULL if out of memory."""
    cdef LongString *long_string = <LongString *>allocate(sizeof(LongString) + text.size)
    if long_string != NULL:
        long_string.size = text.size
        memcpy(long_string + 1, text.at, text.size)
    return long_string
