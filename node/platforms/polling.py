"""Poll many sockets at once, outside trio's event loop.

All client sockets are registered in one `Poller`, and a single trio task waits for the poller. This
saves a task switch per request (see `runtime/clients/dataplane.py`). Events are level-triggered. A
socket must be removed with `forget` before it is closed. Trio must not wait for a socket that is
being watched, so use `sockets.send_all` to send to it.

On Linux, the poller is an epoll descriptor, which trio can wait for and the compiled core can read
directly. Other systems use `poll` or Winsock's `select`, and a thread waits while trio sleeps.
"""

import select
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Protocol

import trio

from . import USES_LINUX_FEATURES, sockets, threads

READABLE: Final = 1
WRITABLE: Final = 4
#: Only Linux reports this for a socket that is watched neither for reading nor for writing.
ERROR_OR_HANGUP: Final = 8 | 16
#: The epoll mask with which trio registers a descriptor for `wait_readable`.
READABLE_ONESHOT: Final = READABLE | 1 << 30
#: The most sockets that one poller can watch. On macOS, `poll` fails with more than OPEN_MAX.
SOCKETS_MAX: Final = 10_240 if sys.platform == "darwin" else sys.maxsize
#: The name of the mechanism, for INFO.
POLLING_API_NAME: Final = (
    "epoll" if USES_LINUX_FEATURES else "select" if sys.platform == "win32" else "poll"
)

#: The most events that one poll returns, which limits the length of a pass.
_EVENTS_PER_POLL_MAX: Final = 1024
_WAIT_MAX_MS: Final = 3_600_000
#: How often the sockets are polled while no thread can be started to wait for them.
_THREADLESS_POLL_INTERVAL_S: Final = 0.005

#: Pairs of a descriptor and an event mask.
Events = list[tuple[int, int]]


class SocketPoller(Protocol):
    """The interface of `Poller`. Only one thread may use an instance."""

    #: The descriptor that the compiled core may pass to `epoll_wait`, or -1.
    epoll_fd: int

    @property
    def poll(self) -> Callable[[float], Events]:
        """A function that blocks for up to the given number of seconds, and returns the events."""

    def watch(self, descriptor: int, *, writable: bool) -> None:
        """Start watching a socket."""

    def change_watched_events(
        self, descriptor: int, *, writable: bool, readable: bool = True
    ) -> None:
        """Change the events that are watched for a socket."""

    def forget(self, descriptor: int, /) -> None:
        """Stop watching a socket."""

    async def wait(self) -> None:
        """Wait until there may be events. This can return early, so `poll` may find none."""

    def close(self) -> None:
        """Release the poller's own descriptors."""


if sys.platform == "win32":
    import ctypes
    import struct
    from array import array
    from time import perf_counter

    #: Shorter waits use busy polling, because Windows would round them up to 16 ms.
    _BUSY_POLL_BELOW_MS: Final = 1

    class _WinsockSelectPoll:
        """The interface of `select.poll`, implemented with Winsock's `select`.

        Python's `select.select` is limited to 512 sockets, but Winsock accepts sets of any size.
        WSAPoll is no alternative: it always reports a peer that has closed its sending side, so it
        can't wait until there is room for the rest of that peer's replies.
        """

        def __init__(self) -> None:
            self._masks: dict[int, int] = {}
            #: The two `fd_set` structures, each a count followed by handles. Built on demand.
            self._sets: list[array[int]] = []

        def register(self, descriptor: int, mask: int) -> None:
            self._masks[descriptor] = mask
            self._sets = []

        def unregister(self, descriptor: int) -> None:
            del self._masks[descriptor]
            self._sets = []

        def poll(self, timeout_ms: float) -> Events:
            if timeout_ms >= _BUSY_POLL_BELOW_MS:
                return self._select(int(timeout_ms))
            deadline_s = perf_counter() + timeout_ms / 1000
            while not (events := self._select(0)) and perf_counter() < deadline_s:
                pass
            return events

        def _build_fd_set(self, event: int) -> array[int]:
            handles = [each for each, mask in self._masks.items() if mask & event]
            return array("Q" if sys.maxsize > 1 << 32 else "L", [len(handles), *handles])

        def _select(self, timeout_ms: int) -> Events:
            self._sets = self._sets or [self._build_fd_set(READABLE), self._build_fd_set(WRITABLE)]
            # Winsock reduces the sets to the ready sockets, so it gets copies.
            readable = self._sets[0][:]
            writable = self._sets[1][:]
            count = sockets.winsock.select(
                0,
                ctypes.c_void_p(readable.buffer_info()[0]),
                ctypes.c_void_p(writable.buffer_info()[0]),
                None,
                struct.pack("ll", timeout_ms // 1000, timeout_ms % 1000 * 1000),
            )
            if count < 0:
                raise ctypes.WinError(ctypes.get_last_error())
            if not count:
                return []
            events = dict.fromkeys(readable[1 : 1 + readable[0]], READABLE)
            for descriptor in writable[1 : 1 + writable[0]]:
                events[descriptor] = events.get(descriptor, 0) | WRITABLE
            return list(events.items())

else:
    _WinsockSelectPoll = select.poll


class PortablePoller:
    """The implementation of `SocketPoller` for all systems but Linux.

    While `wait` is suspended, a thread is blocked in the system call. All other methods recall that
    thread first. Otherwise it would miss new sockets, and keep closed ones open.
    """

    epoll_fd = -1

    def __init__(self) -> None:
        self._poll = _WinsockSelectPoll()
        self._masks: dict[int, int] = {}
        self._wakeup_reader, self._wakeup_writer = sockets.open_wakeup_channel()
        self._poll.register(self._wakeup_reader, READABLE)
        self._is_open = True
        self._poll_thread = threads.Pool("poller", may_hang=True)
        #: Locked for as long as the thread may be using `_poll`.
        self._poll_thread_lock = threading.Lock()
        self._wakeup_event = trio.Event()
        self._event_fairness_offset = 0

    def poll(self, timeout_s: float) -> Events:
        """Block for up to `timeout_s`, and return the events."""
        if self._poll_thread_lock.locked():
            self._interrupt_poll_thread()
        events = self._poll.poll(timeout_s * 1000)
        if len(events) > _EVENTS_PER_POLL_MAX:
            # The order is always the same, so the last sockets would never be served.
            first = (self._event_fairness_offset + _EVENTS_PER_POLL_MAX) % len(events)
            self._event_fairness_offset = first
            return (events[first:] + events[:first])[:_EVENTS_PER_POLL_MAX]
        return events

    def watch(self, descriptor: int, *, writable: bool) -> None:
        """Start watching a socket."""
        if not self._masks:
            self._wakeup_event.set()
        self.change_watched_events(descriptor, writable=writable)

    def change_watched_events(
        self, descriptor: int, *, writable: bool, readable: bool = True
    ) -> None:
        """Change the events that are watched for a socket."""
        mask = (READABLE if readable else 0) | (WRITABLE if writable else 0)
        if self._masks.get(descriptor) != mask:
            self._interrupt_poll_thread()
            self._poll.register(descriptor, mask)
            self._masks[descriptor] = mask

    def forget(self, descriptor: int, /) -> None:
        """Stop watching a socket."""
        self._interrupt_poll_thread()
        self._poll.unregister(descriptor)
        del self._masks[descriptor]

    async def wait(self) -> None:
        """Wait until there may be events."""
        if self._poll.poll(0):
            await trio.lowlevel.checkpoint()
            return
        wakeup_event = trio.Event()
        self._wakeup_event = wakeup_event
        # An empty poller, such as that of an unused TLS port, doesn't need a thread.
        if self._masks:
            if not self._poll_thread.grow_to(1):
                await trio.sleep(_THREADLESS_POLL_INTERVAL_S)
                return
            self._poll_in_thread(wakeup_event)
        try:
            await wakeup_event.wait()
        finally:
            self._interrupt_poll_thread()

    def _poll_in_thread(self, wakeup_event: trio.Event) -> None:
        token = trio.lowlevel.current_trio_token()

        def report(events: object, failure: BaseException | None) -> bool:
            # The outcome is ignored, because the next `poll` gets the same events or error.
            self._poll_thread_lock.release()
            with suppress(trio.RunFinishedError):
                token.run_sync_soon(wakeup_event.set)
            return True

        self._poll_thread_lock.acquire()
        self._poll_thread.submit(lambda: self._poll.poll(_WAIT_MAX_MS), report)

    def _interrupt_poll_thread(self) -> None:
        """Make the thread return from the system call, which also ends `wait`."""
        if self._poll_thread_lock.locked():
            sockets.write(self._wakeup_writer, b"!")
            with self._poll_thread_lock:
                sockets.read(self._wakeup_reader, 1)

    def close(self) -> None:
        """Release the poller's own descriptors."""
        if self._is_open:
            self._interrupt_poll_thread()
            self._poll_thread.close(waits=False)
            self._is_open = False
            sockets.close(self._wakeup_reader)
            sockets.close(self._wakeup_writer)


#: Creates the best poller for this system.
Poller: Callable[[], SocketPoller] = PortablePoller

if sys.platform == "linux":

    class EpollPoller:
        """The implementation of `SocketPoller` for Linux."""

        def __init__(self) -> None:
            self._epoll = select.epoll()
            self.epoll_fd = self._epoll.fileno()
            self.poll = self._epoll.poll
            self.close = self._epoll.close
            self.forget = self._epoll.unregister

        def watch(self, descriptor: int, *, writable: bool) -> None:
            """Start watching a socket."""
            self._epoll.register(descriptor, READABLE | (WRITABLE if writable else 0))

        def change_watched_events(
            self, descriptor: int, *, writable: bool, readable: bool = True
        ) -> None:
            """Change the events that are watched for a socket."""
            self._epoll.modify(
                descriptor, (READABLE if readable else 0) | (WRITABLE if writable else 0)
            )

        async def wait(self) -> None:
            """Wait until there are events."""
            await trio.lowlevel.wait_readable(self.epoll_fd)

    if USES_LINUX_FEATURES:
        Poller = EpollPoller
