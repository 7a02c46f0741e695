"""A level-triggered poller for simulated sockets."""

import errno

import trio

from ..system.files import ERROR_OR_HANGUP, READABLE, WRITABLE, Pollable
from ..system.world import calling_process, os_error

__all__ = ["Poller"]


class Poller(Pollable):
    """Behaves like epoll, so the poller is itself a file that trio can wait for."""

    #: Makes the compiled core call `poll` instead of the real `epoll_wait`.
    epoll_fd = -1

    def __init__(self) -> None:
        super().__init__(calling_process())
        self._event_masks: dict[int, int] = {}
        #: The files that may have events, by descriptor.
        self._maybe_ready_files: dict[int, Pollable] = {}

    def watch(self, descriptor: int, *, writable: bool) -> None:
        if descriptor in self._event_masks:
            raise os_error(errno.EEXIST)
        self.process.file_for_descriptor(descriptor).watchers.append(self)
        self._event_masks[descriptor] = 0
        self.change_watched_events(descriptor, writable=writable)

    def change_watched_events(
        self, descriptor: int, *, writable: bool, readable: bool = True
    ) -> None:
        if descriptor not in self._event_masks:
            raise os_error(errno.ENOENT)
        self._event_masks[descriptor] = ERROR_OR_HANGUP | readable * READABLE | writable * WRITABLE
        self.on_file_change(self.process.file_for_descriptor(descriptor))

    def forget(self, descriptor: int, /) -> None:
        if descriptor not in self._event_masks:
            raise os_error(errno.ENOENT)
        self.on_file_close(self.process.file_for_descriptor(descriptor))

    def on_file_change(self, file: Pollable) -> None:
        self._maybe_ready_files[file.descriptor] = file
        self.notify()

    def on_file_close(self, file: Pollable) -> None:
        del self._event_masks[file.descriptor]
        self._maybe_ready_files.pop(file.descriptor, None)
        file.watchers.remove(self)

    def poll(self, timeout_s: float) -> list[tuple[int, int]]:
        """Return the pending events without blocking; the server then calls `wait` instead."""
        found = []
        for descriptor, file in list(self._maybe_ready_files.items()):
            if mask := file.pending_event_mask() & self._event_masks[descriptor]:
                found.append((descriptor, mask))
            else:
                del self._maybe_ready_files[descriptor]
        return found

    def pending_event_mask(self) -> int:
        return READABLE if self._maybe_ready_files and self.poll(0) else 0

    async def wait(self) -> None:
        await trio.lowlevel.wait_readable(self.descriptor)
