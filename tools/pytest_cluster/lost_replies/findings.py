"""Decide whether a failed rerun is a finding, and explain findings and suspicions."""

import linecache
import re
import textwrap
import traceback
from collections.abc import Iterable
from enum import Enum
from typing import Final

import pytest

from ...local.interception import NULL_REPLIES
from ...local.scripted import Call, printable
from .origins import Line, Origins
from .recording import CONFLICT, LOST_REPLY, NOSCRIPT, Fault, Run
from .rules import KeyState, Suspicion

#: Exceptions that report the fault. Matching by name covers all clients.
_CONNECTION_ERRORS: Final = re.compile(r"Connection|Timeout|WatchError")
_CONSUMING_COMMANDS: Final = re.compile(r".*POP.*|GETDEL|XREADGROUP")
_MOVING_COMMANDS: Final = re.compile(r"B?(LMOVE|RPOPLPUSH)")
#: How a headline and a finding describe each kind of fault.
_FAULT_TEXTS: Final = {
    LOST_REPLY: ("a lost reply to", "The command ran, but the connection broke before its reply."),
    NOSCRIPT: ("NOSCRIPT for", "The script cache was empty, as after a failover or a restart."),
    CONFLICT: ("a CONFLICT in", "Another client touched a watched key, so EXEC ran nothing."),
}
_WIDTH: Final = 79


class Verdict(Enum):
    """The outcome of a rerun, with its description for the summary."""

    PASSED = "passed"
    REPORTED = "raised a connection error"
    HANDLED = "handled the error without retrying"
    NOT_REACHED = "didn't reach the request"
    UNCONFIRMED = "failed, but not reproducibly"
    CHANGED_COUNT = "only received a different count"
    NOT_RETRIED = "gave up after a WATCH conflict"
    WRONG_RESULT = "gave a wrong result"
    WRONG_ERROR = "raised a misleading error"
    HANG = "hung"


FINDINGS: Final = (Verdict.WRONG_RESULT, Verdict.WRONG_ERROR, Verdict.HANG)
#: Correct code can fail a test in these ways too, so they are only listed.
SUSPICIOUS: Final = (Verdict.CHANGED_COUNT, Verdict.NOT_RETRIED)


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
    NOSCRIPT = (
        "Use register_script(), which loads the script again, or catch NoScriptError and send the "
        "source with EVAL."
    )
    CONFLICT = (
        "After a WatchError, start again from WATCH. Don't change any other state before EXEC has "
        "succeeded, because the next attempt must build the same transaction."
    )


def judge(run: Run) -> Verdict:
    """Classify a rerun. Only failures that hide the connection error are findings."""
    if run.fired is None:
        return Verdict.NOT_REACHED
    if run.has_passed:
        return Verdict.PASSED
    # After a successful retry, a timeout has another cause, such as waiting for one's own lock.
    may_be_reported = run.fired.kind == LOST_REPLY and run.reaction.second_reply is None
    if may_be_reported and _has_connection_error(run.thread_errors):
        return Verdict.REPORTED
    if run.hung_at is not None:
        return Verdict.HANG
    if may_be_reported and _has_connection_error(run.errors[:1]):
        return Verdict.REPORTED
    if run.fired.kind == CONFLICT and not run.reaction.was_resent:
        return Verdict.NOT_RETRIED
    if run.fired.kind == LOST_REPLY and not (run.reaction.was_resent or run.fired.is_watched_exec):
        return Verdict.HANDLED
    is_assertion = isinstance(run.errors[0], AssertionError | pytest.fail.Exception)
    if is_assertion and _has_only_changed_count(run, run.fired):
        return Verdict.CHANGED_COUNT
    return Verdict.WRONG_RESULT if is_assertion else Verdict.WRONG_ERROR


def _has_only_changed_count(run: Run, fault: Fault) -> bool:
    """Return whether a harmless resend has returned another number, as a second DEL does."""
    replies = fault.step.reply, run.reaction.second_reply or b""
    return (
        cause_of(run, fault) is Cause.CHANGED_REPLY
        and len({re.sub(rb"(?m)^:\d+", b":", each) for each in replies}) == 1
        and not any(call.name.startswith(("eval", "fcall")) for call in fault.step.calls)
    )


def _has_connection_error(errors: Iterable[BaseException]) -> bool:
    chain = list(errors)
    for error in chain:
        members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
        related = (error.__cause__, error.__context__, *members)
        chain += [each for each in related if each is not None and each not in chain]
    return any(
        _CONNECTION_ERRORS.search(kind.__name__) for each in chain for kind in type(each).__mro__
    )


def cause_of(run: Run, fault: Fault) -> Cause:
    """Return the most likely kind of bug behind a finding."""
    if fault.kind != LOST_REPLY:
        return Cause[fault.kind]
    if fault.is_watched_exec:
        return Cause.WATCH
    if _MOVING_COMMANDS.fullmatch(fault.command):
        return Cause.STRANDED
    if _CONSUMING_COMMANDS.fullmatch(fault.command):
        return Cause.CONSUMED
    if not run.reaction.was_resent:
        return Cause.GAVE_UP
    if run.reaction.was_applied_twice or run.reaction.second_reply == fault.step.reply:
        return Cause.DUPLICATE
    if fault.step.origin.library and fault.step.origin.library.function == "do_release":
        return Cause.RELEASE
    if fault.step.origin.library and fault.step.origin.library.function == "do_acquire":
        return Cause.ACQUIRE
    is_claim = fault.command.endswith("NX") or b"NX" in map(bytes.upper, fault.step.calls[0].args)
    # A script that creates its keys, and does nothing the second time, also claims them.
    is_script = fault.command.startswith("EVAL")
    is_claim |= is_script and {*fault.step.before.values()} == {KeyState.MISSING}
    return Cause.CLAIM if is_claim else Cause.CHANGED_REPLY


def headline(run: Run, fault: Fault) -> str:
    """Return a finding in one line."""
    origin = fault.step.origin
    verdict = judge(run).name.replace("_", " ")
    place = origin.application or origin.test or origin.library or "another process"
    return f"{verdict} after {_FAULT_TEXTS[fault.kind][0]} {fault.command} at {place}"


def explain(run: Run, fault: Fault, origins: Origins) -> list[str]:
    """Return the lines that describe a finding, from the code to the fix."""
    line = fault.step.origin.application or fault.step.origin.test
    commands = "; ".join(map(_describe_call, fault.step.calls))
    if len(fault.step.calls) > 1 and len(commands) > 2 * _WIDTH:
        commands = "; ".join(f"{call.name.upper()} ..." for call in fault.step.calls)
    commands = textwrap.shorten(commands, 2 * _WIDTH, placeholder=" ...")
    rows = {
        "code": line and line.code,
        "library": fault.step.origin.library,
        "command": f"MULTI; {commands}; EXEC" if fault.command == "EXEC" else commands,
        "fault": _FAULT_TEXTS[fault.kind][1],
        "then": _describe_reaction(run, fault),
        "result": _describe_result(run, origins),
        "fix": cause_of(run, fault).value,
    }
    return _format_rows(rows.items())


def explain_suspicion(suspicion: Suspicion, lines: tuple[Line, Line], test: str) -> list[str]:
    """Return the lines that describe a suspicion, in the order of its events."""
    (_, first) = suspicion.first
    (step, second) = suspicion.second
    caller = step.origin.application if "-packages" in lines[1].filename else None
    rows = [
        ("caller", caller and f"{caller.short_path}:{caller.number}: {caller.code}"),
        ("first", _describe_call(first)),
        ("", f"line {lines[0].number}: {lines[0].code}"),
        ("suppose", suspicion.event),
        ("second", _describe_call(second)),
        ("", f"line {lines[1].number}: {lines[1].code}"),
        ("result", suspicion.result),
        ("fix", suspicion.fix),
    ]
    return [*_format_rows(rows), f"  test     {test}"]


def asks_for_transaction(line: Line) -> bool:
    """Return whether the last pipeline before a line is explicitly a transaction."""
    source = "".join(linecache.getlines(line.filename)[: line.number])
    return bool(re.search(r"transaction(=True|\()", source.rpartition("pipeline(")[2]))


def _describe_call(call: Call) -> str:
    return " ".join([*map(_shorten, call.args[:8]), *(["..."] if call.args[8:] else [])])


def _format_rows(rows: Iterable[tuple[str, object]]) -> list[str]:
    return [
        textwrap.fill(
            str(text),
            _WIDTH,
            initial_indent=f"  {name:9}",
            subsequent_indent=" " * 11,
            break_on_hyphens=False,
        )
        for name, text in rows
        if text
    ]


def _describe_reaction(run: Run, fault: Fault) -> str:
    reaction = run.reaction
    if fault.kind != LOST_REPLY:
        return f"Your code {'tried' if reaction.was_resent else 'did not try'} again."
    if fault.is_watched_exec and not reaction.was_resent:
        return "The transaction committed, but redis-py treats this as a WatchError."
    if reaction.second_reply is None:
        action = "resent it, and blocked" if reaction.was_resent else "did not resend it"
        return f"The client {action}."
    effect = "was applied twice" if reaction.was_applied_twice else "had no further effect"
    text = f"The client resent it, and it {effect}."
    first, second = _describe_reply(fault.step.reply), _describe_reply(reaction.second_reply)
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
