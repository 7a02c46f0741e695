"""Key access statistics and the selection of keys to evict."""

cdef enum:
    # The maximum number of keys sampled in one batch when choosing a key to evict.
    SAMPLED_MAX = 16


cdef class AccessStats(Table):
    """The base class of `Store` that tracks when or how often each key was accessed."""

    cdef Candidate pool[POOL_SIZE]
    cdef int pool_count
    cdef public long long hits, misses
    cdef readonly int access_metric
    cdef public int lfu_factor, lfu_decay_minutes
    cdef public bint is_no_touch
    # State for the adaptive policy: the slot and hash of the most recently written key, the time of
    # the last census, the weight of each sample in the current census, and the value of
    # `Adaptive.lessons` when the pool was ranked.
    cdef uint32_t written_slot, written_hash
    cdef double census_at, weight
    cdef int64_t lessons

    def __cinit__(self, *args, **options):
        self.lfu_factor, self.lfu_decay_minutes = 10, 1

    # --- access statistics ------------------------------------------------------------------------

    cdef inline uint32_t first_stamp(self) noexcept:
        """Return a fresh stamp: seconds for LRU, or minutes and a counter for LFU."""
        if self.adaptive is not None:
            return self.adaptive.now
        if self.access_metric == FREQUENCY:
            return <uint32_t>(self.clock.now_ms // 60000 << 8 | LFU_START) & STAMP_MASK
        return <uint32_t>(self.clock.now_ms // 1000) & STAMP_MASK

    cdef uint32_t counter_of(self, Entry *entry) noexcept:
        """Return the access counter after applying decay."""
        cdef uint32_t stamp = entry.use >> 8, counter = stamp & LFU_MAX, decay = 0
        if self.adaptive is not None:
            return LFU_START + self.adaptive.count_of_in_c(stamp)
        if self.lfu_decay_minutes > 0:
            decay = (<uint32_t>(self.clock.now_ms // 60000) - (stamp >> 8)) & 0xFFFF
            decay //= <uint32_t>self.lfu_decay_minutes
        return counter - decay if counter > decay else 0

    cdef inline int note_read(
            self, Place *place, const char *key, size_t size, bint is_use) except -1:
        """Count a hit or a miss. Call this before `touch`."""
        if self.is_followed(place):
            self.reuse.on_read_in_c(self.identity_of(key, size), place.entry != NULL)
        if place.entry != NULL:
            self.hits += 1
            return 0
        self.misses += 1
        if self.adaptive is not None and is_use and not self.is_no_touch:
            self.adaptive.on_miss_in_c(self.identity_of(key, size))
        return 0

    cdef inline int follow(self, Place *place) except -1:
        """Report a key's use or new size to the reuse sample, if the key is sampled."""
        return self._follow(place) if self.is_followed(place) else 0

    cdef int _follow(self, Place *place) except -1:
        # In a small cache, most keys are alone in their slot's table, so include its cost.
        cdef Slot *slot = self.table_at(place)
        self.reuse.on_use_in_c(self.identity_of(key_of(place.entry), key_size(place.entry)),
                               memory_of(place.entry) + table_memory(slot) // slot.count)
        return 0

    cdef inline int touch(self, Place *place) except -1:
        """Record an access."""
        if not self.is_no_touch:
            self.follow(place)
            self._restamp(place.entry)
        return 0

    cdef inline int stamp_written(self, Place *place, int64_t old_stamp) except -1:
        """Record a write to a key. `old_stamp` is -1 if the key is new."""
        cdef Entry *entry = place.entry
        cdef uint32_t stamp = self.first_stamp()
        self.follow(place)
        if self.adaptive is not None:
            self.written_slot, self.written_hash = place.slot, place.hash
            if old_stamp < 0:
                stamp = self.adaptive.stamp_of_new_in_c(
                    self.identity_of(key_of(entry), key_size(entry)), weight_of(entry))
            else:
                stamp |= old_stamp & 15
        elif self.access_metric == FREQUENCY and old_stamp >= 0:
            entry.use = <uint32_t>old_stamp << 8 | (entry.use & 255)
            return self.touch(place)
        entry.use = stamp << 8 | (entry.use & 255)
        return 0

    cdef inline int _restamp(self, Entry *entry) except -1:
        cdef uint32_t stamp = self.first_stamp(), counter, above
        if self.adaptive is not None:
            stamp = self.adaptive.stamp_after_use_in_c(
                entry.use >> 8, entry.shape & VOLATILE or not self.budget.only_volatile)
        elif self.access_metric >= FREQUENCY:
            # This check is nested so that LRU doesn't pay for it.
            if self.access_metric == LAST_CHANGE:
                return 0
            counter = self.counter_of(entry)
            above = counter - LFU_START if counter > LFU_START else 0
            if counter < LFU_MAX and not self.draw(above * <uint64_t>self.lfu_factor + 1):
                counter += 1
            stamp = (stamp & ~<uint32_t>LFU_MAX) | counter
        entry.use = stamp << 8 | (entry.use & 255)
        return 0

    cdef inline void stamp_changed(self, const char *key, size_t size) noexcept:
        """Record that a command has modified a key, if the policy is LRM."""
        if self.access_metric == LAST_CHANGE:
            self._stamp_now(key, size)

    cdef void _stamp_now(self, const char *key, size_t size) noexcept:
        cdef Entry *entry = self.find(key, size).entry
        if entry != NULL:
            entry.use = self.first_stamp() << 8 | (entry.use & 255)

    def note_modified(self, bytes key not None):
        self.stamp_changed(PyBytes_AS_STRING(key), PyBytes_GET_SIZE(key))

    cdef inline void stamp_loaded(self, Entry *entry, bint has_count) noexcept:
        """Set the stamp of a key whose last access time is unknown."""
        cdef uint32_t stamp = self.first_stamp()
        if self.adaptive is not None:
            stamp = self.adaptive.stamp_of_loaded_in_c(entry.use >> 8 & 15 if has_count else 0)
        entry.use = stamp << 8 | (entry.use & 255)

    def set_access_metric(self, int kind, Adaptive adaptive=None):
        cdef uint32_t number
        cdef SlotWalk walk
        cdef Entry *entry
        cdef bint has_counts = self.adaptive is not None
        cdef bint keeps_times = self.access_metric != FREQUENCY and kind != FREQUENCY
        self.pool_count = 0
        self.access_metric, self.adaptive = kind, adaptive
        if keeps_times:
            return
        for number in range(SLOT_COUNT):
            walk = walk_from(&self.slots[number], 0)
            while (entry := next_entry(&walk)) != NULL:
                self.stamp_loaded(entry, has_counts)

    def idle_s(self, bytes key):
        cdef Entry *entry = self.find_object(key).entry
        return 0 if entry == NULL or self.access_metric == FREQUENCY else self.idle_of(entry)

    cdef inline uint32_t idle_of(self, Entry *entry) noexcept:
        return (self.first_stamp() - (entry.use >> 8)) & STAMP_MASK

    def frequency(self, bytes key):
        cdef Entry *entry = self.find_object(key).entry
        return 0 if entry == NULL or self.access_metric != FREQUENCY else self.counter_of(entry)

    def set_access_stats(self, bytes key, idle_s, frequency):
        cdef Entry *entry = self.find_object(key).entry
        if entry != NULL:
            self.restore_access_stats(entry, -1 if idle_s is None else min(idle_s, STAMP_MASK),
                             -1 if frequency is None else min(frequency, LFU_MAX))

    cdef void restore_access_stats(self, Entry *entry, int64_t idle_s, int64_t frequency) noexcept:
        """Set a key's idle time or access frequency. Pass -1 for an unknown value."""
        cdef uint32_t stamp = self.first_stamp()
        if self.adaptive is not None:
            stamp = self.adaptive.stamp_of_loaded_in_c(frequency - LFU_START)
        elif self.access_metric != FREQUENCY and idle_s >= 0:
            stamp = (stamp - <uint32_t>min(idle_s, STAMP_MASK)) & STAMP_MASK
        elif self.access_metric == FREQUENCY and frequency >= 0:
            stamp = (stamp & ~<uint32_t>LFU_MAX) | <uint32_t>min(frequency, LFU_MAX)
        else:
            return
        entry.use = stamp << 8 | (entry.use & 255)

    # --- eviction ---------------------------------------------------------------------------------

    cdef inline bint _is_last_written(self, Place *place) noexcept:
        return (self.adaptive is not None and place.hash == self.written_hash
                and place.slot == self.written_slot)

    cdef uint64_t rank(self, int order, Place *place) noexcept:
        """Return a key's eviction rank. Higher ranks are evicted first."""
        cdef Entry *entry = place.entry
        if self.adaptive is not None:
            if self._is_last_written(place):
                return 0
            if self.is_dead(entry):
                return INT64_MAX
            return self.adaptive.rank_of_in_c(entry.use >> 8, weight_of(entry), self.weight)
        if order == BY_EXPIRY:
            return (<uint64_t>1 << 63) - <uint64_t>end_ms_of(entry)
        if order == BY_ACCESS:
            if self.access_metric == FREQUENCY:
                return LFU_MAX - self.counter_of(entry)
            return (self.first_stamp() - (entry.use >> 8)) & STAMP_MASK
        return 0

    cdef Place choose_victim(self, int order, bint only_volatile, int samples) noexcept:
        """Return the next key to evict. Its entry is NULL if there is none."""
        cdef Place place
        cdef Slot *slot
        cdef Candidate *candidate
        cdef uint32_t sampled[SAMPLED_MAX]
        cdef int left = samples, tries = 32 * samples, count, index
        if self.adaptive is not None:
            self._begin_census((self.lifetime_count if only_volatile else self.count), samples)
        while left > 0 and tries > 0 and (self.lifetime_count if only_volatile else self.count) > 0:
            tries -= 1
            place = self.random_place()
            if only_volatile and not tries:
                self._find_volatile(&place)
            slot = self.table_at(&place)
            # A slot's keys are sorted by hash, so consecutive keys are also a random sample, and
            # the CPU can prefetch them in parallel.
            count = 0
            while place.index < slot.room and count < min(left, SAMPLED_MAX):
                if slot.words[place.index] and (
                        not only_volatile or slot.words[place.index] >> VOLATILE_SHIFT & 1):
                    prefetch(entry_of(slot.words[place.index]))
                    sampled[count] = place.index
                    count += 1
                place.index += 1
            left -= count
            for index in range(count):
                place.index = sampled[index]
                place.hash = <uint32_t>(slot.words[place.index] >> HASH_SHIFT)
                place.entry = entry_of(slot.words[place.index])
                if order == AT_RANDOM:
                    return place
                self._remember(&place, self.rank(order, &place))
        self.weight = 0
        while self.pool_count:
            self.pool_count -= 1
            candidate = &self.pool[self.pool_count]
            place.slot, place.hash = candidate.slot, <uint32_t>(candidate.word >> HASH_SHIFT)
            slot = self.table_at(&place)
            place.index = home_of(slot, place.hash)
            while place.index < slot.room and slot.words[place.index] != candidate.word:
                if not slot.words[place.index]:
                    place.index = slot.room
                    break
                place.index += 1
            if place.index < slot.room:
                place.entry = entry_of(candidate.word)
                if (self.rank(order, &place) == candidate.rank if order == BY_EXPIRY
                        else place.entry.use == candidate.use
                        and not (candidate.rank and self._is_last_written(&place))):
                    return place
        place.entry = NULL
        return place

    cdef void _begin_census(self, double keys, int samples) noexcept:
        self.weight = self.adaptive.ticks_since_in_c(self.census_at) * keys / samples
        self.census_at = self.adaptive.ticks
        if self.lessons != self.adaptive.lessons:
            self.lessons, self.pool_count = self.adaptive.lessons, 0

    cdef void _find_volatile(self, Place *place) noexcept:
        """Advance to the next key that has a TTL. At least one such key must exist."""
        cdef SlotWalk walk = walk_from(&self.slots[place.slot], place.hash)
        cdef uint64_t word
        while not (word := next_word(&walk)) >> VOLATILE_SHIFT & 1:
            if not word:
                place.slot = (place.slot + 1) % SLOT_COUNT
                walk = walk_from(&self.slots[place.slot], 0)
        place.hash, place.index = <uint32_t>(word >> HASH_SHIFT), walk.index - 1u

    cdef void _remember(self, Place *place, uint64_t rank) noexcept:
        """Add a candidate to the pool, which is sorted with the best candidate last."""
        cdef uint64_t word = self.table_at(place).words[place.index]
        cdef int index, position = self.pool_count
        for index in range(self.pool_count):
            if self.pool[index].word == word and self.pool[index].slot == place.slot:
                return
        while position and self.pool[position - 1].rank > rank:
            position -= 1
        if self.pool_count == POOL_SIZE:
            if not position:
                return
            position -= 1
            memmove(&self.pool[0], &self.pool[1], position * sizeof(Candidate))
        else:
            memmove(&self.pool[position + 1], &self.pool[position],
                    (self.pool_count - position) * sizeof(Candidate))
            self.pool_count += 1
        self.pool[position].rank, self.pool[position].word = rank, word
        self.pool[position].slot, self.pool[position].use = place.slot, place.entry.use

    def victim(self, int order, bint only_volatile, int samples):
        cdef Place place = self.choose_victim(order, only_volatile, samples)
        if place.entry == NULL:
            return None
        return self.rank(order, &place), key_object(place.entry)

    def evict(self, int64_t target_bytes, int most):
        cdef MemoryBudget budget = self.budget
        cdef Place place
        keys, values = [], []
        while len(keys) < most and budget.used_bytes > target_bytes:
            place = self.choose_victim(budget.order, budget.only_volatile, budget.samples)
            if place.entry == NULL:
                break
            keys.append(key_object(place.entry))
            self.drop_into(&place, values, True)
        return keys, values
