"""Run blocking calls from either asyncio or trio."""

from collections.abc import Callable
from importlib import import_module

import sniffio


async def run_in_worker_thread[T](call: Callable[[], T]) -> T:
    """Run a function in a thread without blocking the caller's event loop."""
    # Only the library that the caller uses is imported.
    library = import_module(sniffio.current_async_library())
    in_thread = library.to_thread.run_sync if library.__name__ == "trio" else library.to_thread
    result: T = await in_thread(call)
    return result
