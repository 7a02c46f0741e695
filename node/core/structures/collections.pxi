"""The base class for collections."""


@cython.no_gc
cdef class Collection:
    """A list, hash, set, sorted set or stream.

    A small collection is stored in packed form inside its key's entry, and only becomes an object
    while a command is using it.
    """

    #: The total memory allocated by this collection.
    cdef readonly int64_t used_bytes
    cdef public EncodingLimits limits

    def estimate_bytes(self, samples):
        return self.used_bytes

    cdef uint32_t kind(self) noexcept:
        """Return the type tag that identifies the packed form in an entry."""
        return 0

    cdef object letter(self):
        """Return the class letter for this type's keyspace events."""
        raise NotImplementedError

    cdef bint should_delete_key(self) noexcept:
        """Return whether the key should be deleted because the collection is empty."""
        return False

    cdef int load(self, const char *text, size_t size) except -1:
        """Load the packed form written by `pack`. Call `clear` first.

        The data is borrowed and must not be modified. It stays valid until `keep` is called or the
        command ends.
        """
        raise NotImplementedError

    cdef int keep(self) except -1:
        """Copy any data borrowed by `load`, so that this object can outlive it."""
        return 0

    cdef bint pack(self, Buffer *text) except -1:
        """Append the packed form to `text`. Return False if the collection can't be packed."""
        return False

    cdef uint64_t gather(self, uint64_t cursor, uint64_t count, ScanResults found) except? 1:
        """Pass about `count` members to `found`, and return the next cursor, or 0 at the end."""
        raise NotImplementedError

    cdef int move_blocks(self, DefragCursor *cursor) except -1:
        """Defragment the collection by passing each of its allocations to `relocated`.

        Blocks must be visited in a fixed order, calling `may_visit` for each. The object itself may
        have just moved, so this must also fix any pointers into it.
        """
        raise NotImplementedError

    cdef int clear(self) noexcept:
        """Remove all elements and free their memory."""
        return 0


cdef enum:
    # Native collections up to this size are freed immediately rather than incrementally.
    SYNC_FREE_MAX_BYTES = 1048576
    KINDS = (KIND_MASK >> KIND_SHIFT) + 1

#: Collection classes, indexed by type tag. None means that the type is implemented in Python.
cdef list COLLECTIONS = [None] * KINDS


cdef Collection new_collection(uint32_t kind):
    """Return an empty collection whose `limits` haven't been set yet."""
    return COLLECTIONS[kind >> KIND_SHIFT]()


cdef bint is_large(value) except -1:
    """Return whether a value may be so slow to free that it must be freed incrementally."""
    if isinstance(value, Collection):
        return (<Collection>value).used_bytes > SYNC_FREE_MAX_BYTES
    return type(value) is not bytes
