"""Record the writes of one run of a test, and lose the reply to one of them."""

import threading
from collections import Counter
from typing import Final

from attrs import Factory, define

from ....node.dispatch.session import Session
from ...local.interception import Call, Request
from .data import serialize
from .origins import Line, Origin, Origins

_IGNORED_COMMANDS: Final = ("flushall", "flushdb", "script|", "function|")
#: A command, and the lines of the library and the application that send it.
Site = tuple[str, Line | None, Line | None]


@define
class Write:
    """A request that changed data."""

    command: str
    #: The command and its number among the run's writes, such as `EXEC:2`.
    fault_id: str
    calls: list[Call]
    origin: Origin
    reply: bytes
    is_watched_exec: bool

    @property
    def site(self) -> Site:
        return self.command, self.origin.library, self.origin.application


@define
class Run:
    """What happened in one run of a test."""

    #: The write whose reply should be lost.
    fault_id: str | None = None
    time_limit_s: float | None = None
    writes: list[Write] = Factory(list)
    write_counts: Counter[str] = Factory(Counter)
    test_code_write_count: int = 0
    lost: Write | None = None
    #: The values of the lost write's keys, right after it ran.
    values: list[bytes] = Factory(list)
    was_resent: bool = False
    #: None if the request wasn't resent, or if it is still blocked.
    second_reply: bytes | None = None
    was_applied_twice: bool = False
    errors: list[BaseException] = Factory(list)
    thread_errors: list[BaseException] = Factory(list)
    #: Where the test was waiting when it reached the time limit.
    hung_at: Origin | None = None

    @property
    def has_passed(self) -> bool:
        return not self.errors and self.hung_at is None


class Recorder:
    """Observes the requests of all nodes. Each node calls it from its own thread."""

    def __init__(self, origins: Origins) -> None:
        self._origins, self._lock = origins, threading.Lock()
        self._run: Run | None = None
        self._latest_origins: dict[Session, Origin] = {}

    def set_run(self, run: Run | None) -> None:
        """Record all further requests in `run`, or ignore them if it is None."""
        with self._lock:
            self._run, self._latest_origins = run, {}

    def on_request(self, request: Request) -> None:
        with self._lock:
            if self._run is not None:
                origin = self._latest_origins[request.session] = self._origins.take(request.args)
                self._run.was_resent |= _is_retry(request, origin, self._run.lost)

    def should_lose(self, request: Request, reply: bytes, *, has_written: bool) -> bool:
        with self._lock:
            run, origin = self._run, self._latest_origins.get(request.session, Origin())
            if run is None:
                return False
            if run.second_reply is None and _is_retry(request, origin, run.lost):
                run.second_reply = reply
                run.was_applied_twice = has_written and (
                    not request.keys or _values(request) != run.values
                )
            if run.lost or not has_written or request.name.startswith(_IGNORED_COMMANDS):
                return False
            if origin.is_test_code:
                run.test_code_write_count += 1
                return False
            name = request.name.partition("|")[0].upper()
            run.write_counts[name] += 1
            fault_id = f"{name}:{run.write_counts[name]}"
            write = Write(name, fault_id, request.calls, origin, reply, request.is_watched_exec)
            run.writes.append(write)
            if fault_id == run.fault_id:
                run.lost, run.values = write, _values(request)
            return run.lost is not None


def _is_retry(request: Request, origin: Origin, lost: Write | None) -> bool:
    return (
        lost is not None and request.calls == lost.calls and origin.call_id == lost.origin.call_id
    )


def _values(request: Request) -> list[bytes]:
    return [serialize(request.session, key) for key in request.keys]
