"""Scheduling and retries of notification and client reconfiguration scripts."""

from typing import Final

from ....slots.address import Address
from .messages import LogLevel, ScriptEnded, ScriptStarted
from .state import Primary, ScriptJob
from .turn import SentinelTurn

MAX_RUNNING_SCRIPTS: Final = 16
MAX_SCRIPT_ATTEMPTS: Final = 10
#: The exit status with which a script requests a retry.
_RETRY_EXIT_STATUS: Final = 1


def running_count(jobs: list[ScriptJob]) -> int:
    """Return the number of scripts that are currently running."""
    return sum(job.started_at is not None for job in jobs)


def on_tick(turn: SentinelTurn) -> None:
    """Start queued scripts, and kill scripts that have timed out."""
    jobs = turn.state.script_jobs
    timings = turn.state.timings
    free = MAX_RUNNING_SCRIPTS - running_count(jobs)
    for job in jobs:
        if job.started_at is None and job.earliest_start_at <= turn.now and free > 0:
            free -= 1
            job.started_at = turn.now
            job.attempt_count += 1
            turn.run_script(job)
        elif job.started_at is not None and turn.now - job.started_at > timings.script_max_runtime:
            turn.emit_event(LogLevel.WARNING, "-script-timeout", f"{job.args[0]} {job.process_id}")
            job.started_at = turn.now
            turn.kill_script(job)
        elif job.started_at is None:
            turn.schedule_tick(job.earliest_start_at)


def on_script_started(turn: SentinelTurn, event: ScriptStarted) -> None:
    """Record the process ID of a script that has started."""
    for job in turn.state.script_jobs:
        if job.job_id == event.job_id:
            job.process_id = event.process_id
    turn.emit_event(LogLevel.DEBUG, "+script-child", str(event.process_id))


def on_script_ended(turn: SentinelTurn, event: ScriptEnded) -> None:
    """Remove a finished script, or schedule a retry if it requested one or was killed."""
    state = turn.state
    job = next((job for job in state.script_jobs if job.job_id == event.job_id), None)
    if job is None:
        return
    # A queued script may be able to start now.
    turn.schedule_tick(turn.now + 1)
    ending = f"{job.process_id} {event.exit_status} {event.signal}"
    turn.emit_event(LogLevel.DEBUG, "-script-child", ending)
    if (
        event.signal or event.exit_status == _RETRY_EXIT_STATUS
    ) and job.attempt_count < MAX_SCRIPT_ATTEMPTS:
        job.started_at = None
        job.process_id = 0
        job.earliest_start_at = turn.now + state.timings.script_retry_delay * 2 ** (
            job.attempt_count - 1
        )
        return
    if event.signal or event.exit_status:
        turn.emit_event(
            LogLevel.WARNING, "-script-error", f"{job.args[0]} {event.signal} {event.exit_status}"
        )
    state.script_jobs.remove(job)


def queue_client_reconfig_script(
    turn: SentinelTurn, primary: Primary, role: str, old: Address, new: Address
) -> None:
    """Queue the client reconfiguration script. `role` is "leader" or "observer"."""
    if primary.reconfig_script:
        old = turn.state.announced_address(old)
        new = turn.state.announced_address(new)
        turn.queue_script(
            primary.reconfig_script,
            primary.name,
            role,
            "start",
            old.host,
            str(old.port),
            new.host,
            str(new.port),
        )
