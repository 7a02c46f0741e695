"""Keys removed from a database but not yet freed. See `removed.py`."""


cdef class RemovedKeys:
    """Keys and values that were removed together, to be freed in small steps."""

    cdef Slot *slots
    cdef size_t slot_count, count

    def __cinit__(self, size_t max_slots):
        self.slots = <Slot *>calloc(max(max_slots, 1), sizeof(Slot))
        if self.slots == NULL:
            raise MemoryError

    def __len__(self):
        return self.count

    def __dealloc__(self):
        self._free(<size_t>-1, None)
        free(self.slots)

    cdef int _free(self, size_t count, list values) except -1:
        while self.slot_count and self._free_from(&self.slots[self.slot_count - 1], &count, values):
            self.slot_count -= 1
        return 0

    cdef bint _free_from(self, Slot *slot, size_t *count, list values) except -1:
        """Free up to `count` keys from the end of a table. Return whether the table is gone."""
        cdef Entry *entry
        while slot.capacity:
            if not count[0] or (slot.is_split and not self._free_from(
                    parts_of(slot) + slot.capacity - 1, count, values)):
                return False
            slot.capacity -= 1
            if not slot.is_split and slot.table_words[slot.capacity]:
                entry = entry_of(slot.table_words[slot.capacity])
                self.count -= 1
                count[0] -= 1
                if values is not None and entry.shape & OBJECT:
                    values.append(<object>reference_of(entry).value)
                free_entry(entry)
        deallocate(slot.table_words)
        return True

    def free(self, size_t count):
        """Free up to `count` keys and return their collections for the caller to free."""
        values = []
        self._free(count, values)
        return values
