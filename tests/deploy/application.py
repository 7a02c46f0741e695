"""An application that uses the chart as the guide describes: redis-py, TLS and the Service."""

import secrets
import socket
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import pairwise
from typing import Final

from redis.cluster import RedisCluster
from redis.exceptions import RedisClusterException, RedisError

from clustrio.slots.address import Address
from clustrio.tools.admin.connection import Connection
from clustrio.tools.admin.failures import AdminError

from ..support.waiting import wait_for
from .kubernetes import Release
from .trial import POLL_INTERVAL_S, ClusterUnderTest, run_in_thread

#: A longer gap between two acknowledged writes counts as downtime.
_DOWNTIME_THRESHOLD_S: Final = 0.1
#: A failover may lose the writes of this period. See docs/pages/learn/failover.md.
FAILOVER_LOSS_WINDOW_S: Final = 1.0
_SERVICE_TIMEOUT_S: Final = 2.0
#: This many consecutive writes reach every shard.
_WRITE_STREAK: Final = 200


class Application:
    """Writes new keys with redis-py's default settings, and keeps connecting to the Service."""

    def __init__(self, trial: ClusterUnderTest) -> None:
        assert isinstance(trial.deployment, Release)
        self._trial = trial
        self.release = trial.deployment
        self._acknowledged_at: dict[str, float] = {}
        self._streak = 0
        self._connection_count = 0
        self._failed_requests = Counter[str]()
        self._failed_connections = Counter[str]()
        self._loss_windows: list[tuple[float, float]] = []

    def write(self, stop_event: threading.Event) -> None:
        release = self.release
        url = f"rediss://app:{release.access('app').password}@{release.host}:6379"
        with RedisCluster.from_url(url, ssl_ca_certs=str(release.ca_file)) as client:
            while not stop_event.wait(self._trial.pause_s):
                key = f"app:{secrets.token_hex(8)}"
                try:
                    client.set(key, key)
                except (RedisError, RedisClusterException) as failure:
                    self._failed_requests[str(failure)] += 1
                    self._streak = 0
                else:
                    self._acknowledged_at[key] = time.monotonic()
                    self._streak += 1

    def connect_repeatedly(self, stop_event: threading.Event) -> None:
        """Act like other instances of the application that are starting, but never retry."""
        release = self.release
        access = release.access("app").with_timeout(_SERVICE_TIMEOUT_S)
        while not stop_event.wait(POLL_INTERVAL_S):
            self._connection_count += 1
            try:
                with Connection(Address(release.host, 6379), access) as connection:
                    connection.call("CLUSTER", "SLOTS")
            except AdminError as failure:
                self._failed_connections[failure.text] += 1
            # Their lookups keep each pod's address, or its absence, in the DNS server's cache.
            number = self._connection_count % release.setup.node_count
            with suppress(socket.gaierror):
                socket.gethostbyname(f"cache-{number}.{release.domain}")

    def wait_for_writes(self) -> None:
        """Wait until all shards accept writes."""
        target = len(self._acknowledged_at) + _WRITE_STREAK
        wait_for(lambda: len(self._acknowledged_at) >= target and self._streak >= _WRITE_STREAK)

    @contextmanager
    def may_lose_writes(self, earlier_s: float = 0) -> Iterator[None]:
        """Allow the loss of writes that are acknowledged in the block, or `earlier_s` before it."""
        started_at = time.monotonic()
        yield
        self._loss_windows.append((started_at - earlier_s, time.monotonic()))

    def report(self, *, is_planned: bool) -> None:
        trial = self._trial
        limit = 0 if is_planned else None
        gaps_s = [end - start for start, end in pairwise(self._acknowledged_at.values())]
        trial.time("downtime", sum(gap_s for gap_s in gaps_s if gap_s > _DOWNTIME_THRESHOLD_S))
        trial.time("longest pause", max(gaps_s))
        for name, total, failures in (
            ("requests", len(gaps_s) + 1 + self._failed_requests.total(), self._failed_requests),
            ("connections", self._connection_count, self._failed_connections),
        ):
            trial.count(name, total, None)
            trial.count(f"failed {name}", failures.total(), limit, str(dict(failures) or ""))
        protected = [
            key
            for key, at in self._acknowledged_at.items()
            if not any(start <= at <= end for start, end in self._loss_windows)
        ]
        trial.count("writes lost", trial.count_missing_keys(list(self._acknowledged_at)), limit)
        trial.count("writes lost outside the window", trial.count_missing_keys(protected))


@contextmanager
def running_application(
    trial: ClusterUnderTest, *, is_planned: bool = True
) -> Iterator[Application]:
    """Run the application until the block has ended and the cluster has settled.

    If `is_planned`, no request or connection may fail.
    """
    application = Application(trial)
    with run_in_thread(application.write), run_in_thread(application.connect_repeatedly):
        application.wait_for_writes()
        started_at = time.time()
        yield application
        trial.time("duration", trial.settle() - started_at)
        application.wait_for_writes()
    application.report(is_planned=is_planned)
