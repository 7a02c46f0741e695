"""The per-slot hash tables: key lookup, insertion and removal."""


cdef enum:
    # The maximum number of words that one search for expired keys reads (about 0.05 ms).
    SEARCHED_WORDS = 65536


cdef class Removed:
    """Keys and values that were removed together, to be freed in small steps."""

    cdef Slot *slots
    cdef size_t slot_count, count

    def __cinit__(self, size_t most_slots):
        self.slots = <Slot *>calloc(max(most_slots, 1), sizeof(Slot))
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
        while slot.room:
            if not count[0] or (slot.is_split and not self._free_from(
                    parts_of(slot) + slot.room - 1, count, values)):
                return False
            slot.room -= 1
            if not slot.is_split and slot.words[slot.room]:
                entry = entry_of(slot.words[slot.room])
                self.count -= 1
                count[0] -= 1
                if values is not None and entry.shape & OBJECT:
                    values.append(<object>reference_of(entry).value)
                free_entry(entry)
        deallocate(slot.words)
        return True

    def free(self, size_t count):
        """Free up to `count` keys and return their collections for the caller to free."""
        values = []
        self._free(count, values)
        return values


cdef class Table:
    """A database's entries, organized by slot. Values are opaque at this level."""

    cdef Slot *slots
    cdef uint64_t count
    cdef uint64_t groups[GROUPS]
    cdef uint64_t secret[2]
    cdef uint64_t dice
    cdef public ClockBase clock
    cdef public MemoryBudget budget
    cdef readonly Adaptive adaptive
    cdef public ReuseSample reuse
    cdef public int64_t salt
    cdef readonly long long lifetime_count, used_bytes

    def __cinit__(self, *args, **options):
        self.slots = <Slot *>calloc(SLOT_COUNT, sizeof(Slot))
        if self.slots == NULL:
            raise MemoryError

    def __dealloc__(self):
        cdef uint32_t number
        cdef SlotWalk walk
        cdef Entry *entry
        if self.slots == NULL:
            return
        for number in range(SLOT_COUNT):
            if self.slots[number].room:
                walk = walk_from(&self.slots[number], 0)
                while (entry := next_entry(&walk)) != NULL:
                    free_entry(entry)
                free_table(&self.slots[number])
        free(self.slots)

    # --- finding keys -----------------------------------------------------------------------------

    cdef inline bint is_dead(self, Entry *entry) noexcept:
        """Return whether a key has expired. It is still valid during its last millisecond."""
        return (entry.shape & VOLATILE and end_ms_of(entry) < self.clock.now_ms
                and not self.clock.is_replaying)

    cdef inline Slot *table_at(self, Place *place) noexcept:
        return table_of(&self.slots[place.slot], place.hash)

    cdef Place find(self, const char *key, size_t size) noexcept:
        """Find a key, which may have expired."""
        cdef Place place
        cdef Slot *slot
        cdef Entry *entry
        cdef uint64_t word, hash
        place.slot = slot_of(key, size)
        place.hash = hash_of(key, size, self.secret)
        place.entry, place.is_expired = NULL, False
        slot = self.table_at(&place)
        place.index = home_of(slot, place.hash)
        while place.index < slot.room:
            word = slot.words[place.index]
            hash = word >> HASH_SHIFT
            if not word or hash > place.hash:
                break
            if hash == place.hash:
                entry = entry_of(word)
                if key_size(entry) == size and not memcmp(key_of(entry), key, size):
                    place.entry = entry
                    place.is_expired = self.is_dead(entry)
                    break
            place.index += 1
        return place

    cdef inline Place find_object(self, bytes key) noexcept:
        return self.find(PyBytes_AS_STRING(key), PyBytes_GET_SIZE(key))

    cdef void approach(self, const Word *keys, int count, int step) noexcept:
        """Prefetch the memory for several keys in parallel. This is only a hint to the CPU.

        Without it, each lookup would stall on three consecutive cache misses.
        """
        cdef uint32_t slots[AHEAD]
        cdef uint32_t hashes[AHEAD]
        cdef int index
        cdef Slot *slot
        cdef uint64_t *word
        cdef uint64_t *end
        count = min(count, <int>AHEAD)
        for index in range(count):
            slots[index] = slot_of(keys[index * step].at, keys[index * step].size)
            hashes[index] = hash_of(keys[index * step].at, keys[index * step].size, self.secret)
            prefetch(&self.slots[slots[index]])
        for index in range(count):
            slot = table_of(&self.slots[slots[index]], hashes[index])
            prefetch(slot.words + home_of(slot, hashes[index]))
        for index in range(count):
            slot = table_of(&self.slots[slots[index]], hashes[index])
            word, end = slot.words + home_of(slot, hashes[index]), slot.words + slot.room
            while word < end and word[0] and word[0] >> HASH_SHIFT < hashes[index]:
                word += 1
            if word < end:
                prefetch(entry_of(word[0]))
                prefetch(<char *>entry_of(word[0]) + 64)

    cdef inline int64_t identity_of(self, const char *key, size_t size) noexcept:
        """Return a 63-bit hash of a key in this database. Its top bits are `Place.hash`."""
        return <int64_t>(long_hash_of(key, size, self.secret) >> 1) ^ self.salt

    cdef inline bint is_followed(self, Place *place) noexcept:
        return self.reuse is not None and place.hash < self.reuse.threshold

    def holds(self, bytes key):
        return self.find_object(key).entry != NULL

    def expiry(self, bytes key):
        cdef Entry *entry = self.find_object(key).entry
        return end_ms_of(entry) if entry != NULL and entry.shape & VOLATILE else None

    def find_expired(self, uint64_t position, uint32_t most):
        """Return (next position, number of TTLs checked, expired keys).

        As in SCAN, the position is a slot and a hash, so it remains valid when keys are removed.
        """
        cdef Buffer found
        cdef Entry *entry
        cdef size_t count
        memset(&found, 0, sizeof(Buffer))
        try:
            position = self._gather_volatile(position, most, &found)
            count = found.size // sizeof(Entry *)
            expired = []
            for entry in (<Entry **>found.at)[:count]:
                if end_ms_of(entry) < self.clock.now_ms:
                    expired.append(key_object(entry))
            return position, count, expired
        finally:
            free(found.at)

    cdef int64_t _gather_volatile(self, uint64_t position, size_t most, Buffer *found) except -1:
        """Collect about `most` distinct entries that have a TTL, and return the next position."""
        cdef uint32_t number = position % SLOT_COUNT, index
        cdef uint64_t threshold = position // SLOT_COUNT, last = threshold, word, hash
        cdef size_t count = 0, words = 0
        cdef SlotWalk walk
        cdef Entry *entry
        for _ in range(SLOT_COUNT):
            walk = walk_from(&self.slots[number], threshold)
            while True:
                # This is faster than `next_word`, because gaps need no test of their own.
                for index in range(walk.index, walk.table.room):
                    word = walk.table.words[index]
                    hash, words = word >> HASH_SHIFT, words + 1
                    if (count >= most or words > SEARCHED_WORDS) and hash > last:
                        return hash * SLOT_COUNT + number
                    if word >> VOLATILE_SHIFT & 1 and hash >= threshold:
                        last, count, entry = hash, count + 1, entry_of(word)
                        prefetch(entry)
                        add(found, <char *>&entry, sizeof(entry))
                if not next_table(&walk):
                    break
            number, threshold, last = (number + 1) % SLOT_COUNT, 0, 0
        return number

    # --- snapshots --------------------------------------------------------------------------------

    cdef inline bint is_unsaved_at(self, Place *place) noexcept:
        return place.entry != NULL and place.entry.shape & MARK != self.slots[place.slot].mark

    cdef inline int preserve(self, Place *place, bint may_change) except -1:
        """Pass a key to the snapshot if needed. Call this before modifying or removing it.

        `may_change` means that the value remains in the store, where it may be modified.
        """
        return self._preserve(place, may_change) if self.is_unsaved_at(place) else 0

    cdef int _preserve(self, Place *place, bint may_change) except -1:
        raise NotImplementedError

    # --- inserting and removing -------------------------------------------------------------------

    cdef inline void count_bytes(self, int64_t more) noexcept:
        self.used_bytes += more
        self.budget.used_bytes += more

    cdef int _insert(self, Place *place, Entry *entry) except -1:
        """Insert a word in sorted order, shifting the following words up to the next gap."""
        cdef Slot *slot
        cdef uint32_t gap, index, home
        while True:
            slot = self.table_at(place)
            if slot.count * 8 >= slot.homes * 7:
                self._rebuild(slot, grown(slot.homes))
            index = home = home_of(slot, place.hash)
            while (index < slot.room and slot.words[index]
                   and slot.words[index] >> HASH_SHIFT <= place.hash):
                index += 1
            if ((slot.count >= TABLE_KEYS_MAX or index - home > DISPLACEMENT_MAX)
                    and slot.shift + PART_BITS <= HASH_BITS):
                self._split(slot)
                continue
            gap = index
            while gap < slot.room and slot.words[gap]:
                gap += 1
            if gap < slot.room:
                break
            self._rebuild(slot, slot.homes)  # Rebuilding adds room at the end.
        memmove(slot.words + index + 1, slot.words + index, (gap - index) * 8)
        slot.words[index] = word_of(place.hash, entry)
        place.index = index
        self._count_key(place, 1)
        return 0

    cdef inline Slot *_count_key(self, Place *place, int more) noexcept:
        """Update the counts for an added or removed key. Return the table that may now shrink."""
        cdef Slot *slot = &self.slots[place.slot]
        cdef Slot *joinable = NULL
        self.count += more
        self.groups[place.slot // GROUP_SLOTS] += more
        slot.count += more
        while slot.is_split:
            if joinable == NULL and slot.count <= JOINED_KEYS:
                joinable = slot
            slot = part_for(slot, place.hash)
            slot.count += more
        return slot if joinable == NULL else joinable

    cdef int _rebuild(self, Slot *slot, uint32_t homes) except -1:
        """Rebuild a table with `homes` home positions, plus overflow space after the last.

        A split table is joined, and must not have more than `JOINED_KEYS` keys.
        """
        cdef uint64_t joined[JOINED_KEYS]
        cdef uint64_t *words = slot.words
        cdef uint32_t size = slot.room
        cdef Slot new = slot[0]
        new.homes, new.is_split = homes, False
        if slot.is_split:
            words, size = &joined[0], <uint32_t>copy_words(slot, joined)
        if not fill_table(&new, words, size):
            raise MemoryError
        self._replace_table(slot, &new)
        return 0

    cdef int _split(self, Slot *slot) except -1:
        cdef Slot new = slot[0]
        new.homes, new.room, new.is_split = 0, PARTS, True
        new.words = <uint64_t *>allocate_zeros(PARTS * sizeof(Slot))
        if new.words == NULL:
            raise MemoryError
        if not fill_parts(&new, slot):
            free_table(&new)
            raise MemoryError
        self._replace_table(slot, &new)
        return 0

    cdef void _replace_table(self, Slot *slot, Slot *new) noexcept:
        self.count_bytes(<int64_t>table_memory(new) - <int64_t>table_memory(slot))
        free_table(slot)
        slot[0] = new[0]

    cdef int _note_removal(self, Place *place, bint is_evicted) except -1:
        cdef Entry *entry = place.entry
        cdef int64_t identity = self.identity_of(key_of(entry), key_size(entry))
        if self.adaptive is not None and (entry.shape & VOLATILE or not self.budget.only_volatile):
            self.adaptive.on_removal_in_c(
                identity, entry.use >> 8, weight_of(entry) if is_evicted else 0)
        if not is_evicted and self.is_followed(place):
            self.reuse.on_use_in_c(identity, 0)
        return 0

    cdef int drop(self, Place *place, bint is_evicted=False) except -1:
        """Remove a key returned by `find`, shifting later words back toward their homes."""
        cdef Slot *slot
        cdef Slot empty
        cdef uint32_t index = place.index
        cdef Entry *entry = place.entry
        self.preserve(place, False)
        if self.adaptive is not None or self.is_followed(place):
            self._note_removal(place, is_evicted)
        slot = self.table_at(place)
        while (index + 1 < slot.room and slot.words[index + 1]
               and home_of(slot, slot.words[index + 1] >> HASH_SHIFT) <= index):
            slot.words[index] = slot.words[index + 1]
            index += 1
        slot.words[index] = 0
        slot = self._count_key(place, -1)
        self.lifetime_count -= entry.shape & VOLATILE
        self.count_bytes(-<int64_t>memory_of(entry))
        place.entry = NULL
        if not slot.count:
            memset(&empty, 0, sizeof(Slot))
            empty.shift = slot.shift
            self._replace_table(slot, &empty)
        elif slot.is_split or (slot.homes > 8 and slot.count * 4 < slot.homes):
            try:
                self._rebuild(slot, slot.count * 2 + 4)
            except MemoryError:
                pass  # Keep the oversized table.
        free_entry(entry)
        return 0

    def remove(self, bytes key):
        cdef Place place = self.find_object(key)
        if place.entry == NULL:
            return False
        self.drop(&place)
        return True

    def remove_many(self, list keys not None, bint is_evicted=False):
        cdef Place place
        cdef bytes key
        values = []
        for key in keys:
            place = self.find_object(key)
            if place.entry != NULL:
                self.drop_into(&place, values, is_evicted)
        return values

    cdef int drop_into(self, Place *place, list values, bint is_evicted) except -1:
        """Like `drop`, but append an object value to `values` instead of freeing it."""
        if place.entry.shape & OBJECT:
            values.append(<object>reference_of(place.entry).value)
        return self.drop(place, is_evicted)

    # --- slots ------------------------------------------------------------------------------------

    def key_count(self):
        return self.count

    def keys_in_slot(self, uint32_t slot):
        return self.slots[slot % SLOT_COUNT].count

    def keys_of_slot(self, uint32_t slot, uint64_t most=<uint64_t>1 << 62):
        cdef SlotWalk walk = walk_from(&self.slots[slot % SLOT_COUNT], 0)
        cdef Entry *entry
        keys = []
        while <uint64_t>len(keys) < most and (entry := next_entry(&walk)) != NULL:
            keys.append(key_object(entry))
        return keys

    def filled_slots(self, uint32_t first=0, uint32_t end=SLOT_COUNT, int64_t most=SLOT_COUNT):
        cdef uint32_t slot = self.next_filled(first)
        filled = []
        while slot < min(end, <uint32_t>SLOT_COUNT) and most > 0:
            filled.append(slot)
            most -= 1
            slot = self.next_filled(slot + 1)
        return filled

    cdef uint32_t next_filled(self, uint32_t slot) noexcept:
        """Return the first non-empty slot at or after `slot`, or `SLOT_COUNT` if there is none."""
        cdef uint32_t end
        while slot < SLOT_COUNT:
            end = (slot // GROUP_SLOTS + 1) * GROUP_SLOTS
            if not self.groups[slot // GROUP_SLOTS]:
                slot = end
            while slot < end:
                if self.slots[slot].count:
                    return slot
                slot += 1
        return SLOT_COUNT

    cdef int64_t gather(
            self, uint32_t slot, uint64_t threshold, uint64_t count, Buffer *entries) except -1:
        """Collect about `count` entries from `threshold` on. Return the next threshold, or 0."""
        cdef SlotWalk walk = walk_from(&self.slots[slot % SLOT_COUNT], threshold)
        cdef uint64_t word, hash, last = threshold, found = 0
        cdef Entry *entry
        if threshold >> HASH_BITS:
            return 0
        while word := next_word(&walk):
            hash = word >> HASH_SHIFT
            if hash != last and found >= count:
                return hash
            last, found, entry = hash, found + 1, entry_of(word)
            prefetch(entry)
            add(entries, <char *>&entry, sizeof(entry))
        return 0

    def take_slots(self, slots=None):
        cdef Removed removed = Removed(SLOT_COUNT if slots is None else len(slots))
        cdef uint32_t number
        if slots is None:
            self._detach_all(removed)
        for number in slots or ():
            number %= SLOT_COUNT
            if self.slots[number].room:
                self._detach(number, &removed.slots[removed.slot_count])
                removed.count += removed.slots[removed.slot_count].count
                removed.slot_count += 1
        return removed

    cdef void _detach_all(self, Removed removed) noexcept:
        """Move all tables out of this store without reading their entries, which would be slow."""
        cdef uint32_t number
        for number in range(SLOT_COUNT):
            if self.slots[number].room:
                removed.slots[removed.slot_count] = self.slots[number]
                removed.slot_count += 1
                memset(&self.slots[number], 0, sizeof(Slot))
        removed.count, self.count, self.lifetime_count = self.count, 0, 0
        memset(self.groups, 0, sizeof(self.groups))
        self.count_bytes(-self.used_bytes)

    cdef void _detach(self, uint32_t number, Slot *target) noexcept:
        """Move the table of a slot out of this store."""
        cdef Slot *slot = &self.slots[number]
        cdef Entry *entry
        cdef SlotWalk walk = walk_from(slot, 0)
        cdef int64_t size = table_memory(slot)
        while (entry := next_entry(&walk)) != NULL:
            size += memory_of(entry)
            self.lifetime_count -= entry.shape & VOLATILE
        self.count -= slot.count
        self.groups[number // GROUP_SLOTS] -= slot.count
        self.count_bytes(-size)
        target[0] = slot[0]
        memset(slot, 0, sizeof(Slot))

    # --- random keys ------------------------------------------------------------------------------

    cdef inline uint64_t draw(self, uint64_t below) noexcept:
        """Return a random number less than `below`, which must fit in 32 bits."""
        return drawn(&self.dice, below)

    cdef Place random_place(self) noexcept:
        """Return a random key. The store must not be empty."""
        cdef Place place
        cdef uint64_t position = self.draw(self.count)
        cdef uint32_t number = 0
        cdef Slot *slot
        while position >= self.groups[number // GROUP_SLOTS]:
            position -= self.groups[number // GROUP_SLOTS]
            number += GROUP_SLOTS
        while position >= self.slots[number].count:
            position -= self.slots[number].count
            number += 1
        slot = &self.slots[number]
        while slot.is_split:
            slot = parts_of(slot)
            while position >= slot.count:
                position -= slot.count
                slot += 1
        place.slot, place.index = number, <uint32_t>self.draw(slot.room)
        while not slot.words[place.index]:
            place.index = place.index + 1u if place.index + 1 < slot.room else 0
        place.hash = <uint32_t>(slot.words[place.index] >> HASH_SHIFT)
        place.entry = entry_of(slot.words[place.index])
        place.is_expired = False
        return place

    def random_key(self):
        return key_object(self.random_place().entry) if self.count else None
