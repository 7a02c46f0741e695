"""Operator commands for self-managing clusters, with plain processes."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from clustrio.slots.address import Address
from clustrio.tools.local.server_process import RunningProcess

from ..support.waiting import wait_for
from .deployment import Setup
from .processes import Processes

pytestmark = pytest.mark.slow


class Configured(Processes):
    """A deployment whose nodes get additional directives."""

    node_timeout_ms = 15_000
    directives: tuple[str, ...] = ()

    def _fork(self, name: str, address: Address, words: list[str]) -> RunningProcess:
        return super()._fork(name, address, [*words, *self.directives])

    def call(self, *words: str) -> str:
        """Run a command on the primaries, and return the output."""
        result = self.admin("call", "--only-primaries", *words)
        return result.out + result.err


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[Configured]:
    deployment = Configured(tmp_path)
    yield deployment
    deployment.uninstall()


@pytest.mark.parametrize("is_durable", [False, True])
def test_a_new_cluster_is_restored_once(
    deployment: Configured, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_durable: bool
) -> None:
    admin, backups = deployment.admin, str(tmp_path / "backups")
    deployment.install(Setup(1, 0))
    deployment.call("SET", "key", "saved")
    deployment.call("FT.CREATE", "index", "SCHEMA", "title", "TEXT")
    admin("backup", backups, "--keep=2", "--max-pause=60").must()
    deployment.uninstall()

    deployment.directives = ("--cluster-await-restore", "yes")
    with monkeypatch.context() as patch:
        patch.setattr(deployment, "are_ready", lambda: True)
        deployment.install(Setup(2, 1, is_durable=is_durable))
    admin("shape", "--wait").must()
    assert not deployment.are_ready()
    assert "LOADING" in deployment.call("SET", "key", "too early")
    assert "rejects clients" in admin("check").must(1).out
    assert "waiting for a restore" in admin("backup", backups, "--max-pause=60").must(1).err
    options = ("--if-awaited", "--replace", "--yes")
    admin("restore", str(tmp_path / "missing"), *options).must(1)
    admin("restore", backups, *options, "--dry-run").must()
    assert not deployment.are_ready()
    admin("restore", backups, *options).must()
    wait_for(deployment.are_ready)
    assert "saved" in deployment.call("GETSET", "key", "newer")
    assert deployment.call("FT._LIST").count("index") == 2
    for source in (backups, str(tmp_path / "missing")):
        assert "nothing was restored" in admin("restore", source, *options).must().out
    assert "newer" in deployment.call("GET", "key")


def test_a_backup_user_records_its_backups(deployment: Configured, tmp_path: Path) -> None:
    deployment.install(Setup(1, 1))
    rules = "+info +psync +replconf +client|pause +client|unpause +cluster|nodes +cluster|plan"
    user = ("call", "ACL", "SETUSER", "backup", "on", ">secret", "+cluster|getslotmigrations")
    deployment.admin(*user, *rules.split()).must()
    backup = ("backup", str(tmp_path / "backups"), "--max-pause=60", "--user=backup", "-a=secret")

    def recorded_count() -> int:
        return deployment.admin("call", "INFO", "cluster").out.count("cluster_last_backup_time")

    assert "could not record the time" in deployment.admin(*backup).must().err
    assert recorded_count() == 0
    deployment.admin(*user, "+cluster|markbackup").must()
    deployment.admin(*backup).must()
    assert recorded_count() == 2
    deployment.upgrade()
    assert recorded_count() == 2


def test_retire_reports_when_a_node_is_safe_to_stop(deployment: Configured) -> None:
    admin = deployment.admin
    deployment.install(Setup(1, 1))
    deployment.call("SET", "key", "value")
    assert "No node has the name 'cache-7'" in admin("retire", "cache-7").must(1).err
    assert "cache-0 is not safe to stop" in admin("retire", "cache-0", "--timeout=1").must(1).out
    admin("shape", "--replicas=0").must()
    assert "cache-0 holds no data" in admin("retire", "cache-0").must().out
    assert admin("retire", "cache-0", "--undo", "--json").must().document["retired"] == []
    admin("shape", "--replicas=1", "--wait").must()
    assert "value" in deployment.call("GET", "key")
