"""Apply the replication stream on a replica."""


cdef size_t replay_writes(Loop loop, SessionBase client, const char *data, size_t length) except? 0:
    """Replay writes until one is incomplete or needs Python. Return the bytes consumed."""
    cdef const char *at = data
    cdef const char *next = data
    cdef const char *end = data + length
    cdef size_t size = loop.replies.size
    cdef CommandBase command, previous_command = None
    cdef int64_t started = now_ns(), calls = 0, began = 0
    cdef uint32_t slot
    cdef int count, ahead = 0
    cdef Outcome outcome
    cdef CommandEntry *found
    loop._use_client(client)
    loop.clock.is_replaying = True
    try:
        while at < end:
            if not ahead:
                loop._prefetch_pipeline(client.db, at, end)
                ahead = PREFETCH_KEYS
            ahead -= 1
            count = loop._parse(&next, end)
            found = loop._find(count) if count > 0 else NULL
            if found == NULL or not found.is_write or found.run == NULL:
                break
            command = <CommandBase>found.command
            # The primary has already accepted the write, so a replica must not reject it.
            if not (command.first_key > 0 and loop._can_run_in_core(client.db, command, count)
                    and can_skip_gate(loop, client, command, count, CHECKS_OF_PRIMARY)):
                break
            slot = SLOT_COUNT if loop.slot_usage is None else loop._first_slot(command, count)
            if slot != SLOT_COUNT:
                began = now_ns()
            outcome = run_in_core(loop, client.db, found, count)
            loop.replies.size = size
            if outcome == NOT_RUN:
                break
            if previous_command is not command:
                started = count_calls(previous_command, started, calls) if calls else started
                previous_command, calls = command, 0
            calls += 1
            if outcome > READ and loop.effects.has_propagation_consumers:
                loop._buffer_change(client, outcome, at, next - at)
            if slot != SLOT_COUNT and loop.slot_usage is not None:
                loop._count_slot_usage(slot, now_ns() - began, next - at, 0)
            at = next
    finally:
        loop.clock.is_replaying = False
    if calls:
        count_calls(previous_command, started, calls)
    loop._propagate_changes()
    return at - data
