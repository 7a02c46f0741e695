"""The per-slot hash tables: key lookup, insertion and removal.

A table is an array of *words*, each with a key's hash, its TTL bit and the address of its entry.
`slots.pxi` explains how large tables are split, and `store.pxi` how long an `EntryRef` lives.
These invariants hold between any two calls:

1. The words are sorted by hash. Each is at or after its *home*, the index that its hash maps to,
   with no gap in between. `find` can thus stop at the first gap or greater hash. If `drop` just
   cleared a word, the keys behind it would become unreachable.
2. A word's TTL bit matches its entry, since `_gather_volatile` selects entries by that bit alone.
3. `count`, `groups`, `volatile_counts` and their hidden parts are exact. `random_entry_ref`
   subtracts them without checking any bounds.

A cursor is a slot and a hash, and a batch never ends between two equal hashes. An index would be
simpler, but removals shift words backward past it, so a scan would skip keys that have existed the
whole time.
"""


cdef enum:
    # The maximum number of words that one search for expired keys reads (about 0.05 ms).
    EXPIRY_SCAN_WORDS_MAX = 65536


cdef class Table:
    """A database's entries, organized by slot. Values are opaque at this level."""

    cdef Slot *slots
    cdef uint64_t count
    cdef uint64_t groups[GROUPS]
    cdef uint64_t secret[2]
    cdef uint64_t rng_state
    cdef public ClockBase clock
    cdef public MemoryBudget budget
    cdef readonly AdaptivePolicy adaptive_policy
    cdef public ReuseSample reuse_sample
    cdef public int64_t database_hash_salt
    cdef readonly long long volatile_key_count, used_bytes
    cdef public int64_t earliest_expiry_ms
    # A slot counts its keys in 32 bits.
    cdef public uint32_t slot_keys_max
    # The number of keys with a TTL in each slot.
    cdef uint32_t *volatile_counts
    cdef readonly bytes hidden_slot_flags
    # The parts of `count`, `volatile_key_count` and `groups` that are in hidden slots.
    cdef uint64_t hidden_count, hidden_volatile_count
    cdef uint64_t hidden_groups[GROUPS]

    def __cinit__(self, *args, **options):
        self.slot_keys_max = 4_000_000_000u
        self.slots = <Slot *>calloc(SLOT_COUNT, sizeof(Slot))
        self.volatile_counts = <uint32_t *>calloc(SLOT_COUNT, sizeof(uint32_t))
        if self.slots == NULL or self.volatile_counts == NULL:
            raise MemoryError

    def __dealloc__(self):
        cdef uint32_t number
        cdef SlotIterator walk
        cdef Entry *entry
        free(self.volatile_counts)
        if self.slots == NULL:
            return
        for number in range(SLOT_COUNT):
            if self.slots[number].capacity:
                walk = walk_from(&self.slots[number], 0)
                while (entry := next_entry(&walk)) != NULL:
                    free_entry(entry)
                free_table(&self.slots[number])
        free(self.slots)

    # --- counts and hidden slots ------------------------------------------------------------------

    cdef inline bint hides(self, uint32_t slot) noexcept:
        return (self.hidden_slot_flags is not None
                and PyBytes_AS_STRING(self.hidden_slot_flags)[slot] != 0)

    cdef inline void count_keys(self, uint32_t slot, int64_t more) noexcept:
        self.count += more
        self.groups[slot // GROUP_SLOTS] += more
        if self.hides(slot):
            self.hidden_count += more
            self.hidden_groups[slot // GROUP_SLOTS] += more

    cdef inline void count_volatile(self, uint32_t slot, int64_t more) noexcept:
        if more:
            self.volatile_key_count += more
            self.volatile_counts[slot] += more
            if self.hides(slot):
                self.hidden_volatile_count += more

    cdef inline void record_expiry(self, int64_t expire_at_ms) noexcept:
        if expire_at_ms < self.earliest_expiry_ms:
            self.earliest_expiry_ms = expire_at_ms
            self.clock.has_earlier_expiry = True

    cdef inline void write_expiry(self, Entry *entry, int64_t expire_at_ms) noexcept:
        memcpy(entry + 1, &expire_at_ms, 8)
        self.record_expiry(expire_at_ms)

    cdef void recount_hidden(self) noexcept:
        cdef uint32_t slot
        self.hidden_count = 0
        self.hidden_volatile_count = 0
        memset(self.hidden_groups, 0, sizeof(self.hidden_groups))
        for slot in range(SLOT_COUNT):
            if self.hides(slot):
                self.hidden_count += self.slots[slot].count
                self.hidden_groups[slot // GROUP_SLOTS] += self.slots[slot].count
                self.hidden_volatile_count += self.volatile_counts[slot]

    cdef inline uint64_t count_visible(self, bint only_volatile) noexcept:
        if only_volatile:
            return self.volatile_key_count - self.hidden_volatile_count
        return self.count - self.hidden_count

    def visible_key_count(self, bint only_volatile=False):
        return self.count_visible(only_volatile)

    def is_slot_hidden(self, uint32_t slot):
        return self.hides(slot % SLOT_COUNT)

    cdef uint32_t next_visible_slot(self, uint32_t slot) noexcept:
        """Like `next_non_empty_slot`, but skip hidden slots."""
        slot = self.next_non_empty_slot(slot)
        while slot < SLOT_COUNT and self.hides(slot):
            slot = self.next_non_empty_slot(slot + 1)
        return slot

    # --- finding keys -----------------------------------------------------------------------------

    cdef inline bint has_expired(self, Entry *entry) noexcept:
        """Return whether a key has expired. It is still valid during its last millisecond."""
        return (entry.shape & VOLATILE and expiry_of(entry) < self.clock.now_ms
                and not self.clock.is_replaying)

    cdef inline Slot *table_at(self, EntryRef *entry_ref) noexcept:
        return table_of(&self.slots[entry_ref.slot], entry_ref.hash)

    cdef EntryRef find(self, const char *key, size_t size) noexcept:
        """Find a key, which may have expired."""
        cdef EntryRef entry_ref
        cdef Slot *slot
        cdef Entry *entry
        cdef uint64_t table_word, hash
        entry_ref.slot = slot_of(key, size)
        entry_ref.hash = hash_of(key, size, self.secret)
        entry_ref.entry = NULL
        entry_ref.is_expired = False
        slot = self.table_at(&entry_ref)
        entry_ref.index = home_of(slot, entry_ref.hash)
        while entry_ref.index < slot.capacity:
            table_word = slot.table_words[entry_ref.index]
            hash = table_word >> HASH_SHIFT
            if not table_word or hash > entry_ref.hash:
                break
            if hash == entry_ref.hash:
                entry = entry_of(table_word)
                if key_size(entry) == size and not memcmp(key_of(entry), key, size):
                    entry_ref.entry = entry
                    entry_ref.is_expired = self.has_expired(entry)
                    break
            entry_ref.index += 1
        return entry_ref

    cdef inline EntryRef find_object(self, bytes key) noexcept:
        return self.find(PyBytes_AS_STRING(key), PyBytes_GET_SIZE(key))

    cdef void prefetch_keys(self, const Slice *keys, int count, int step) noexcept:
        """Prefetch the memory for several keys in parallel. This is only a hint to the CPU.

        Without it, each lookup would stall on three consecutive cache misses.
        """
        cdef uint32_t slots[PREFETCH_KEYS]
        cdef uint32_t hashes[PREFETCH_KEYS]
        cdef int index
        cdef Slot *slot
        cdef uint64_t *table_word
        cdef uint64_t *end
        count = min(count, <int>PREFETCH_KEYS)
        for index in range(count):
            slots[index] = slot_of(keys[index * step].at, keys[index * step].size)
            hashes[index] = hash_of(keys[index * step].at, keys[index * step].size, self.secret)
            prefetch(&self.slots[slots[index]])
        for index in range(count):
            slot = table_of(&self.slots[slots[index]], hashes[index])
            prefetch(slot.table_words + home_of(slot, hashes[index]))
        for index in range(count):
            slot = table_of(&self.slots[slots[index]], hashes[index])
            table_word = slot.table_words + home_of(slot, hashes[index])
            end = slot.table_words + slot.capacity
            while (table_word < end and table_word[0]
                    and table_word[0] >> HASH_SHIFT < hashes[index]):
                table_word += 1
            if table_word < end:
                prefetch(entry_of(table_word[0]))
                prefetch(<char *>entry_of(table_word[0]) + 64)

    cdef inline int64_t identity_of(self, const char *key, size_t size) noexcept:
        """Return a 63-bit hash of a key in this database. Its top bits are `EntryRef.hash`."""
        return <int64_t>(siphash64(key, size, self.secret) >> 1) ^ self.database_hash_salt

    cdef inline bint is_in_reuse_sample(self, EntryRef *entry_ref) noexcept:
        return (self.reuse_sample is not None
                and entry_ref.hash < self.reuse_sample.sampling_hash_threshold)

    def contains_even_if_expired(self, bytes key):
        return self.find_object(key).entry != NULL

    def expiry(self, bytes key):
        cdef Entry *entry = self.find_object(key).entry
        return expiry_of(entry) if entry != NULL and entry.shape & VOLATILE else None

    def find_expired(self, uint64_t position, uint32_t max_count):
        """Return (next position, number of TTLs checked, expired keys).

        As in SCAN, the position is a slot and a hash, so it remains valid when keys are removed.
        """
        cdef Buffer found
        cdef Entry *entry
        cdef size_t count
        memset(&found, 0, sizeof(Buffer))
        try:
            position = self._gather_volatile(position, max_count, &found)
            count = found.size // sizeof(Entry *)
            expired = []
            for entry in (<Entry **>found.at)[:count]:
                if expiry_of(entry) < self.clock.now_ms:
                    expired.append(key_object(entry))
                else:
                    self.earliest_expiry_ms = min(self.earliest_expiry_ms, expiry_of(entry))
            return position, count, expired
        finally:
            free(found.at)

    cdef int64_t _gather_volatile(
            self, uint64_t position, size_t max_count, Buffer *found) except -1:
        """Collect about `max_count` distinct entries that have a TTL, and return the next position.
        """
        cdef uint32_t number = position % SLOT_COUNT
        cdef uint32_t index
        cdef uint64_t threshold = position // SLOT_COUNT
        cdef uint64_t last = threshold
        cdef uint64_t table_word
        cdef uint64_t hash
        cdef size_t count = 0
        cdef size_t table_words = 0
        cdef SlotIterator walk
        cdef Entry *entry
        while number < SLOT_COUNT:
            walk = walk_from(&self.slots[number], threshold)
            while not self.hides(number):
                # This is faster than `next_word`, because gaps need no test of their own.
                for index in range(walk.index, walk.table.capacity):
                    table_word = walk.table.table_words[index]
                    hash = table_word >> HASH_SHIFT
                    table_words += 1
                    if (count >= max_count or table_words > EXPIRY_SCAN_WORDS_MAX) and hash > last:
                        return hash * SLOT_COUNT + number
                    if table_word >> VOLATILE_SHIFT & 1 and hash >= threshold:
                        last = hash
                        count += 1
                        entry = entry_of(table_word)
                        prefetch(entry)
                        add(found, <char *>&entry, sizeof(entry))
                if not next_table(&walk):
                    break
            number += 1u
            threshold = 0
            last = 0
        return 0

    # --- snapshots --------------------------------------------------------------------------------

    cdef inline bint is_unsaved_at(self, EntryRef *entry_ref) noexcept:
        return (entry_ref.entry != NULL
                and entry_ref.entry.shape & SNAPSHOT_MARK != self.slots[entry_ref.slot].mark)

    cdef inline int preserve(self, EntryRef *entry_ref, bint may_change) except -1:
        """Pass a key to the snapshot if needed. Call this before modifying or removing it.

        `may_change` means that the value remains in the store, where it may be modified.
        """
        return self._preserve(entry_ref, may_change) if self.is_unsaved_at(entry_ref) else 0

    cdef int _preserve(self, EntryRef *entry_ref, bint may_change) except -1:
        raise NotImplementedError

    # --- inserting and removing -------------------------------------------------------------------

    cdef inline void count_bytes(self, int64_t more) noexcept:
        self.used_bytes += more
        self.budget.used_bytes += more

    cdef int _insert(self, EntryRef *entry_ref, Entry *entry) except -1:
        """Insert a word in sorted order, shifting the following words up to the next gap."""
        cdef Slot *slot
        cdef uint32_t gap, index, home
        slot = &self.slots[entry_ref.slot]
        if slot.is_split and slot.count >= self.slot_keys_max:
            raise SLOT_FULL
        while True:
            slot = self.table_at(entry_ref)
            if slot.count * 8 >= slot.homes * 7:
                if slot.count >= TABLE_KEYS_MAX and slot.shift + PART_BITS <= HASH_BITS:
                    self._split(slot)
                    continue
                self._rebuild(slot, grown_size(slot.homes, entry_ref.hash))
            home = home_of(slot, entry_ref.hash)
            index = home
            while (index < slot.capacity and slot.table_words[index]
                   and slot.table_words[index] >> HASH_SHIFT <= entry_ref.hash):
                index += 1
            if index - home > DISPLACEMENT_MAX and slot.shift + PART_BITS <= HASH_BITS:
                self._split(slot)
                continue
            gap = index
            while gap < slot.capacity and slot.table_words[gap]:
                gap += 1
            if gap < slot.capacity:
                break
            self._rebuild(slot, slot.homes)  # Rebuilding adds room at the end.
        # Everything that can fail is done, so `_add_entry` may free the entry after an exception.
        memmove(slot.table_words + index + 1, slot.table_words + index, (gap - index) * 8)
        slot.table_words[index] = make_table_word(entry_ref.hash, entry)
        entry_ref.index = index
        self._count_key(entry_ref, 1)
        return 0

    cdef inline Slot *_count_key(self, EntryRef *entry_ref, int more) noexcept:
        """Update the counts for an added or removed key. Return the table that may now shrink."""
        cdef Slot *slot = &self.slots[entry_ref.slot]
        cdef Slot *joinable = NULL
        self.count_keys(entry_ref.slot, more)
        slot.count += more
        while slot.is_split:
            if joinable == NULL and slot.count <= JOIN_THRESHOLD_KEYS:
                joinable = slot
            slot = part_for(slot, entry_ref.hash)
            slot.count += more
        return slot if joinable == NULL else joinable

    cdef int _rebuild(self, Slot *slot, uint32_t homes) except -1:
        """Rebuild a table with `homes` home positions, plus overflow space after the last.

        A split table is joined, and must not have more than `JOIN_THRESHOLD_KEYS` keys.
        """
        cdef uint64_t joined[JOIN_THRESHOLD_KEYS]
        cdef uint64_t *table_words = slot.table_words
        cdef uint32_t size = slot.capacity
        cdef Slot new = slot[0]
        new.homes = homes
        new.is_split = False
        if slot.is_split:
            table_words = &joined[0]
            size = <uint32_t>copy_words(slot, joined)
        if not fill_table(&new, table_words, size):
            raise MemoryError
        self._replace_table(slot, &new)
        return 0

    cdef int _split(self, Slot *slot) except -1:
        cdef Slot new = slot[0]
        new.homes = 0
        new.capacity = PARTS
        new.is_split = True
        new.table_words = <uint64_t *>allocate_zeros(PARTS * sizeof(Slot))
        if new.table_words == NULL:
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

    cdef int _record_removal(self, EntryRef *entry_ref, bint is_evicted) except -1:
        cdef Entry *entry = entry_ref.entry
        cdef int64_t identity = self.identity_of(key_of(entry), key_size(entry))
        if self.adaptive_policy is not None and (
                entry.shape & VOLATILE or not self.budget.only_volatile):
            self.adaptive_policy.on_removal_in_c(
                identity, stamp_of(entry), eviction_bytes_of(entry) if is_evicted else 0)
        if not is_evicted and self.is_in_reuse_sample(entry_ref):
            self.reuse_sample.on_use_in_c(identity, 0)
        return 0

    cdef int drop(self, EntryRef *entry_ref, bint is_evicted=False) except -1:
        """Remove a key returned by `find`, shifting later words back toward their homes."""
        cdef Slot *slot
        cdef Slot empty
        cdef uint32_t index = entry_ref.index
        cdef Entry *entry = entry_ref.entry
        self.preserve(entry_ref, may_change=False)
        if self.adaptive_policy is not None or self.is_in_reuse_sample(entry_ref):
            self._record_removal(entry_ref, is_evicted)
        slot = self.table_at(entry_ref)
        while (index + 1 < slot.capacity and slot.table_words[index + 1]
               and home_of(slot, slot.table_words[index + 1] >> HASH_SHIFT) <= index):
            slot.table_words[index] = slot.table_words[index + 1]
            index += 1
        slot.table_words[index] = 0
        slot = self._count_key(entry_ref, -1)
        self.count_volatile(entry_ref.slot, -<int64_t>(entry.shape & VOLATILE))
        self.count_bytes(-<int64_t>memory_of(entry))
        entry_ref.entry = NULL
        if not slot.count:
            memset(&empty, 0, sizeof(Slot))
            empty.shift = slot.shift
            self._replace_table(slot, &empty)
        elif slot.is_split or (slot.homes > 8 and slot.count * 4 < slot.homes):
            try:
                self._rebuild(slot, slot.count * 2 + 4)
            except MemoryError:
                pass  # Keep the oversized table.
        # This comes last, because a finalizer may run, and must find the table consistent.
        free_entry(entry)
        return 0

    def remove_even_if_expired(self, bytes key):
        cdef EntryRef entry_ref = self.find_object(key)
        if entry_ref.entry == NULL:
            return False
        self.drop(&entry_ref)
        return True

    def remove_many(self, list keys not None, bint is_evicted=False):
        cdef EntryRef entry_ref
        cdef bytes key
        values = []
        for key in keys:
            entry_ref = self.find_object(key)
            if entry_ref.entry != NULL:
                self.drop_into(&entry_ref, values, is_evicted)
        return values

    cdef int drop_into(self, EntryRef *entry_ref, list values, bint is_evicted) except -1:
        """Like `drop`, but append an object value to `values` instead of freeing it."""
        if entry_ref.entry.shape & OBJECT:
            values.append(<object>reference_of(entry_ref.entry).value)
        return self.drop(entry_ref, is_evicted)

    # --- slots ------------------------------------------------------------------------------------

    def key_count(self):
        return self.count

    def count_keys_in_slot(self, uint32_t slot):
        return self.slots[slot % SLOT_COUNT].count

    def keys_of_slot(self, uint32_t slot, uint64_t max_count=<uint64_t>1 << 62):
        cdef SlotIterator walk = walk_from(&self.slots[slot % SLOT_COUNT], 0)
        cdef Entry *entry
        keys = []
        while <uint64_t>len(keys) < max_count and (entry := next_entry(&walk)) != NULL:
            keys.append(key_object(entry))
        return keys

    def non_empty_slots(
            self, uint32_t first=0, uint32_t end=SLOT_COUNT, int64_t max_count=SLOT_COUNT):
        cdef uint32_t slot = self.next_non_empty_slot(first)
        filled = []
        while slot < min(end, <uint32_t>SLOT_COUNT) and max_count > 0:
            filled.append(slot)
            max_count -= 1
            slot = self.next_non_empty_slot(slot + 1)
        return filled

    cdef uint32_t next_non_empty_slot(self, uint32_t slot) noexcept:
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
        cdef SlotIterator walk = walk_from(&self.slots[slot % SLOT_COUNT], threshold)
        cdef uint64_t table_word
        cdef uint64_t hash
        cdef uint64_t last = threshold
        cdef uint64_t found = 0
        cdef Entry *entry
        if threshold >> HASH_BITS:
            return 0
        while table_word := next_word(&walk):
            hash = table_word >> HASH_SHIFT
            if hash != last and found >= count:
                return hash
            last = hash
            found += 1
            entry = entry_of(table_word)
            prefetch(entry)
            add(entries, <char *>&entry, sizeof(entry))
        return 0

    def remove_keys_of_slots(self, slots=None):
        cdef RemovedKeys removed = RemovedKeys(SLOT_COUNT if slots is None else len(slots))
        cdef uint32_t number
        if slots is None:
            self._detach_all(removed)
        for number in slots or ():
            number %= SLOT_COUNT
            if self.slots[number].capacity:
                self._detach(number, &removed.slots[removed.slot_count])
                removed.count += removed.slots[removed.slot_count].count
                removed.slot_count += 1
        return removed

    cdef void _detach_all(self, RemovedKeys removed) noexcept:
        """Move all tables out of this store without reading their entries, which would be slow."""
        cdef uint32_t number
        for number in range(SLOT_COUNT):
            if self.slots[number].capacity:
                removed.slots[removed.slot_count] = self.slots[number]
                removed.slot_count += 1
                memset(&self.slots[number], 0, sizeof(Slot))
                self.volatile_counts[number] = 0
        removed.count = self.count
        self.count = 0
        self.volatile_key_count = 0
        memset(self.groups, 0, sizeof(self.groups))
        self.recount_hidden()
        self.count_bytes(-self.used_bytes)

    cdef void _detach(self, uint32_t number, Slot *target) noexcept:
        """Move the table of a slot out of this store."""
        cdef Slot *slot = &self.slots[number]
        cdef Entry *entry
        cdef SlotIterator walk = walk_from(slot, 0)
        cdef int64_t size = table_memory(slot)
        while (entry := next_entry(&walk)) != NULL:
            size += memory_of(entry)
        self.count_volatile(number, -<int64_t>self.volatile_counts[number])
        self.count_keys(number, -<int64_t>slot.count)
        self.count_bytes(-size)
        target[0] = slot[0]
        memset(slot, 0, sizeof(Slot))

    # --- random keys ------------------------------------------------------------------------------

    cdef inline uint64_t random_below(self, uint64_t below) noexcept:
        """Return a random number less than `below`."""
        return next_random_below(&self.rng_state, below)

    cdef uint32_t _find_visible_slot(self, uint64_t *position) noexcept:
        """Return the slot of the nth visible key, and make `position` relative to that slot."""
        cdef uint32_t group = 0
        cdef uint32_t number
        while position[0] >= self.groups[group] - self.hidden_groups[group]:
            position[0] -= self.groups[group] - self.hidden_groups[group]
            group += 1
        number = self.next_visible_slot(group * GROUP_SLOTS)
        while position[0] >= self.slots[number].count:
            position[0] -= self.slots[number].count
            number = self.next_visible_slot(number + 1)
        return number

    cdef EntryRef random_entry_ref(self, bint only_visible) noexcept:
        """Return a random key. There must be at least one to choose from."""
        cdef EntryRef entry_ref
        cdef uint64_t skipped = self.hidden_count if only_visible else 0
        cdef uint64_t position = self.random_below(self.count - skipped)
        cdef uint32_t number = 0
        cdef Slot *slot
        if skipped:
            number = self._find_visible_slot(&position)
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
        entry_ref.index = <uint32_t>self.random_below(slot.capacity)
        entry_ref.slot = number
        while not slot.table_words[entry_ref.index]:
            entry_ref.index = entry_ref.index + 1u if entry_ref.index + 1 < slot.capacity else 0
        entry_ref.hash = <uint32_t>(slot.table_words[entry_ref.index] >> HASH_SHIFT)
        entry_ref.entry = entry_of(slot.table_words[entry_ref.index])
        entry_ref.is_expired = False
        return entry_ref

    def random_key(self):
        if not self.count_visible(only_volatile=False):
            return None
        return key_object(self.random_entry_ref(only_visible=True).entry)
