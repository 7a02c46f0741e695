"""The members of hashes and sets: their texts and hashes.

A member is a record in a bucket of memory: its text and, in a hash, its expiry time if it has one,
and its value. A text follows its length, and a very long one is allocated on its own.

The hash of a member begins with its CRC32, so the order of a scan is the same on all nodes, also in
the plain core. But clients can choose members with the same CRC32. So the hash continues with bits
that depend on a secret.
"""

cdef enum:
    # How a text begins: with its length, or with one of these.
    WIDE = 240  # Its length takes two bytes.
    APART = 241  # The address of a `LongText` follows.
    TIMED = 242  # An expiry time follows, and then the value.
    TIMED_BYTES = 9
    INLINE_MAX = 1024
    BUCKET_MAX = 16
    # Redis keeps the order of small collections. Searching more members in order takes too long.
    ORDERED_MAX = 128
    # The packed form of a collection: flags, the number of members, and the bucket.
    PACKED_MAX = 4096
    PACKED_COUNT_MAX = 255
    PACKED_TIMED = 64
    TELLING_BITS = 32 + HASH_BITS
    BRANCH_BITS = 4
    BRANCH = 0x40000000
    # What OBJECT ENCODING reports.
    HASHTABLE = 0
    LISTPACK = 1
    NUMBERS = 2
    # The memory of the object itself.
    EMPTY_BYTES = 192

cdef struct LongText:
    size_t size

cdef struct Bucket:
    char *at
    uint64_t first  # The lowest hash that belongs here.
    uint32_t size
    uint16_t count
    uint8_t depth  # How many bits the hashes have in common.

cdef struct Branch:
    uint32_t places[16]
    int skipped

# Some places, and how many bits of the hashes lead to them, and are told apart by them.
cdef struct Places:
    uint32_t *at
    int skipped, bits

# A member: where its record is in a bucket, or where it would be if `is_there` is not set.
cdef struct Member:
    Bucket *bucket
    uint32_t start, middle, end
    bint is_there
    Word text, value
    int64_t end_ms

cdef struct Walk:
    uint32_t bucket, offset


# --- hashes of members ----------------------------------------------------------------------------

cdef uint32_t CRC32[8][256]
#: Python's own secret.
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
MEMBER_SECRET[0], MEMBER_SECRET[1] = hash(b"members") & WORD_MASK, hash(b"of tables") & WORD_MASK


cdef inline uint32_t crc32_of(const Word *text) noexcept:
    cdef const unsigned char *at = <const unsigned char *>text.at
    cdef const unsigned char *end = at + text.size
    cdef uint32_t code = 0xFFFFFFFFu
    cdef uint64_t word
    while end - at >= 8:
        memcpy(&word, at, 8)
        word ^= code
        code = (CRC32[7][word & 255] ^ CRC32[6][word >> 8 & 255] ^ CRC32[5][word >> 16 & 255]
                ^ CRC32[4][word >> 24 & 255] ^ CRC32[3][word >> 32 & 255]
                ^ CRC32[2][word >> 40 & 255] ^ CRC32[1][word >> 48 & 255] ^ CRC32[0][word >> 56])
        at += 8
    while at < end:
        code = code >> 8 ^ CRC32[0][(code ^ at[0]) & 255]
        at += 1
    return ~code


cdef inline uint64_t public_hash(Word text) noexcept:
    """The first half of a hash."""
    return <uint64_t>crc32_of(&text) << 32


cdef uint64_t whole_hash(Word text) noexcept:
    return (public_hash(text)
            | <uint64_t>hash_of(text.at, text.size, MEMBER_SECRET) << (32 - HASH_BITS))


# --- texts in buckets -----------------------------------------------------------------------------


cdef inline size_t text_room(Word *text) noexcept:
    """How many bytes of a bucket a text takes."""
    return text.size + 1 if text.size < WIDE else text.size + 3 if text.size <= INLINE_MAX else 9


cdef inline Word read_piece(const char *at) noexcept:
    """The text at a place in a bucket."""
    cdef Word text
    cdef uint16_t size
    cdef LongText *apart
    text.at, text.size = at + 1, <uint8_t>at[0]
    if text.size == WIDE:
        memcpy(&size, at + 1, 2)
        text.at, text.size = at + 3, size
    elif text.size > WIDE:
        memcpy(&apart, at + 1, 8)
        text.at, text.size = <char *>(apart + 1), apart.size
    return text


cdef inline const char *past_piece(const char *at) noexcept:
    """What comes after a text or an expiry time."""
    cdef uint16_t size
    if <uint8_t>at[0] < WIDE:
        return at + 1 + <uint8_t>at[0]
    if <uint8_t>at[0] > WIDE:
        return at + 9
    memcpy(&size, at + 1, 2)
    return at + 3 + size


cdef inline const char *past_member(const char *at, bint has_value) noexcept:
    at = past_piece(at)
    if has_value:
        if <uint8_t>at[0] == TIMED:
            at += TIMED_BYTES
        at = past_piece(at)
    return at


cdef char *write_piece(char *at, Word *text, LongText *apart) noexcept:
    """Write a text as `text_room` says; returns what comes after it."""
    cdef uint16_t size = <uint16_t>text.size
    if apart != NULL:
        at[0] = <char>APART
        memcpy(at + 1, &apart, 8)
        return at + 9
    if text.size < WIDE:
        at[0] = <char>text.size
        at += 1
    else:
        at[0] = <char>WIDE
        memcpy(at + 1, &size, 2)
        at += 3
    memcpy(at, text.at, text.size)
    return at + text.size


cdef const char *find_piece(Bucket *bucket, Word *text, bint has_value) noexcept:
    """The record of a member; NULL if there is none."""
    cdef const char *at = bucket.at
    cdef const char *end = bucket.at + bucket.size
    cdef size_t size = text.size
    cdef Word found
    cdef uint32_t last = 0, other = 0
    if 4 <= size < WIDE:
        memcpy(&last, text.at + size - 4, 4)  # Similar names differ at the end.
        while at < end:
            if <uint8_t>at[0] == size:
                memcpy(&other, at + size - 3, 4)
                if other == last and not memcmp(at + 1, text.at, size - 4):
                    return at
            at = past_member(at, has_value)
        return NULL
    if 0 < size < 4:
        while at < end:
            if (<uint8_t>at[0] == size and at[size] == text.at[size - 1]
                    and at[1] == text.at[0] and at[1 + size // 2] == text.at[size // 2]):
                return at
            at = past_member(at, has_value)
        return NULL
    while at < end:
        found = read_piece(at)
        if is_same(found, text[0]):
            return at
        at = past_member(at, has_value)
    return NULL


cdef inline size_t room_of(size_t size) noexcept:
    """The memory for a bucket: a little more than it needs, so that it seldom has to move."""
    cdef size_t step = 32
    while step * 16 < size:
        step *= 2
    return (size + step) & ~(step - 1)


cdef inline uint64_t drawn(uint64_t *dice, uint64_t below) noexcept:
    """A random number below a limit of at most 32 bits; `dice` must not be 0."""
    dice[0] ^= dice[0] << 13
    dice[0] ^= dice[0] >> 7
    dice[0] ^= dice[0] << 17
    return (dice[0] >> 32) * below >> 32


cdef LongText *set_apart(Word *text) noexcept:
    """A copy of a long text; NULL if there is no memory."""
    cdef LongText *apart = <LongText *>allocate(sizeof(LongText) + text.size)
    if apart != NULL:
        apart.size = text.size
        memcpy(apart + 1, text.at, text.size)
    return apart
