"""Functions for commands that work on keys of any type. See `keys.py`."""

cdef enum:
    EMBEDDED_MAX = 44


cdef int reply_encoding(Call call, int index) except -1:
    cdef Entry *entry = call._find(index, &call.first, False, False)
    cdef Word text
    call.store.note_read(&call.first.place, call.first.key.at, call.first.key.size, False)
    if entry == NULL:
        return call.reply_null()
    if not entry.shape & (OBJECT | KIND_MASK):
        if expanded_size(entry) > EMBEDDED_MAX:
            return call.reply_line(b"$3\r\nraw\r\n")
        call._is_string(entry, &text)
        return call.reply_line(b"$3\r\nint\r\n" if is_integer(text) else b"$6\r\nembstr\r\n")
    value = call.store.value_object(entry)
    name = value.encoding if isinstance(value, Collection) else call.store.encoding_name(value)
    return call.reply_text(word_in(name))


cdef inline bint is_self_contained(Entry *entry) noexcept:
    """Return whether the entry's bytes are the only state that the node keeps for its value."""
    if entry.shape & KIND_MASK == HASH:
        return not (entry.shape & COMPRESSED or value_of(entry)[0] & PACKED_TIMED)
    return not entry.shape & OBJECT


cdef bint pass_key(Call call, Store target, bint is_copy, bint may_replace) except -1:
    cdef Store store = call.store
    cdef Entry *entry = call.first.place.entry
    cdef Opened *new = &call.second
    cdef bint is_simple = target is store and not call.is_observed and is_self_contained(entry)
    if is_simple:
        if call._find(2, new, False, True) != NULL and not may_replace:
            return False
        is_simple = not new.is_hidden and not (store.is_replica and entry.shape & VOLATILE) and (
            new.place.entry == NULL or not new.place.entry.shape & OBJECT)
    if not is_simple:
        if store.effects.observed and not call.is_observed:
            raise HAS_EXPIRED
        return store.pass_key(
            bytes_of(call.words[1]), target, bytes_of(call.words[2]),
            "copy" if is_copy else "rename", call.client.kernel.garbage if may_replace else None)
    store.write(&new.place, new.key.at, new.key.size, value_of(entry), value_size(entry),
                end_ms_of(entry), entry.shape & (KIND_MASK | COMPRESSED))
    if store.adaptive is None:
        new.place.entry.use = store.first_stamp() << 8 | (new.place.entry.use & 255)
    store.effects.dirty += 1
    if not is_copy:
        # Inserting the new key may have moved the old one within the table.
        call.first.place = store.find(call.first.key.at, call.first.key.size)
        store.drop(&call.first.place)
    return True
