"""The Python interface to the slab allocator. These are stubs: the pure-Python core uses dicts."""

from typing import NamedTuple


class PageStats(NamedTuple):
    """Statistics of the slab allocator, which is shared by all nodes in the process."""

    #: Bytes in live chunks (keys, tables and blocks), and in the pages that contain them.
    live_bytes: int = 0
    used_page_bytes: int = 0
    #: Bytes that would remain unused in those pages after full defragmentation.
    unreclaimable_bytes: int = 0
    #: Bytes in pages that defragmentation could empty, and in pages already marked for it.
    reclaimable_bytes: int = 0
    marked_for_defrag_bytes: int = 0
    #: Bytes in empty pages that are still resident.
    empty_page_bytes: int = 0
    #: Cumulative counts of pages marked, bytes moved and chunks moved.
    marked_page_count: int = 0
    moved_bytes: int = 0
    moved_chunk_count: int = 0

    @property
    def unused_bytes(self) -> int:
        """The number of resident bytes that hold no data."""
        return self.used_page_bytes + self.empty_page_bytes - self.live_bytes


def page_stats() -> PageStats:
    """Return the allocator's statistics. This takes about a microsecond."""
    return PageStats()


def mark_pages_for_defrag(start: int, count: int) -> int:
    """Mark the sparse pages in a range whose contents fit in other pages' free chunks.

    Nothing is allocated from a marked page, and `Store.defrag_some` empties it. Return the index of
    the next page to examine, or 0 after the last page.
    """
    return 0


def check_reserve_after_input(size: int) -> None:
    """Count bytes received from a client, and periodically check the memory reserve."""


def can_get_memory(size: int) -> bool:
    """Return whether the operating system would allocate another `size` bytes."""
    return True


def can_allocate_pages() -> bool:
    """Return False while the operating system refuses to grant more pages.

    The remaining pages are reserved for commands that are already running.
    """
    return True


def release_empty_page() -> bool:
    """Release an empty page to the operating system. Return False if there is none."""
    return False
