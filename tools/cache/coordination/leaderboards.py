"""Distributed counters and leaderboards."""

import random
import time
from typing import Final

from attrs import frozen

from ....node.cluster_client.channel import Command, Reply
from ..connections.event_loops import map_concurrently
from ..connections.servers import NonIdempotentCommand
from ..errors import CacheError
from ..storage.cache_state import CacheState

#: The first Monday after the Unix epoch, so that weekly periods start on Mondays.
_FIRST_MONDAY_MS: Final = 4 * 86_400_000


@frozen
class Counter:
    """A distributed counter, as returned by `cache.counter("views", parts=16)`."""

    _cache_state: CacheState
    name: str
    parts: int

    async def add(self, item: object = "", count: int = 1) -> None:
        """Add `count` to an item's counter."""
        key = self._key(item, random.randrange(self.parts))
        await self._cache_state.store.call(key, NonIdempotentCommand(["INCRBY", key, count]))

    async def get(self, item: object = "") -> int:
        """Return an item's count, summed over all parts."""

        async def ask(part: int) -> int:
            key = self._key(item, part)
            reply = await self._cache_state.store.call(key, ["GET", key])
            return int(reply) if isinstance(reply, bytes) else 0

        return sum((await map_concurrently(range(self.parts), ask)).values())

    def _key(self, item: object, part: int) -> bytes:
        return self._cache_state.options.key(f"counter:{self.name}:{part}:{item}")


@frozen
class LeaderboardEntry:
    """One row of a leaderboard. Tied members share a rank, and the following ranks are skipped."""

    rank: int
    member: str
    score: float


@frozen
class Leaderboard:
    """A leaderboard, as returned by `cache.leaderboard("chess", reset_every="1w")`."""

    _cache_state: CacheState
    name: str
    _period_ms: int | None

    async def set(self, member: object, score: float) -> None:
        """Set a member's score."""
        await self._write_and_set_expiry(["ZADD", self._key(), repr(float(score)), str(member)])

    async def add(self, member: object, points: float = 1) -> None:
        """Add points to a member's score."""
        await self._write_and_set_expiry(
            NonIdempotentCommand(["ZINCRBY", self._key(), repr(float(points)), str(member)])
        )

    async def remove(self, member: object) -> None:
        """Remove a member from the leaderboard."""
        await self._call(["ZREM", self._key(), str(member)])

    async def top(self, count: int = 10, *, start: int = 0) -> list[LeaderboardEntry]:
        """Return the `count` highest-scoring members. Use the offset `start` for pagination."""
        return await self._entries_in_range(start, start + count - 1) if count > 0 else []

    async def around(self, member: object, count: int = 5) -> list[LeaderboardEntry]:
        """Return a member and `count` neighbors on each side, or [] if it has no score."""
        position = await self._call(["ZREVRANK", self._key(), str(member)])
        if not isinstance(position, int):
            return []
        return await self._entries_in_range(max(0, position - count), position + count)

    async def _entries_in_range(self, first: int, last: int) -> list[LeaderboardEntry]:
        reply = await self._call(["ZREVRANGE", self._key(), first, last, "WITHSCORES"])
        found: list[tuple[str, float]] = []
        for pair in reply if isinstance(reply, list) else []:
            match pair:
                case [bytes(name), float(points)]:
                    found.append((name.decode(), points))
                case _:
                    raise TypeError(f"ZREVRANGE replied {pair!r}")
        if not found:
            return []
        above = await self._call(["ZCOUNT", self._key(), f"({found[0][1]!r}", "+inf"])
        assert isinstance(above, int)
        entries: list[LeaderboardEntry] = []
        for number, (member, score) in enumerate(found):
            if not entries:
                rank = above + 1
            elif entries[-1].score != score:
                rank = first + number + 1
            entries.append(LeaderboardEntry(rank, member, score))
        return entries

    async def _write_and_set_expiry(self, command: Command) -> None:
        await self._call(command)
        if self._period_ms is not None:
            # Keep the leaderboard for a while after its period ends, to allow announcing winners.
            await self._call(["PEXPIRE", command[1], 2 * self._period_ms])

    async def _call(self, command: Command) -> Reply:
        return await self._cache_state.store.call(self._key(), command)

    def _key(self) -> bytes:
        if self._period_ms is None:
            return self._cache_state.options.key(f"board:{self.name}")
        if not self._period_ms:
            raise CacheError("the period of a leaderboard (`reset_every`) must be positive")
        number = (round(time.time() * 1000) - _FIRST_MONDAY_MS) // self._period_ms
        return self._cache_state.options.key(f"board:{self.name}:{number}")
