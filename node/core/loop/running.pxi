"""Call a core command's function for the loop, and classify what it has done."""

cdef enum Outcome:
    FAILED = -1
    # Nothing has changed. Python calls the same function again, and records its events or error.
    NOT_RUN = 0
    # Nothing has changed, and the client waits for its keys instead of getting a reply.
    BLOCKED = 1
    # The command has replied, and has changed nothing.
    READ = 2
    # Data has changed, and the request is propagated verbatim.
    CHANGED = 3
    # The command has supplied other commands to propagate instead.
    REWRITTEN = 4


cdef inline bint has_finished(Outcome outcome) noexcept:
    return outcome != NOT_RUN and outcome != BLOCKED


cdef Outcome run_in_core(Loop loop, Store store, CommandEntry *found, int count) except FAILED:
    """Run a command for the loop, without recording events.

    If the command fails or finds an expired key before changing anything, return NOT_RUN so that
    Python runs it again.
    """
    cdef int64_t dirty = store.effects.dirty
    cdef int64_t hits = store.hits
    cdef int64_t misses = store.misses
    cdef size_t start = loop.replies.position()
    if (loop.call.client is not loop.client or loop.call.store is not store
            or loop.call.null != loop.null):
        loop.replies.begin_call(loop.call, loop.client, loop.args)
    loop.call.reset(count)
    loop.call.is_write = found.is_write
    # The cast hides exceptions from Cython, because a `try` block costs as much as a GET.
    if (<NoexceptCommandFunction>found.run)(loop.call) < 0:
        loop.replies.discard_since(start)
        if store.effects.dirty != dirty:
            reply_failure(loop, found, count)
            loop.record_prefix_change(store, <CommandBase>found.command)
            return CHANGED
        # A command that ran out of memory may have done part of its work, so don't rerun it.
        if PyErr_ExceptionMatches(<PyObject *>MemoryError):
            reply_failure(loop, found, count)
            return READ
        PyErr_Clear()
        return leave_unfinished(loop.call, hits, misses)
    if store.effects.dirty == dirty and not loop.call.has_replacements:
        if loop.replies.position() == start and not loop.replies.is_limit_exceeded():
            return leave_unfinished(loop.call, hits, misses)
        return READ
    if store.effects.wants_events and store.effects.dirty != dirty:
        loop.record_prefix_change(store, <CommandBase>found.command)
        if (store.effects.waiter_table.waiters_by_key
                and store.effects.dirty - dirty != loop.call.unwatched_change_count):
            mark_ready_keys(loop, store, <CommandBase>found.command, count)
    if loop.call.has_replacements:
        return REWRITTEN
    return CHANGED


cdef inline Outcome leave_unfinished(Call call, int64_t hits, int64_t misses) noexcept:
    """End a call that has no reply. Its lookups don't count, because it will run again."""
    call.store.hits = hits
    call.store.misses = misses
    return BLOCKED if call.has_blocked else NOT_RUN


cdef int raise_current_error() except -1:
    """Raise the exception that is already set."""
    return -1


cdef int reply_failure(Loop loop, CommandEntry *found, int count) except -1:
    """Add the error reply for a command that ran out of memory, or failed after a change."""
    try:
        raise_current_error()
    except Exception as failure:
        loop.changes.close_write_through()
        loop.add_python_reply(loop.client, loop.owner.on_failure(
            loop.client, <CommandBase>found.command, loop.copy_args(count), failure))
    return 0
