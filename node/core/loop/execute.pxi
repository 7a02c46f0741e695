"""Run one command, and do its bookkeeping. `Gate.run_checked_command` is the Python equivalent.

The caller must have asked `can_skip_gate`. Observers that aren't served here, such as MONITOR, make
all clients use the gate.
"""

cdef enum Origin:
    FROM_CLIENT, FROM_WAITER, FROM_TRANSACTION, FROM_SCRIPT, FROM_PRIMARY, FROM_FILE

# Requests from one origin. Consecutive fast calls of a command are timed together, because reading
# the clock would take as long as they do.
cdef struct Batch:
    Origin origin
    # The command that is being timed, or NULL, and its calls that haven't been counted yet.
    PyObject *command
    int64_t started, calls
    # The current request, if it is available in encoded form.
    Slice request


cdef inline Batch new_batch(Origin origin) noexcept:
    return Batch(origin, NULL, 0, 0, Slice(NULL, 0))


cdef inline int64_t start_timing(Batch *batch, PyObject *command) noexcept:
    """Count the earlier calls, start to time another command, and return the current time."""
    cdef int64_t now = now_ns()
    if batch.calls:
        (<CommandBase>batch.command).statistics.count(now - batch.started, batch.calls)
    batch.command, batch.started, batch.calls = command, now, 0
    return now


cdef inline void stop_timing(Batch *batch) noexcept:
    """Count the earlier calls. Call this at the end of a batch, and before Python runs."""
    if batch.calls:
        start_timing(batch, NULL)
    batch.command = NULL


cdef inline Outcome execute(
        Loop loop, SessionBase client, CommandEntry *found, int count, Batch *batch,
        list args) except FAILED:
    """Run `loop.args` in the core, or return NOT_RUN. `args` is a copy of them, or None."""
    cdef CommandBase command = <CommandBase>found.command
    cdef size_t reply_start = loop.replies.size
    cdef int64_t started
    cdef bint is_tracked_read = client.tracks_reads and command.is_read
    if (found.run == NULL or not loop._can_run_in_core(client.db, command, count)
            or (is_tracked_read and command.first_key <= 0)):
        return NOT_RUN
    if not command.first_key and command.may_write and loop.served is not None:
        loop._close_write_through()  # PUBLISH uses the bus, whose messages contain the offset.
    cdef bint is_timed_alone = count > command.untimed_max_args or loop.slot_usage is not None
    if batch.command != found.command or (is_timed_alone and batch.calls):
        start_timing(batch, found.command)
    cdef Outcome outcome = run_in_core(loop, client.db, found, count)
    if outcome == NOT_RUN:
        return NOT_RUN
    if batch.origin >= FROM_PRIMARY:
        discard_replayed_reply(loop, reply_start)
    if outcome != READ and loop.effects.has_propagation_consumers:
        if batch.origin == FROM_TRANSACTION or batch.origin == FROM_SCRIPT:
            record_change(loop, client, outcome, count, args)
        else:
            loop._buffer_change(client, outcome, batch.request.at, batch.request.size)
    if batch.origin == FROM_FILE:
        return outcome
    if is_timed_alone:
        started, batch.started = batch.started, now_ns()
        record_call(loop, client, command, count, args, batch.started - started)
        if loop.slot_usage is not None and batch.origin != FROM_SCRIPT:
            loop._count_slot_usage(
                command, count, batch.started - started, loop.replies.size - reply_start)
        if batch.origin == FROM_CLIENT:
            loop._advance_clock(batch.started)
    else:
        batch.calls += 1
    if is_tracked_read:
        track_read_keys(loop, client, command, count)
    return outcome


cdef inline int record_call(
        Loop loop, SessionBase client, CommandBase command, int count, list args,
        int64_t nanoseconds) except -1:
    """Count a call that was timed by itself, and report it if it was slow."""
    command.statistics.count(nanoseconds, 1)
    if nanoseconds >= loop.slow_ns:
        loop.owner.on_slow_command(client, command, args or loop._arguments(count), nanoseconds)
    return 0


cdef bint execute_in_python(
        Loop loop, SessionBase client, CommandBase command, int count, int64_t started) except -1:
    """Call the Python function for a client's request. Return whether its next request may run."""
    cdef list args = loop._arguments(count)
    cdef int64_t dirty = loop.effects.dirty
    cdef bint is_script = type(command.function) is EvalCommand
    if can_start_without_python(loop, client, command, args):
        loop.effects.buffers_nested_changes = True
    else:
        loop._propagate_changes()
    # Scripts, value commands and EXEC can only wake a task by having effects or by calling back
    # into Python, and both of those set `has_called_python`.
    if not (is_script or isinstance(command.function, (SingleValueCommandBase, ExecCommand))):
        loop.has_called_python = True
    if command.accesses_data:
        client.reply_depends_on_pass = DEPENDS_ON_ALL_WRITES
    try:
        reply = ((<EvalCommand>command.function).run_script_in_c(client, args) if is_script
                 else command.function(client, args))
    except Exception as failure:
        reply = loop.owner.on_failure(client, command, args, failure)
    cdef int64_t ended = now_ns()
    # This precedes the effects, which may already wake the client.
    wait = client.current_wait
    if wait is None:
        record_call(loop, client, command, count, args, ended - started)
    else:
        wait.waiting_request, wait.command_run_time_ns = (command, args), ended - started
    if not finish_nested_changes(loop, client, dirty) and loop.effects.has_consumers and (
            loop.effects.has_pending_effects or loop.effects.dirty != dirty):
        loop.has_called_python = True
        loop.owner.on_effects(client, args, dirty)
    if loop.has_ready_keys:
        serve_ready_keys(loop, client)
    if wait is not None and client.current_wait is None:
        loop._add_outbox(client)  # It contains the reply, which the next one must not overtake.
    elif command.is_exec and client.must_use_gate:
        reply = client.take_output_with_reply(reply)  # It may have run CLIENT REPLY.
    loop._advance_clock(ended)
    return loop._reply(client, reply)
