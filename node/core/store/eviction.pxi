"""Key access statistics and the selection of keys to evict.

Each entry has a 24-bit *stamp*, whose meaning depends on the policy:

    LRU and LRM    the time of the last access or change, in seconds
    LFU            the time of the last access in minutes (16 bits), and a counter (8 bits)
    adaptive       a tick (20 bits) and a use count (4 bits); see `adaptive.py`

To choose a victim, the store ranks a few random keys, and keeps the best ones in a *pool* of
candidates. The pool outlives the choice, so a candidate may have changed by the time it is taken.
"""

cdef enum:
    # The maximum number of keys sampled in one batch when choosing a key to evict.
    SAMPLE_BATCH_MAX = 16
    # A batch may contain no key with a TTL. This limits the number of batches per requested sample.
    BATCHES_PER_SAMPLE_MAX = 32
    # The use count in a stamp of the adaptive policy.
    STAMP_USE_COUNT_MASK = 15


cdef class AccessStats(Table):
    """The base class of `Store` that tracks when or how often each key was accessed."""

    cdef Candidate pool[POOL_SIZE]
    cdef int pool_count
    cdef public long long hits, misses
    cdef readonly int access_metric
    cdef public int lfu_factor, lfu_decay_minutes
    cdef public bint is_no_touch
    # State for the adaptive policy: the slot and hash of the most recently written key, the time of
    # the last census, and the value of `AdaptivePolicy.rank_version` when the pool was ranked.
    cdef uint32_t written_slot, written_hash
    cdef double census_at
    cdef int64_t rank_version

    def __cinit__(self, *args, **options):
        self.lfu_factor = 10
        self.lfu_decay_minutes = 1

    # --- access statistics ------------------------------------------------------------------------

    cdef inline uint32_t fresh_stamp(self) noexcept:
        """Return a fresh stamp: seconds for LRU, or minutes and a counter for LFU."""
        if self.adaptive_policy is not None:
            return self.adaptive_policy.current_tick_stamp
        if self.access_metric == TRACK_FREQUENCY:
            return <uint32_t>(self.clock.now_ms // 60000 << 8 | LFU_COUNTER_INITIAL) & STAMP_MASK
        return <uint32_t>(self.clock.now_ms // 1000) & STAMP_MASK

    cdef uint32_t counter_of(self, Entry *entry) noexcept:
        """Return the access counter after applying decay."""
        cdef uint32_t stamp = stamp_of(entry)
        cdef uint32_t counter = stamp & LFU_MAX
        cdef uint32_t decay = 0
        if self.adaptive_policy is not None:
            return LFU_COUNTER_INITIAL + self.adaptive_policy.use_count_of_in_c(stamp)
        if self.lfu_decay_minutes > 0:
            decay = (<uint32_t>(self.clock.now_ms // 60000) - (stamp >> 8)) & 0xFFFF
            decay //= <uint32_t>self.lfu_decay_minutes
        return counter - decay if counter > decay else 0

    cdef inline int record_read(
            self, EntryRef *entry_ref, const char *key, size_t size, bint is_access) except -1:
        """Count a hit or a miss. Call this before `touch`."""
        if self.is_in_reuse_sample(entry_ref):
            self.reuse_sample.on_read_in_c(self.identity_of(key, size), entry_ref.entry != NULL)
        if entry_ref.entry != NULL:
            self.hits += 1
            return 0
        self.misses += 1
        if self.adaptive_policy is not None and is_access and not self.is_no_touch:
            self.adaptive_policy.on_miss_in_c(self.identity_of(key, size))
        return 0

    cdef inline int report_if_sampled(self, EntryRef *entry_ref) except -1:
        """Report a key's use or new size to the reuse sample, if the key is sampled."""
        return self._report_to_reuse_sample(entry_ref) if self.is_in_reuse_sample(entry_ref) else 0

    cdef int _report_to_reuse_sample(self, EntryRef *entry_ref) except -1:
        # In a small cache, most keys are alone in their slot's table, so include its cost.
        cdef Slot *slot = self.table_at(entry_ref)
        self.reuse_sample.on_use_in_c(
            self.identity_of(key_of(entry_ref.entry), key_size(entry_ref.entry)),
            memory_of(entry_ref.entry) + table_memory(slot) // slot.count)
        return 0

    cdef inline int touch(self, EntryRef *entry_ref) except -1:
        """Record an access."""
        if not self.is_no_touch:
            self.report_if_sampled(entry_ref)
            self._restamp(entry_ref.entry)
        return 0

    cdef inline int stamp_written(self, EntryRef *entry_ref, int64_t old_stamp) except -1:
        """Record a write to a key. `old_stamp` is -1 if the key is new."""
        cdef Entry *entry = entry_ref.entry
        cdef uint32_t stamp = self.fresh_stamp()
        self.report_if_sampled(entry_ref)
        if self.adaptive_policy is not None:
            self.written_slot = entry_ref.slot
            self.written_hash = entry_ref.hash
            if old_stamp < 0:
                stamp = self.adaptive_policy.stamp_for_new_key_in_c(
                    self.identity_of(key_of(entry), key_size(entry)), eviction_bytes_of(entry))
            else:
                stamp |= old_stamp & STAMP_USE_COUNT_MASK
        elif old_stamp >= 0 and (self.access_metric == TRACK_FREQUENCY or (
                self.is_no_touch and self.access_metric != TRACK_LAST_CHANGE)):
            set_stamp(entry, <uint32_t>old_stamp)
            return self.touch(entry_ref)
        set_stamp(entry, stamp)
        return 0

    cdef inline int _restamp(self, Entry *entry) except -1:
        cdef uint32_t stamp = self.fresh_stamp()
        cdef uint32_t counter
        cdef uint32_t above
        if self.adaptive_policy is not None:
            stamp = self.adaptive_policy.stamp_after_use_in_c(
                stamp_of(entry), entry.shape & VOLATILE or not self.budget.only_volatile)
        elif self.access_metric >= TRACK_FREQUENCY:
            # This check is nested so that LRU doesn't pay for it.
            if self.access_metric == TRACK_LAST_CHANGE:
                return 0
            counter = self.counter_of(entry)
            above = counter - LFU_COUNTER_INITIAL if counter > LFU_COUNTER_INITIAL else 0
            if counter < LFU_MAX and not self.random_below(above * <uint64_t>self.lfu_factor + 1):
                counter += 1
            stamp = (stamp & ~<uint32_t>LFU_MAX) | counter
        set_stamp(entry, stamp)
        return 0

    cdef inline void stamp_changed(self, const char *key, size_t size) noexcept:
        """Record that a command has modified a key, if the policy is LRM."""
        if self.access_metric == TRACK_LAST_CHANGE:
            self._stamp_now(key, size)

    cdef void _stamp_now(self, const char *key, size_t size) noexcept:
        cdef Entry *entry = self.find(key, size).entry
        if entry != NULL:
            set_stamp(entry, self.fresh_stamp())

    def record_modification(self, bytes key not None):
        self.stamp_changed(PyBytes_AS_STRING(key), PyBytes_GET_SIZE(key))

    cdef inline void stamp_loaded(self, Entry *entry, bint has_count) noexcept:
        """Set the stamp of a key whose last access time is unknown."""
        cdef uint32_t stamp = self.fresh_stamp()
        if self.adaptive_policy is not None:
            stamp = self.adaptive_policy.stamp_for_loaded_key_in_c(
                stamp_of(entry) & STAMP_USE_COUNT_MASK if has_count else 0)
        set_stamp(entry, stamp)

    def set_access_tracking(self, int kind, AdaptivePolicy adaptive=None):
        self.pool_count = 0
        self.access_metric = kind
        self.adaptive_policy = adaptive

    def idle_s(self, bytes key):
        cdef Entry *entry = self.find_object(key).entry
        return 0 if entry == NULL or self.access_metric == TRACK_FREQUENCY else self.idle_of(entry)

    cdef inline uint32_t idle_of(self, Entry *entry) noexcept:
        return (self.fresh_stamp() - stamp_of(entry)) & STAMP_MASK

    def frequency(self, bytes key):
        cdef Entry *entry = self.find_object(key).entry
        if entry == NULL or self.access_metric != TRACK_FREQUENCY:
            return 0
        return self.counter_of(entry)

    def set_access_stats(self, bytes key, idle_s, frequency):
        cdef Entry *entry = self.find_object(key).entry
        if entry != NULL:
            self.restore_access_stats(
                entry,
                idle_s=-1 if idle_s is None else min(idle_s, STAMP_MASK),
                frequency=-1 if frequency is None else min(frequency, LFU_MAX))

    cdef void restore_access_stats(self, Entry *entry, int64_t idle_s, int64_t frequency) noexcept:
        """Set a key's idle time or access frequency. Pass -1 for an unknown value."""
        cdef uint32_t stamp = self.fresh_stamp()
        if self.adaptive_policy is not None:
            stamp = self.adaptive_policy.stamp_for_loaded_key_in_c(frequency - LFU_COUNTER_INITIAL)
        elif self.access_metric != TRACK_FREQUENCY and idle_s >= 0:
            stamp = (stamp - <uint32_t>min(idle_s, STAMP_MASK)) & STAMP_MASK
        elif self.access_metric == TRACK_FREQUENCY and frequency >= 0:
            stamp = (stamp & ~<uint32_t>LFU_MAX) | <uint32_t>min(frequency, LFU_MAX)
        else:
            return
        set_stamp(entry, stamp)

    # --- eviction ---------------------------------------------------------------------------------

    cdef inline bint _is_last_written(self, EntryRef *entry_ref) noexcept:
        return (self.adaptive_policy is not None and entry_ref.hash == self.written_hash
                and entry_ref.slot == self.written_slot)

    cdef uint64_t rank(self, int order, EntryRef *entry_ref, double census_weight) noexcept:
        """Return a key's eviction rank. Higher ranks are evicted first.

        The adaptive policy also counts the key in its census. Pass a weight of 0 to avoid that.
        """
        cdef Entry *entry = entry_ref.entry
        if self.adaptive_policy is not None:
            if self._is_last_written(entry_ref):
                return 0
            if self.has_expired(entry):
                return INT64_MAX
            return self.adaptive_policy.eviction_rank_in_c(
                stamp_of(entry), eviction_bytes_of(entry), census_weight)
        if order == EVICT_BY_EXPIRY:
            return (<uint64_t>1 << 63) - <uint64_t>expiry_of(entry)
        if order == EVICT_BY_ACCESS:
            if self.access_metric == TRACK_FREQUENCY:
                return LFU_MAX - self.counter_of(entry)
            return (self.fresh_stamp() - stamp_of(entry)) & STAMP_MASK
        return 0

    cdef EntryRef choose_victim(self, int order, bint only_volatile, int samples) noexcept:
        """Return the next key to evict. Its entry is NULL if there is none."""
        cdef EntryRef entry_ref
        cdef Slot *table
        cdef uint32_t indexes[SAMPLE_BATCH_MAX]
        cdef int samples_left = samples
        cdef int batches_left = BATCHES_PER_SAMPLE_MAX * samples
        cdef double census_weight = 0
        cdef int count, number
        if self.adaptive_policy is not None:
            census_weight = self._begin_census(self.count_visible(only_volatile), samples)
        while samples_left > 0 and batches_left > 0 and self.count_visible(only_volatile):
            batches_left -= 1
            entry_ref = self.random_entry_ref(only_visible=True)
            if only_volatile and not batches_left:
                self._find_volatile(&entry_ref)  # The last batch must not be empty.
            table = self.table_at(&entry_ref)
            count = sample_batch(table, entry_ref.index, only_volatile, samples_left, indexes)
            samples_left -= count
            for number in range(count):
                entry_ref.index = indexes[number]
                entry_ref.hash = <uint32_t>(table.table_words[entry_ref.index] >> HASH_SHIFT)
                entry_ref.entry = entry_of(table.table_words[entry_ref.index])
                if order == EVICT_AT_RANDOM:
                    return entry_ref
                self._add_candidate(&entry_ref, self.rank(order, &entry_ref, census_weight))
        return self._take_best_candidate(order)

    cdef inline EntryRef _take_best_candidate(self, int order) noexcept:
        """Pop candidates until one is unchanged. Its entry is NULL if the pool runs out."""
        cdef EntryRef entry_ref
        cdef Candidate *candidate
        while self.pool_count:
            self.pool_count -= 1
            candidate = &self.pool[self.pool_count]
            if (self._find_candidate(candidate, &entry_ref)
                    and self._deserves_rank(order, candidate, &entry_ref)):
                return entry_ref
        entry_ref.entry = NULL
        return entry_ref

    cdef inline bint _find_candidate(self, Candidate *candidate, EntryRef *entry_ref) noexcept:
        """Find a candidate's word, without reading its entry, which may have been freed."""
        cdef Slot *table
        entry_ref.slot = candidate.slot
        entry_ref.hash = <uint32_t>(candidate.table_word >> HASH_SHIFT)
        entry_ref.entry = entry_of(candidate.table_word)
        entry_ref.is_expired = False
        table = self.table_at(entry_ref)
        entry_ref.index = home_of(table, entry_ref.hash)
        while entry_ref.index < table.capacity and table.table_words[entry_ref.index]:
            if table.table_words[entry_ref.index] == candidate.table_word:
                return True
            entry_ref.index += 1
        return False

    cdef inline bint _deserves_rank(
            self, int order, Candidate *candidate, EntryRef *entry_ref) noexcept:
        """Return whether nothing has improved a key's standing since it entered the pool."""
        if order == EVICT_BY_EXPIRY:
            return self.rank(order, entry_ref, census_weight=0) == candidate.rank
        if entry_ref.entry.access != candidate.access:
            return False
        # A write within the same tick keeps the stamp, but lowers the key's rank to 0.
        return not (candidate.rank and self._is_last_written(entry_ref))

    cdef double _begin_census(self, double keys, int samples) noexcept:
        """Start a census of the adaptive policy, and return the weight of each sampled key."""
        cdef double weight = self.adaptive_policy.ticks_since_in_c(self.census_at) * keys / samples
        self.census_at = self.adaptive_policy.clock_ticks
        if self.rank_version != self.adaptive_policy.rank_version:
            self.rank_version = self.adaptive_policy.rank_version
            self.pool_count = 0
        return weight

    cdef void _find_volatile(self, EntryRef *entry_ref) noexcept:
        """Advance to the next visible key that has a TTL. At least one such key must exist."""
        cdef SlotIterator walk = walk_from(&self.slots[entry_ref.slot], entry_ref.hash)
        cdef uint64_t table_word
        while not (table_word := next_word(&walk)) >> VOLATILE_SHIFT & 1:
            if not table_word:
                entry_ref.slot = self.next_visible_slot(entry_ref.slot + 1)
                if entry_ref.slot == SLOT_COUNT:
                    entry_ref.slot = self.next_visible_slot(0)
                walk = walk_from(&self.slots[entry_ref.slot], 0)
        entry_ref.hash = <uint32_t>(table_word >> HASH_SHIFT)
        entry_ref.index = walk.index - 1u

    cdef void _add_candidate(self, EntryRef *entry_ref, uint64_t rank) noexcept:
        """Add a candidate to the pool, which is sorted with the best candidate last."""
        cdef uint64_t table_word = self.table_at(entry_ref).table_words[entry_ref.index]
        cdef int index, position
        for index in range(self.pool_count):
            if (self.pool[index].table_word == table_word
                    and self.pool[index].slot == entry_ref.slot):
                # Replace the old rank. Idle times grow, so newer keys would overtake this one.
                self.pool_count -= 1
                memmove(&self.pool[index], &self.pool[index + 1],
                        (self.pool_count - index) * sizeof(Candidate))
                break
        position = self.pool_count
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
        self.pool[position].rank = rank
        self.pool[position].table_word = table_word
        self.pool[position].slot = entry_ref.slot
        self.pool[position].access = entry_ref.entry.access

    def set_hidden_slots(self, bytes flags):
        if flags is not None and len(flags) != SLOT_COUNT:
            raise ValueError("there must be one flag for each slot")
        self.hidden_slot_flags = flags
        self.pool_count = 0
        self.recount_hidden()

    def pick_eviction_victim(self, int order, bint only_volatile, int samples):
        cdef EntryRef entry_ref = self.choose_victim(order, only_volatile, samples)
        if entry_ref.entry == NULL:
            return None
        return self.rank(order, &entry_ref, census_weight=0), key_object(entry_ref.entry)

    def evict(self, int64_t target_bytes, int max_count):
        cdef MemoryBudget budget = self.budget
        cdef EntryRef entry_ref
        keys = []
        values = []
        while len(keys) < max_count and budget.used_bytes > target_bytes:
            entry_ref = self.choose_victim(
                budget.eviction_order, budget.only_volatile, budget.eviction_samples)
            if entry_ref.entry == NULL:
                break
            keys.append(key_object(entry_ref.entry))
            self.drop_into(&entry_ref, values, is_evicted=True)
        return keys, values


cdef inline int sample_batch(
        Slot *table, uint32_t start, bint only_volatile, int max_count, uint32_t *indexes) noexcept:
    """Store the indexes of a batch of keys from index `start` on, and return their number.

    A table's keys are sorted by hash, so consecutive keys are also a random sample, and the CPU can
    prefetch them in parallel.
    """
    cdef uint32_t index = start
    cdef uint64_t table_word
    cdef int count = 0
    max_count = min(max_count, SAMPLE_BATCH_MAX)
    while index < table.capacity and count < max_count:
        table_word = table.table_words[index]
        if table_word and (not only_volatile or table_word >> VOLATILE_SHIFT & 1):
            prefetch(entry_of(table_word))
            indexes[count] = index
            count += 1
        index += 1
    return count
