"""Split long-running work into batches, so that other clients are served in between."""

from collections.abc import Callable, Generator, Sequence
from typing import Any, Final

from ....extension import budget, monotonic_ns, pause

#: The return type of a function that may suspend: `result = yield from function()`.
type Suspendable[T] = Generator[Any, Any, T]

#: The target duration of a batch, during which other clients have to wait.
_BATCH_TARGET_DURATION_NS: Final = 400_000
_FIRST_BATCH_SIZE: Final = 16
_BATCH_SIZE_MAX: Final = 2048
#: The approximate memory used by a set element or a value in a row.
RESULT_ENTRY_OVERHEAD_BYTES: Final = 100


def charge_for_result_entries(count: int, extra_bytes: int = 0) -> None:
    """Charge the budget for set elements or row values that the query retains."""
    budget().spend(size_bytes=RESULT_ENTRY_OVERHEAD_BYTES * count + extra_bytes)


def run_in_batches[T](
    items: Sequence[T], process: Callable[[Sequence[T]], object], first_size: int | None = None
) -> Suspendable[None]:
    """Call `process` on successive batches of items, pausing only if the work takes long."""
    index = 0
    size = first_size or _FIRST_BATCH_SIZE
    spent_ns = 0
    while index < len(items):
        if spent_ns > _BATCH_TARGET_DURATION_NS // 2 or size == _BATCH_SIZE_MAX:
            yield pause()
            spent_ns = 0
        started_ns = monotonic_ns()
        process(items[index : index + size])
        elapsed_ns = max(1, monotonic_ns() - started_ns)
        index = index + size
        spent_ns = spent_ns + elapsed_ns
        size = max(
            1, min(size * _BATCH_TARGET_DURATION_NS // elapsed_ns, 4 * size, _BATCH_SIZE_MAX)
        )


def map_in_batches[T](items: Sequence[T], convert: Callable[[T], Any]) -> Suspendable[list[Any]]:
    """Like `map`, but work in batches and return a list."""
    results: list[Any] = []
    yield from run_in_batches(items, lambda batch: results.extend(map(convert, batch)))
    return results


def filter_in_batches[T](
    items: Sequence[T], predicate: Callable[[T], object]
) -> Suspendable[list[T]]:
    """Like `filter`, but work in batches and return a list."""
    results: list[T] = []
    yield from run_in_batches(items, lambda batch: results.extend(filter(predicate, batch)))
    return results
