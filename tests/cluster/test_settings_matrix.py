"""Run a full sync, a failover, both kinds of migration and a restart with combined settings."""

import os
import shutil
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from itertools import chain, combinations, product
from pathlib import Path

import pytest

from clustrio.slots.hashing import key_slot
from clustrio.tools.common.wire import CallError
from clustrio.tools.dev.workloads.network_namespace import (
    drop_packets,
    packets_of,
    run_in_namespace,
)

from ..support.admin_commands import Result, run_admin
from ..support.tls import Certificates
from ..support.waiting import GENEROUS_TIMEOUT_S, wait_for
from .settings_matrix import (
    FACTORS,
    REJECTED_PAIRS,
    MatrixNode,
    Settings,
    covering_settings,
    settings_with,
)

pytestmark = [pytest.mark.slow, pytest.mark.posix]

_SLOT = key_slot(b"tag")
_CI_SETTINGS = (
    settings_with("both_via_tls", "password", "rdb"),
    settings_with("tls", "tls_bus", "acl", "secret", "hostname", "aof", "io_threads"),
)
_NIGHTLY_SETTINGS = [*covering_settings()]


def _eventually(condition: Callable[[], object]) -> None:
    """Wait for a condition, while nodes may be down or reply with errors."""

    def check() -> object:
        try:
            return condition()
        except (CallError, OSError) as failure:
            print(failure)
            return False

    wait_for(check, poll_s=0.3)


class Scenario:
    """Three shards with one replica each. All keys are in one slot."""

    def __init__(self, settings: Settings, directory: Path, stack: ExitStack) -> None:
        self._settings = settings
        certificates = Certificates(directory)
        self.nodes = [
            MatrixNode(settings, directory / str(index), certificates, stack) for index in range(6)
        ]
        self._batches: list[dict[bytes, bytes]] = []
        for node in self.nodes:
            node.configure(self.nodes)

    def _admin(self, *args: object) -> Result:
        return run_admin(*args, *self.nodes[0].admin_options())

    def _shard(self) -> tuple[MatrixNode, MatrixNode]:
        """Return the primary and the replica that have the keys."""
        lines = {node: node.myself() for node in self.nodes}
        for primary, replica in product(lines, repeat=2):
            own = lines[primary]
            if _SLOT in own.slots and lines[replica].primary_id == own.node_id:
                return primary, replica
        raise CallError("the slot has no replica")

    def _is_healthy(self) -> bool:
        """Return whether all nodes serve requests, suspect no node, and agree on the topology."""
        views = [
            {(each.node_id, each.primary_id, each.slots.text()) for each in node.healthy_members()}
            for node in self.nodes
        ]
        return all(len(view) == len(self.nodes) and view == views[0] for view in views) and all(
            b"cluster_state:ok" in node.call("CLUSTER", "INFO") for node in self.nodes
        )

    def _is_replicated(self) -> bool:
        primary, replica = self._shard()
        is_up = replica.info("replication").get("master_link_status") == "up"
        count = sum(map(len, self._batches))
        return is_up and primary.call("DBSIZE") == replica.call("DBSIZE") == count

    def _write_batch(self, primary: MatrixNode) -> None:
        keys = [b"{tag}:%d:%d" % (len(self._batches), number) for number in range(100)]
        batch = {key: key.ljust(1000, b".") for key in keys}
        _eventually(lambda: primary.call("MSET", *chain(*batch.items())))
        self._batches.append(batch)

    def verify(self) -> None:
        """Check the cluster's health, its keys, a redirect, and that new writes are replicated."""
        _eventually(self._is_replicated)
        _eventually(self._is_healthy)
        primary, replica = self._shard()
        self._write_batch(primary)
        for batch in self._batches:
            assert primary.call("MGET", *batch) == [*batch.values()]
        host = "localhost" if self._settings["announce"] == "hostname" else "127.0.0.1"
        with pytest.raises(CallError, match=f"MOVED {_SLOT} {host}:{primary.port}$"):
            replica.call("GET", "tag")
        _eventually(self._is_replicated)

    def form(self) -> None:
        for node in self.nodes:
            node.start()
        _eventually(lambda: all(node.call("PING") for node in self.nodes))
        addresses = [node.address for node in self.nodes]
        if self._settings["kind"] == "join":
            self._admin("shape", addresses[0], "--wait").assert_exit_code()
        else:
            self._admin("create", *addresses, "--replicas", 1, "--yes").assert_exit_code()

    def sync_empty_replica(self) -> None:
        primary, replica = self._shard()
        primary.call("CONFIG", "SET", "repl-backlog-size", "16kb")
        primary.call("CONFIG", "RESETSTAT")
        replica.kill()
        (replica.directory / "dump.rdb").unlink(missing_ok=True)
        if self._settings["persistence"] == "aof":
            shutil.rmtree(replica.directory / "appendonlydir")
        replica.start()
        _eventually(lambda: int(primary.info("stats")["sync_full"]))

    def fail_over(self) -> None:
        primary, replica = self._shard()
        primary.kill()
        self._write_batch(replica)
        primary.start()

    def hang_and_lose_machine(self) -> None:
        primary, replica = self._shard()
        os.kill(primary.process.pid, signal.Signals["SIGSTOP"])
        ends_s = time.monotonic() + 4
        _eventually(lambda: replica.myself().slots or time.monotonic() > ends_s)
        assert not replica.myself().slots
        drop_packets(*packets_of([primary.process.pid]))
        self._write_batch(replica)

    def migrate(self, method: str) -> None:
        source, _ = self._shard()
        target = next(each for each in self.nodes if each is not source and each.myself().slots)
        options = ("--to", target.address, "--slot-ranges", _SLOT, "--method", method, "--yes")
        result = self._admin("reshard", source.address, *options)
        if (method, self._settings["kind"]) == ("keys", "durable"):
            assert "durable" in result.assert_exit_code(1).err
        else:
            result.assert_exit_code()
            assert _SLOT in target.myself().slots

    def restart(self) -> None:
        """Restart all nodes or, without persistence, all but one copy of the keys."""
        survivor = self._shard()[0] if self._settings["persistence"] == "volatile" else None
        nodes = [node for node in self.nodes if node is not survivor]
        for node in nodes:
            node.process.terminate()
        assert not any(node.process.wait(GENEROUS_TIMEOUT_S) for node in nodes)
        for node in nodes:
            node.start()


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.mark.parametrize(
    "settings",
    [*_CI_SETTINGS, *(pytest.param(each, marks=pytest.mark.nightly) for each in _NIGHTLY_SETTINGS)],
    ids=lambda settings: "-".join(settings.values()),
)
def test_cluster_keeps_keys(settings: Settings, tmp_path: Path, stack: ExitStack) -> None:
    scenario = Scenario(settings, tmp_path, stack)
    scenario.form()
    scenario.verify()
    scenario.sync_empty_replica()
    scenario.verify()
    scenario.fail_over()
    scenario.verify()
    for method in ("atomic", "keys"):
        scenario.migrate(method)
        scenario.verify()
    scenario.restart()
    scenario.verify()


def replace_dead_machine(directory: Path) -> None:
    with ExitStack() as stack:
        settings = settings_with("tls", "tls_bus", "tls_repl", "secret", "hostname", "join")
        scenario = Scenario(settings, directory, stack)
        scenario.form()
        scenario.verify()
        for node in scenario.nodes:
            node.call("CONFIG", "SET", "cluster-node-timeout", 600_000)
        scenario.hang_and_lose_machine()


@pytest.mark.nightly
@pytest.mark.nftables
def test_dead_machine_is_replaced_before_node_timeout_with_tls_and_secret(tmp_path: Path) -> None:
    run_in_namespace(partial(replace_dead_machine, tmp_path))


@pytest.mark.parametrize("pair", REJECTED_PAIRS, ids="-".join)
def test_node_rejects_settings_that_cannot_work(
    pair: tuple[str, str], tmp_path: Path, stack: ExitStack
) -> None:
    node = Scenario(settings_with(*pair), tmp_path, stack).nodes[0]
    node.start()
    assert node.process.wait(GENEROUS_TIMEOUT_S) == 1
    assert REJECTED_PAIRS[pair] in (node.directory / "log").read_text()


def test_every_pair_of_settings_is_run_or_rejected() -> None:
    pairs = {pair for factors in combinations(FACTORS.values(), 2) for pair in product(*factors)}
    run = {pair for each in _NIGHTLY_SETTINGS for pair in combinations(each.values(), 2)}
    assert pairs - run == REJECTED_PAIRS.keys()
