"""Expiration times of individual hash fields, for HEXPIRE and related commands.

A hash only has a `FieldExpiry` if it uses field TTLs.
"""

from heapq import heapify, heappop, heappush


class FieldExpiry:
    """The expiration times of one hash's fields.

    The times are stored in a dict, with a heap for finding the earliest. Stale heap entries are
    discarded when they reach the top.
    """

    __slots__ = ("_heap", "expire_at_ms_by_field")

    def __init__(self, at_ms: dict[bytes, int] | None = None) -> None:
        self.expire_at_ms_by_field: dict[bytes, int] = {} if at_ms is None else dict(at_ms)
        self._heap: list[tuple[int, bytes]] = []
        self._rebuild_heap()

    def _rebuild_heap(self) -> None:
        self._heap = [(at_ms, field) for field, at_ms in self.expire_at_ms_by_field.items()]
        heapify(self._heap)

    def set_expire_at(self, field: bytes, at_ms: int) -> None:
        """Set the expiry time of a field."""
        self.expire_at_ms_by_field[field] = at_ms
        heappush(self._heap, (at_ms, field))
        if len(self._heap) > 2 * len(self.expire_at_ms_by_field) + 16:
            self._rebuild_heap()

    def remove_ttl(self, field: bytes) -> bool:
        """Remove a field's TTL. Return False if it didn't have one."""
        return self.expire_at_ms_by_field.pop(field, None) is not None

    def maybe_next_expiry_ms(self) -> int | None:
        """Return the earliest expiration time, or None."""
        heap = self._heap
        while heap:
            at_ms, field = heap[0]
            if self.expire_at_ms_by_field.get(field) == at_ms:
                return at_ms
            heappop(heap)
        return None

    def pop_expired_fields(self, now_ms: int, limit: int) -> list[bytes]:
        """Return up to `limit` fields that have expired by `now_ms`, and remove their TTLs."""
        expired: list[bytes] = []
        while len(expired) < limit:
            next_ms = self.maybe_next_expiry_ms()
            if next_ms is None or next_ms > now_ms:
                break
            field = heappop(self._heap)[1]
            del self.expire_at_ms_by_field[field]
            expired.append(field)
        return expired
