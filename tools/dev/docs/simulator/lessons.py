"""The measurements for the lessons.

Each result is computed by the cluster core, the simulator or a small model; none is hard-coded.
Results are deterministic, so that tests can check them and students can compare them. The questions
and explanations are in `static/lessons.js`.
"""

import heapq
import json
import random
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from clustrio.node.data.clock import Clock
from clustrio.node.data.eviction_policies import EvictionPolicy
from clustrio.node.data.keyspace import Keyspace
from clustrio.slots.hashing import SLOT_COUNT, key_slot
from clustrio.slots.plan_moves import Primary, pick_slots_proportionally
from clustrio.slots.slotset import SlotSet

from ...sim.gossip.data import DataChange
from ...sim.gossip.process import Process
from .lost_writes_scenario import LostWritesScenario
from .playground import Playground

_KEYS: Final = [b"key:%d" % number for number in range(10_000)]
_REQUEST_COUNT: Final = 1_000
_WRITE_INTERVAL_MS: Final = 25


def _three_equal_primaries() -> list[Primary]:
    """Return three primaries that each own a third of the slots."""
    bounds = [SLOT_COUNT * part // 3 for part in range(4)]
    return [
        Primary(str(part), SlotSet.of_ranges([(bounds[part], bounds[part + 1] - 1)]))
        for part in range(3)
    ]


def _key_owner_id(primaries: list[Primary], key: bytes) -> str:
    return next(each.node_id for each in primaries if key_slot(key) in each.slots)


# ---- hashing or slots: a fourth primary joins ----------------------------------------------------


def _percent_moved_with_modulo_hashing() -> float:
    """Return the percentage of keys that move to another node with `hash % N`."""
    return 100 * sum(key_slot(key) % 3 != key_slot(key) % 4 for key in _KEYS) / len(_KEYS)


def _percent_moved_with_slots() -> float:
    """Return the percentage of keys in the slots that the new node takes over."""
    moved = {
        slot for slot, _ in pick_slots_proportionally(_three_equal_primaries(), SLOT_COUNT // 4)
    }
    return 100 * sum(key_slot(key) in moved for key in _KEYS) / len(_KEYS)


# --- redirects: a client that starts with the address of a single node ----------------------------


def _redirected_request_count(*, caches_slot_map: bool) -> int:
    """Return the number of requests that were first sent to the wrong node."""
    primaries = _three_equal_primaries()
    known = False
    count = 0
    for key in _KEYS[:_REQUEST_COUNT]:
        if not known and _key_owner_id(primaries, key) != primaries[0].node_id:
            count += 1
            # After a MOVED redirect, a client that caches the slot map refreshes all of it.
            known = caches_slot_map
    return count


# ---- lost writes ---------------------------------------------------------------------------------


class _WritingClient:
    """A client that writes to one slot on one node whenever the node accepts writes."""

    def __init__(self, playground: Playground, number: int) -> None:
        self._playground = playground
        self.node: Process = playground.world.processes[number - 1]
        self.slot = playground.event_log.slots_of(number).minimum()
        self.accepted_writes: set[int] = set()

    def write_until(self, end: int) -> None:
        """Write at regular intervals until the simulated time reaches `end`."""
        while self._playground.now < end:
            if self.node.may_write(self.slot):
                number = len(self.accepted_writes)
                now = self._playground.world.queue.now
                self.node.data.append(DataChange(now, self.slot, (number,)))
                self.accepted_writes.add(number)
            self._playground.run(self._playground.now + _WRITE_INTERVAL_MS)

    def writes_stored_on(self, number: int) -> set[int]:
        """Return the writes that node `number` has stored."""
        return set(
            self._playground.world.processes[number - 1].data.writes_by_slot.get(self.slot, ())
        )


def _writes_lost_in_crash(*, uses_wait: bool) -> int:
    """Return the number of acknowledged writes that node 4 is missing after its promotion."""
    playground = Playground()
    writer = _WritingClient(playground, 1)
    writer.write_until(2_050)
    acknowledged = (
        writer.accepted_writes & writer.writes_stored_on(4) if uses_wait else writer.accepted_writes
    )
    playground.apply_action("kill", 1, {})
    playground.run(6_000)
    return len(acknowledged - writer.writes_stored_on(4))


def _writes_lost_in_partition(*, uses_wait: bool) -> int:
    """Return the number of writes acknowledged during a partition and lost when it heals."""
    playground = Playground()
    writer = _WritingClient(playground, 2)
    playground.apply_action("isolate", 2, {})
    writer.write_until(4_000)
    acknowledged = (
        writer.accepted_writes & writer.writes_stored_on(5) if uses_wait else writer.accepted_writes
    )
    playground.apply_action("heal", 2, {})
    playground.run(8_000)
    return len(acknowledged - writer.writes_stored_on(2))


# ---- failover ------------------------------------------------------------------------------------


def _failover_s(fault: str) -> float:
    """Return the seconds from a primary's failure until all keys are available again."""
    playground = Playground(timeout_ms=5_000)
    playground.run(500)
    playground.apply_action(fault, 1, {})
    while True:
        playground.run(playground.now + 100)
        for event in playground.take_events():
            if event["what"] == "elected":
                return float(str(event["after"])) / 1000


# ---- caches --------------------------------------------------------------------------------------


def _peak_expirations_per_second(spread_s: int) -> int:
    """Return the most expirations in any one second, for 1,000 keys written together."""
    rng = random.Random("expiry")
    ends = Counter(60 + (rng.randrange(spread_s) if spread_s else 0) for _ in range(1_000))
    return max(ends.values())


def _busiest_node_percentage(*, adds_node: bool, caches: bool) -> float:
    """Return the busiest node's percentage of all reads when 40% of them are for one key."""
    rng = random.Random("hot key")
    primaries = _three_equal_primaries()
    if adds_node:
        moved = SlotSet.of(
            slot for slot, _ in pick_slots_proportionally(primaries, SLOT_COUNT // 4)
        )
        primaries = [Primary(each.node_id, each.slots - moved) for each in primaries]
        primaries.append(Primary("new", moved))
    load: Counter[str] = Counter()
    clients_with_copy = set()
    for _ in range(10_000):
        key = b"hot" if rng.random() < 0.4 else rng.choice(_KEYS)
        client = rng.randrange(50)
        if key == b"hot" and caches:
            if client in clients_with_copy:
                continue
            clients_with_copy.add(client)
        load[_key_owner_id(primaries, key)] += 1
    return 100 * max(load.values()) / 10_000


def _stampede_query_count(*, locks: bool) -> int:
    """Return how many clients run the 200 ms database query after a key expires."""
    rng = random.Random("stampede")
    arrivals = sorted(rng.uniform(0, 1_000) for _ in range(2_000))
    count = 0
    stored_at = float("inf")
    for t in arrivals:
        is_locked = locks and count > 0
        if t >= stored_at:
            break
        if not is_locked:
            count += 1
            stored_at = min(stored_at, t + 200)
    return count


# --- eviction, using the server's implementation --------------------------------------------------

_CACHE_CAPACITY: Final = 1_000


def _popular_key_hit_rate(policy: EvictionPolicy) -> float:
    """Return the hit rate of popular keys, in percent, while a report scans other keys."""
    clock = Clock(now_ms=1_000_000)
    rng = random.Random("eviction")
    keyspace = Keyspace(1, False, clock, rng)
    keyspace.set_access_tracking(policy.access_metric, lfu_factor=10, lfu_decay_minutes=1)
    cache = keyspace.database(0)

    count = 0

    def read(key: bytes) -> bool:
        nonlocal count
        clock.now_ms += 10
        if cache.get(key) is not None:
            return True
        # On a miss, the client queries the database and populates the cache.
        if count >= _CACHE_CAPACITY:
            found = cache.pick_eviction_victim(
                policy.eviction_order, policy.only_volatile, samples=5
            )
            assert found is not None
            count -= cache.delete(found[1])
        cache.set(key, b"value")
        count += 1
        return False

    popular = [b"popular:%d" % number for number in range(800)]
    for _ in range(20_000):
        read(rng.choice(popular))
    hits = 0
    for number in range(10_000):
        read(b"report:%d" % number)
        hits += read(rng.choice(popular))
    return 100 * hits / 10_000


# --- write order: two clients change a price concurrently -----------------------------------------


class _CachedDatabaseModel:
    """A model of a cached database, in which each client operation takes a few milliseconds."""

    def __init__(self, *, cache_first: bool) -> None:
        self._rng = random.Random("write order")
        self._scheduled_steps: list[tuple[float, int, Callable[[], None]]] = []
        self._database_value = 0
        self._cached_value: int | None = 0
        self.stale_reads = 0
        update = self._write_cache_first if cache_first else self._write_database_first
        for change in range(200):
            t = 1_000.0 * change
            for price in (2 * change + 1, 2 * change + 2):
                update(t + self._rng.uniform(0, 10), price)
        for _ in range(10_000):
            self._schedule(self._rng.uniform(0, 200_000), self._read)
        while self._scheduled_steps:
            self._now, _, step = heapq.heappop(self._scheduled_steps)
            step()

    def _schedule(self, t: float, step: Callable[[], None]) -> None:
        heapq.heappush(self._scheduled_steps, (t, len(self._scheduled_steps), step))

    def _time_after_random_delay(self, t: float) -> float:
        return t + self._rng.uniform(1, 10)

    def _write_database(self, price: int) -> None:
        self._database_value = price

    def _write_cache(self, price: int | None) -> None:
        self._cached_value = price

    def _write_cache_first(self, t: float, price: int) -> None:
        self._schedule(t, partial(self._write_cache, price))
        self._schedule(self._time_after_random_delay(t), partial(self._write_database, price))

    def _write_database_first(self, t: float, price: int) -> None:
        self._schedule(t, partial(self._write_database, price))
        self._schedule(self._time_after_random_delay(t), partial(self._write_cache, None))

    def _read(self) -> None:
        if self._cached_value is None:
            # On a miss, the value is read from the database now but cached slightly later.
            self._schedule(
                self._time_after_random_delay(self._now),
                partial(self._write_cache, self._database_value),
            )
        elif self._cached_value != self._database_value:
            self.stale_reads += 1


#: For each lesson, the measurements that its two buttons run.
MEASUREMENTS_BY_LESSON: Final[Mapping[str, tuple[Callable[[], float], Callable[[], float]]]] = {
    "slots": (_percent_moved_with_modulo_hashing, _percent_moved_with_slots),
    "moved": (
        lambda: _redirected_request_count(caches_slot_map=False),
        lambda: _redirected_request_count(caches_slot_map=True),
    ),
    "replicas": (
        lambda: _writes_lost_in_crash(uses_wait=False),
        lambda: _writes_lost_in_crash(uses_wait=True),
    ),
    "failover": (lambda: _failover_s("pause"), lambda: _failover_s("kill")),
    "split": (
        lambda: _writes_lost_in_partition(uses_wait=False),
        lambda: _writes_lost_in_partition(uses_wait=True),
    ),
    "durable": (
        lambda: LostWritesScenario(is_durable=False).lost_write_count,
        lambda: LostWritesScenario(is_durable=True).lost_write_count,
    ),
    "eviction": (
        lambda: _popular_key_hit_rate(EvictionPolicy.ALLKEYS_LRU),
        lambda: _popular_key_hit_rate(EvictionPolicy.ALLKEYS_LFU),
    ),
    "expiry": (lambda: _peak_expirations_per_second(0), lambda: _peak_expirations_per_second(30)),
    "hot": (
        lambda: _busiest_node_percentage(adds_node=True, caches=False),
        lambda: _busiest_node_percentage(adds_node=False, caches=True),
    ),
    "stampede": (
        lambda: _stampede_query_count(locks=False),
        lambda: _stampede_query_count(locks=True),
    ),
    "order": (
        lambda: _CachedDatabaseModel(cache_first=True).stale_reads,
        lambda: _CachedDatabaseModel(cache_first=False).stale_reads,
    ),
}


def measure(lesson: str, button: int) -> float:
    """Run the measurement for button 0 or 1 of a lesson and return the result."""
    return MEASUREMENTS_BY_LESSON[lesson][button]()


def story_of(lesson: str, button: int) -> str:
    """Return the events of a measurement as JSON, or `null` if the lesson displays none."""
    return json.dumps(
        LostWritesScenario(is_durable=bool(button)).events if lesson == "durable" else None
    )
