"""Decide whether a failed rerun is a finding, and explain it."""

import linecache
import re
import textwrap
import traceback
from collections.abc import Iterable
from enum import Enum
from typing import Final

import pytest

from ...local.interception import NULL_REPLIES
from ...local.scripted import printable
from .origins import Origins
from .recording import Run, Write

#: Exceptions that report the fault. Matching by name covers all clients.
_CONNECTION_ERRORS: Final = re.compile(r"Connection|Timeout|WatchError")
_CONSUMING_COMMANDS: Final = re.compile(r".*POP.*|GETDEL|XREADGROUP")
_MOVING_COMMANDS: Final = re.compile(r"B?(LMOVE|RPOPLPUSH)")
_WIDTH: Final = 79


class Verdict(Enum):
    """The outcome of a rerun, with its description for the summary."""

    PASSED = "passed"
    REPORTED = "raised a connection error"
    HANDLED = "handled the error without retrying"
    NOT_REACHED = "didn't reach the write"
    UNCONFIRMED = "failed, but not reproducibly"
    WRONG_RESULT = "gave a wrong result"
    WRONG_ERROR = "raised a misleading error"
    HANG = "hung"


FINDINGS: Final = (Verdict.WRONG_RESULT, Verdict.WRONG_ERROR, Verdict.HANG)


class Cause(Enum):
    """A kind of bug, with its fix."""

    WATCH = (
        "WatchError doesn't prove that the transaction failed. Write an operation ID in the "
        "transaction, and check for that ID before you retry or report a failure."
    )
    CLAIM = (
        "The caller mistook its own write for another client's. Store a unique token, and treat "
        "finding your own token as success."
    )
    ACQUIRE = (
        "The first attempt acquired the lock, so the second found it taken. Call "
        "acquire(blocking=False, token=...) with a unique token. If it fails but the key holds "
        "your token, you own the lock: release it with do_release(token). A timeout only limits "
        "how long the lock is stuck."
    )
    RELEASE = (
        "The first attempt released the lock, and the work is done. Log LockNotOwnedError instead "
        "of failing the operation. The same error can also mean that the lock has expired."
    )
    CONSUMED = (
        "The item in the lost reply never reached your code. Keep each item on the server until "
        "it is processed (LMOVE to a second list, or a stream's pending entries), and check there "
        "for unprocessed items."
    )
    STRANDED = (
        "The item in the lost reply is still in the destination list. Check that list for "
        "unprocessed items regularly, not only after a crash. If you already do, accept this "
        "finding."
    )
    DUPLICATE = (
        "Make the write idempotent: give the operation an ID, and use a script that records the "
        "ID and skips the write if the ID exists. Or send it with a client that doesn't retry, "
        "and handle ConnectionError."
    )
    CHANGED_REPLY = (
        "The reply may describe a second attempt. Don't base a decision on it, or use a script "
        "that stores its result under an operation ID and returns that result again."
    )
    GAVE_UP = "After a connection error, check whether the write happened, and limit every wait."


def judge(run: Run) -> Verdict:
    """Classify a rerun. Only failures that hide the connection error are findings."""
    if run.lost is None:
        return Verdict.NOT_REACHED
    if run.has_passed:
        return Verdict.PASSED
    # After a successful retry, a timeout has another cause, such as waiting for one's own lock.
    may_be_reported = run.second_reply is None
    if may_be_reported and _has_connection_error(run.thread_errors):
        return Verdict.REPORTED
    if run.hung_at is not None:
        return Verdict.HANG
    if may_be_reported and _has_connection_error(run.errors[:1]):
        return Verdict.REPORTED
    if not (run.was_resent or run.lost.is_watched_exec):
        return Verdict.HANDLED
    is_assertion = isinstance(run.errors[0], AssertionError | pytest.fail.Exception)
    return Verdict.WRONG_RESULT if is_assertion else Verdict.WRONG_ERROR


def _has_connection_error(errors: Iterable[BaseException]) -> bool:
    chain = list(errors)
    for error in chain:
        members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
        related = (error.__cause__, error.__context__, *members)
        chain += [each for each in related if each is not None and each not in chain]
    return any(
        _CONNECTION_ERRORS.search(kind.__name__) for each in chain for kind in type(each).__mro__
    )


def cause_of(run: Run, lost: Write) -> Cause:
    """Return the most likely kind of bug behind a finding."""
    if lost.is_watched_exec:
        return Cause.WATCH
    if _MOVING_COMMANDS.fullmatch(lost.command):
        return Cause.STRANDED
    if _CONSUMING_COMMANDS.fullmatch(lost.command):
        return Cause.CONSUMED
    if not run.was_resent:
        return Cause.GAVE_UP
    if run.was_applied_twice or run.second_reply == lost.reply:
        return Cause.DUPLICATE
    if lost.origin.library and lost.origin.library.function == "do_release":
        return Cause.RELEASE
    if lost.origin.library and lost.origin.library.function == "do_acquire":
        return Cause.ACQUIRE
    is_claim = lost.command.endswith("NX") or b"NX" in map(bytes.upper, lost.calls[0].args)
    return Cause.CLAIM if is_claim else Cause.CHANGED_REPLY


def headline(run: Run, lost: Write) -> str:
    """Return a finding in one line."""
    place = lost.origin.application or lost.origin.test or lost.origin.library or "another process"
    return f"{judge(run).name.replace('_', ' ')} after a lost reply to {lost.command} at {place}"


def explain(run: Run, lost: Write, origins: Origins) -> list[str]:
    """Return the lines that describe a finding, from the code to the fix."""
    line = lost.origin.application or lost.origin.test
    commands = "; ".join(" ".join(map(_shorten, call.args)) for call in lost.calls)
    if len(lost.calls) > 1 and len(commands) > 2 * _WIDTH:
        commands = "; ".join(f"{call.name.upper()} ..." for call in lost.calls)
    commands = textwrap.shorten(commands, 2 * _WIDTH, placeholder=" ...")
    rows = {
        "code": line and linecache.getline(line.filename, line.number).strip(),
        "library": lost.origin.library,
        "command": f"MULTI; {commands}; EXEC" if lost.command == "EXEC" else commands,
        "fault": "The command ran, but the connection broke before its reply.",
        "then": _describe_reaction(run, lost),
        "result": _describe_result(run, origins),
        "fix": cause_of(run, lost).value,
    }
    return [
        textwrap.fill(
            str(text),
            _WIDTH,
            initial_indent=f"  {name:9}",
            subsequent_indent=" " * 11,
            break_on_hyphens=False,
        )
        for name, text in rows.items()
        if text
    ]


def _describe_reaction(run: Run, lost: Write) -> str:
    if lost.is_watched_exec and not run.was_resent:
        return "The transaction committed, but redis-py treats this as a WatchError."
    if run.second_reply is None:
        return f"The client {'resent it, and blocked' if run.was_resent else 'did not resend it'}."
    effect = "was applied twice" if run.was_applied_twice else "had no further effect"
    text = f"The client resent it, and it {effect}."
    first, second = _describe_reply(lost.reply), _describe_reply(run.second_reply)
    if first != second:
        text += f" The lost reply was {first}, but your code received {second}."
    return text


def _describe_result(run: Run, origins: Origins) -> str:
    if run.hung_at is not None:
        place = run.hung_at.library or run.hung_at.line or "an unknown line"
        return f"Still waiting after {run.time_limit_s:.0f} s ({place})"
    error = run.errors[0]
    origin = origins.summarize(reversed(list(traceback.walk_tb(error.__traceback__))))
    lines = [line.strip()[:200] for line in str(error).splitlines() if line.strip()]
    # pytest abbreviates long values, which may then look equal. The next line has the difference.
    message = "; ".join(lines[: 2 if lines and "..." in lines[0] else 1])
    return f"{type(error).__name__}: {message}" + (f" ({origin.test})" if origin.test else "")


def _describe_reply(reply: bytes) -> str:
    if reply in NULL_REPLIES:
        return "nil"
    lines = [b"nil" if line in (b"_", b"$-1") else line for line in reply.split(b"\r\n")]
    text = _shorten(b", ".join(each.lstrip(b":+,") for each in lines if each[:1] not in b"$*%~"))
    return f"[{text}]" if reply[:1] in b"*%~" else text


def _shorten(data: bytes) -> str:
    text = printable(data[:41])
    return text if len(text) <= 40 else f"{text[:37]}..."
