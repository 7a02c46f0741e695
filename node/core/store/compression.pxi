"""Decide which values of a store are compressed, and when. See `compression.py`."""

cdef enum:
    # The cost of visiting a key, and the fixed cost of compressing it, in bytes of work.
    VISIT_BYTES = 4
    ATTEMPT_BYTES = 256


cdef int write_with_codec(
        Store store, EntryRef *entry_ref, Slice key, Slice value, int64_t expire_at_ms,
        uint32_t kind) except -1:
    """Like `Store.write_stored_form`, but compress the value first if appropriate."""
    cdef Codec codec = store.codec
    cdef Entry *old = entry_ref.entry
    cdef bytes form, copy
    if codec.is_candidate(value.size):
        codec.candidate_input_bytes += value.size
        if is_compressing(store, old) and should_compress_now(store, old, kind):
            if not codec.current_dictionary.is_direct:
                # This releases the GIL, so another node could overwrite a static buffer.
                copy = PyBytes_FromStringAndSize(value.at, value.size)
                value = bytes_to_slice(copy)
            form = codec.compress(value)
            kind |= INCOMPRESSIBLE if form is None else COMPRESSED
            if form is not None:
                value = bytes_to_slice(form)
        else:
            codec.uncompressed_written_bytes += value.size
        codec.candidate_output_bytes += value.size
    if old != NULL and is_raw(codec, old):
        codec.uncompressed_written_bytes = max(
            0, codec.uncompressed_written_bytes - <int64_t>value_size(old))
    return store.write_stored_form(entry_ref, key, value, expire_at_ms, kind)


cdef inline bint is_compressing(Store store, Entry *old) noexcept:
    return store.codec.current_dictionary is not None and (
        store.budget.used_bytes >= store.codec.compress_above_used_bytes or cannot_thaw(store, old))


cdef inline bint cannot_thaw(Store store, Entry *entry) noexcept:
    """Return whether an entry is compressed, and there is no room to store it raw."""
    return (entry != NULL and entry.shape & COMPRESSED != 0 and store.codec is not None
            and not has_memory_to_thaw(store))


cdef inline bint is_raw(Codec codec, Entry *entry) noexcept:
    return not entry.shape & (OBJECT | COMPRESSED | INCOMPRESSIBLE) and codec.is_candidate(
        value_size(entry))


cdef bint should_compress_now(Store store, Entry *old, uint32_t kind) noexcept:
    if kind == EDITED_STRING:
        return False  # The command is about to modify these bytes.
    if store.codec.compresses_everything:
        return True
    if old == NULL:
        return not store.codec.should_defer_compression()
    if old.shape & OBJECT:
        return kind != 0 or not has_memory_to_thaw(store)
    if kind:
        # Collections are built in steps. But HDEL, for example, is allowed above the memory limit.
        return cannot_thaw(store, old)
    if old.shape & INCOMPRESSIBLE:
        return not (may_thaw(store) or store.codec.should_defer_compression())
    return old.shape & COMPRESSED != 0 and not may_thaw(store)


cdef inline bint has_memory_to_thaw(Store store) noexcept:
    return store.budget.used_bytes < store.codec.decompress_below_used_bytes


cdef inline bint may_thaw(Store store) noexcept:
    return (store.codec is not None and has_memory_to_thaw(store) and not store.is_no_touch
            and not store.random_below(THAW_ODDS))


cdef int thaw_if_hot(Store store, EntryRef *entry_ref) except -1:
    """Sometimes store a compressed value raw. This moves the entry, so nothing may point to it."""
    cdef bytes value
    if may_thaw(store):
        value = expand_entry(entry_ref.entry)
        if reencode_entry(store, entry_ref, value, 0):
            store.codec.uncompressed_written_bytes += len(value)
            store.codec.hot_decompressions += 1
    return 0


cdef bint reencode_entry(Store store, EntryRef *entry_ref, bytes form, uint32_t flag) noexcept:
    """Store the same value in another form. Return False if there is no memory for it.

    This is neither a change nor an access, so the key keeps its statistics and its `SNAPSHOT_MARK`.
    """
    cdef Entry *old = entry_ref.entry
    cdef size_t head = value_of(old) - <char *>old
    cdef size_t size = PyBytes_GET_SIZE(form)
    cdef Entry *entry = <Entry *>allocate(head + size)
    if entry == NULL:
        return False
    memcpy(entry, old, head)
    memcpy(<char *>entry + head, PyBytes_AS_STRING(form), size)
    entry.shape = <uint32_t>size << FLAG_BITS | old.shape & (COMPRESSED - 1) | flag
    store.table_at(entry_ref).table_words[entry_ref.index] = make_table_word(entry_ref.hash, entry)
    store.count_bytes(<int64_t>memory_of(entry) - <int64_t>memory_of(old))
    if flag & COMPRESSED:
        count_compressed(entry, 1)
    entry_ref.entry = entry
    free_entry(old)
    return True


cdef int64_t compress_entry(Store store, Entry *entry, bint retries) except -1:
    """Compress a value that is raw or uses an earlier dictionary. Return the bytes of work."""
    cdef Codec codec = store.codec
    cdef EntryRef entry_ref
    cdef bytes value, form
    if entry.shape & COMPRESSED:
        if coder_of(entry) is codec.current_dictionary:
            return VISIT_BYTES
    elif not (is_raw(codec, entry) or (retries and entry.shape & INCOMPRESSIBLE)):
        return VISIT_BYTES
    value = contents_of(entry)
    form = codec.compress(bytes_to_slice(value))
    entry_ref = store.find(key_of(entry), key_size(entry))
    if form is None and not entry.shape & COMPRESSED:
        entry.shape |= INCOMPRESSIBLE
    elif form is not None:
        reencode_entry(store, &entry_ref, form, COMPRESSED)
    elif has_memory_to_thaw(store):
        reencode_entry(store, &entry_ref, value, INCOMPRESSIBLE)
    return ATTEMPT_BYTES + len(value)


cdef int compress_key(Store store, Entry *entry) except -1:
    cdef Codec codec = store.codec
    if entry != NULL and codec is not None and codec.current_dictionary is not None and is_raw(
            codec, entry):
        codec.uncompressed_written_bytes = max(
            0, codec.uncompressed_written_bytes - <int64_t>value_size(entry))
        compress_entry(store, entry, retries=False)
    return 0


cdef int64_t compress_some(Store store, uint64_t position, int64_t work, bint retries) except -1:
    cdef uint32_t number = position % SLOT_COUNT
    cdef uint64_t start = position // SLOT_COUNT
    cdef Buffer entries
    cdef Entry *entry
    if store.codec is None or store.codec.current_dictionary is None:
        return 0
    memset(&entries, 0, sizeof(entries))
    try:
        while True:
            entries.size = 0
            start = store.gather(number, start, 1, &entries)
            for entry in (<Entry **>entries.at)[:entries.size // sizeof(Entry *)]:
                work -= compress_entry(store, entry, retries)
            if not start:
                number = store.next_non_empty_slot(number + 1)
                if number == SLOT_COUNT:
                    return 0
            if work <= 0:
                return start * SLOT_COUNT + number
    finally:
        free(entries.at)


cdef list sample_values(Store store, int attempts):
    cdef list values = []
    cdef Entry *entry
    for _ in range(attempts if store.count else 0):
        entry = store.random_entry_ref(only_visible=False).entry
        if not entry.shape & OBJECT and expanded_size(entry) >= COMPRESSIBLE_MIN_BYTES:
            values.append(contents_of(entry))
    return values
