"""Operator commands for self-managing clusters, with plain processes."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from clustrio.slots.address import Address
from clustrio.tools.dev.server_process import RunningProcess

from ..support.waiting import wait_for
from .deployment import Setup
from .processes import ProcessDeployment

pytestmark = pytest.mark.slow


class ConfigurableDeployment(ProcessDeployment):
    """A deployment whose nodes get additional directives."""

    node_timeout_ms = 15_000
    directives: tuple[str, ...] = ()

    def _fork(self, name: str, address: Address, args: list[str]) -> RunningProcess:
        return super()._fork(name, address, [*args, *self.directives])

    def call(self, *args: str) -> str:
        """Run a command on the primaries, and return the output."""
        result = self.admin("call", "--only-primaries", *args)
        return result.out + result.err


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[ConfigurableDeployment]:
    deployment = ConfigurableDeployment(tmp_path)
    yield deployment
    deployment.uninstall()


@pytest.mark.parametrize("is_durable", [False, True])
def test_cluster_await_restore_rejects_clients_and_restores_only_once(
    deployment: ConfigurableDeployment,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    is_durable: bool,
) -> None:
    admin = deployment.admin
    backups = str(tmp_path / "backups")
    deployment.install(Setup(1, 0))
    deployment.call("SET", "key", "saved")
    deployment.call("FT.CREATE", "index", "SCHEMA", "title", "TEXT")
    admin("backup", backups, "--keep=2", "--max-pause=60").assert_exit_code()
    deployment.uninstall()

    deployment.directives = ("--cluster-await-restore", "yes")
    with monkeypatch.context() as patch:
        patch.setattr(deployment, "all_pods_ready", lambda: True)
        deployment.install(Setup(2, 1, is_durable=is_durable))
    admin("shape", "--wait").assert_exit_code()
    assert not deployment.all_pods_ready()
    assert "LOADING" in deployment.call("SET", "key", "too early")
    assert "rejects clients" in admin("check").assert_exit_code(1).out
    assert (
        "waiting for a restore"
        in admin("backup", backups, "--max-pause=60").assert_exit_code(1).err
    )
    options = ("--if-waiting", "--replace", "--yes")
    admin("restore", str(tmp_path / "missing"), *options).assert_exit_code(1)
    admin("restore", backups, *options, "--dry-run").assert_exit_code()
    assert not deployment.all_pods_ready()
    admin("restore", backups, *options).assert_exit_code()
    wait_for(deployment.all_pods_ready)
    assert "saved" in deployment.call("GETSET", "key", "newer")
    assert deployment.call("FT._LIST").count("index") == 2
    for source in (backups, str(tmp_path / "missing")):
        assert "nothing was restored" in admin("restore", source, *options).assert_exit_code().out
    assert "newer" in deployment.call("GET", "key")


def test_backup_time_is_recorded_if_user_has_markbackup_permission(
    deployment: ConfigurableDeployment, tmp_path: Path
) -> None:
    deployment.install(Setup(1, 1))
    rules = "+info +psync +replconf +client|pause +client|unpause +cluster|nodes +cluster|plan"
    user = ("call", "ACL", "SETUSER", "backup", "on", ">secret", "+cluster|getslotmigrations")
    deployment.admin(*user, *rules.split()).assert_exit_code()
    backup = ("backup", str(tmp_path / "backups"), "--max-pause=60", "--user=backup", "-a=secret")

    def recorded_count() -> int:
        return deployment.admin("call", "INFO", "cluster").out.count("cluster_last_backup_time")

    assert "could not record the time" in deployment.admin(*backup).assert_exit_code().err
    assert recorded_count() == 0
    deployment.admin(*user, "+cluster|markbackup").assert_exit_code()
    deployment.admin(*backup).assert_exit_code()
    assert recorded_count() == 2
    deployment.upgrade()
    assert recorded_count() == 2


def test_retire_reports_when_a_node_is_safe_to_stop(deployment: ConfigurableDeployment) -> None:
    admin = deployment.admin
    deployment.install(Setup(1, 1))
    deployment.call("SET", "key", "value")
    assert "No node has the name 'cache-7'" in admin("retire", "cache-7").assert_exit_code(1).err
    assert (
        "cache-0 is not safe to stop"
        in admin("retire", "cache-0", "--timeout=1").assert_exit_code(1).out
    )
    assert "--allow-no-replica" in admin("shape", "--replicas=0").assert_exit_code(1).err
    admin("shape", "--replicas=0", "--allow-no-replica").assert_exit_code()
    replies = admin("call", "INFO", "cluster", "--json").document["replies"]
    (address,) = (each["address"] for each in replies if "node_name:cache-0" in each["reply"])
    assert "cache-0 holds no data" in admin("retire", address).assert_exit_code().out
    assert (
        admin("retire", "cache-0", "--undo", "--json").assert_exit_code().document["retired"] == []
    )
    admin("shape", "--replicas=1", "--wait").assert_exit_code()
    assert "value" in deployment.call("GET", "key")
