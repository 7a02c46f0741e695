"""Functions for commands that work on keys of any type. See `keys.py`."""

cdef enum:
    EMBSTR_MAX = 44


cdef int reply_encoding(Call call, int index) except -1:
    cdef Entry *entry = call._find(index, &call.first, False, False)
    cdef Slice text
    call.store.record_read(&call.first.position, call.first.key.at, call.first.key.size, False)
    if entry == NULL:
        return call.reply_null()
    if not entry.shape & (OBJECT | KIND_MASK):
        if expanded_size(entry) > EMBSTR_MAX:
            return call.reply_raw(b"$3\r\nraw\r\n")
        call._is_string(entry, &text)
        return call.reply_raw(b"$3\r\nint\r\n" if is_integer(text) else b"$6\r\nembstr\r\n")
    value = call.store.value_object(entry)
    name = value.encoding if isinstance(value, Collection) else call.store.encoding_name(value)
    return call.reply_bulk(bytes_to_slice(name))


cdef inline bint is_self_contained(Entry *entry) noexcept:
    """Return whether the entry's bytes are the only state that the node keeps for its value."""
    if entry.shape & KIND_MASK == HASH:
        return not (entry.shape & COMPRESSED or value_of(entry)[0] & PACKED_HAS_TTLS)
    return not entry.shape & OBJECT


cdef bint rename_or_copy_key(Call call, Store target, bint is_copy, bint may_replace) except -1:
    cdef Store store = call.store
    cdef Entry *entry = call.first.position.entry
    cdef OpenKey *new = &call.second
    cdef bint is_simple = target is store and not call.records_events and is_self_contained(entry)
    if is_simple:
        if call._find(2, new, False, True) != NULL and not may_replace:
            return False
        is_simple = not new.is_hidden and not (store.is_replica and entry.shape & VOLATILE) and (
            new.position.entry == NULL or not new.position.entry.shape & OBJECT)
    if not is_simple:
        if store.effects.has_consumers and not call.records_events:
            raise EXPIRED_KEY_ERROR
        return store.rename_move_or_copy_key(
            slice_to_bytes(call.args[1]), target, slice_to_bytes(call.args[2]),
            "copy" if is_copy else "rename", call.client.context.lazy_free if may_replace else None)
    store.write(&new.position, new.key.at, new.key.size, value_of(entry), value_size(entry),
                expiry_of(entry), entry.shape & (KIND_MASK | COMPRESSED))
    if store.adaptive_policy is None:
        new.position.entry.access = store.fresh_stamp() << 8 | (new.position.entry.access & 255)
    store.effects.dirty += 1
    if not is_copy:
        # Inserting the new key may have moved the old one within the table.
        call.first.position = store.find(call.first.key.at, call.first.key.size)
        store.drop(&call.first.position)
    return True
