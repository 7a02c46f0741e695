"""Wait in a way that Ctrl-C can interrupt.

On Windows, Ctrl-C doesn't interrupt a thread that is waiting for a socket, a lock or a process. The
main thread therefore never waits for longer than `INTERRUPT_CHECK_S` at a time.
"""

import threading
from collections.abc import Iterable, Iterator
from queue import Empty, Queue
from typing import Final

INTERRUPT_CHECK_S: Final = 0.2


def iterate_interruptibly[T](items: Iterable[T]) -> Iterator[T]:
    """Yield items that may take indefinitely to arrive, by fetching them in another thread.

    If the caller stops early, the thread remains until the process exits.
    """
    fetched = Queue[tuple[T] | Exception | None](1)

    def fetch() -> None:
        try:
            for item in items:
                fetched.put((item,))
        except Exception as failure:
            fetched.put(failure)
        else:
            fetched.put(None)

    threading.Thread(target=fetch, name="clustrio-fetch", daemon=True).start()
    while True:
        try:
            outcome = fetched.get(timeout=INTERRUPT_CHECK_S)
        except Empty:
            continue
        if outcome is None:
            return
        if isinstance(outcome, Exception):
            raise outcome
        yield outcome[0]
