"""The admin commands in `test_silent_nodes.FEATURES`."""

from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from tempfile import TemporaryDirectory
from typing import Final

from clustrio import LocalCluster
from clustrio.slots.hashing import key_slot
from clustrio.tools.local.node import Node

from ..support.admin_commands import Result, run_admin, write_keys
from ..support.slot_moves import migration_jobs
from ..support.waiting import wait_for
from .silent_clients import KEY, replicate_keys

#: A key of the second primary.
_OTHER_KEY: Final = "c"
#: Longer than any test. A pause keeps a command from finishing before the fault begins.
_PAUSE_MS: Final = 3_600_000


@contextmanager
def running_admin(*args: object) -> Iterator[Future[Result]]:
    with ThreadPoolExecutor(1) as pool:
        yield pool.submit(run_admin, *args)


def assert_fails_at(result: Result, node: Node) -> None:
    """Assert that a command has failed with a message that names the node and a next step."""
    error = result.assert_exit_code(1).document["error"]
    assert node.address in error["text"], error
    assert error["next"]


def wait_for_paused_client(node: Node) -> None:
    wait_for(lambda: int(node.info("clients")["blocked_clients"]))


@contextmanager
def inspection_commands(cluster: LocalCluster) -> Iterator[None]:
    silent = cluster.primary_of(KEY)
    seed = cluster.node(2).address
    yield
    for name, *args in (
        ("check",),
        ("nodes",),
        ("slots",),
        ("top", "--count", "1"),
        ("bigkeys",),
        ("diff",),
        ("call", "PING"),
        ("watch", "--seconds", "1"),
    ):
        result = run_admin(name, seed, *args)
        assert result.code in (0, 1), result
        assert "Traceback" not in result.err
        if name in ("check", "nodes", "call"):
            assert silent.address in result.out + result.err, result


@contextmanager
def changes_to_other_nodes(cluster: LocalCluster) -> Iterator[None]:
    silent_id = cluster.primary_of(KEY).node_id
    second = cluster.node(2)
    third = cluster.node(3)
    write_keys(cluster, 20)
    yield
    with TemporaryDirectory() as directory:
        run_admin("backup", second.address, f"{directory}/backup").assert_exit_code()
    assert "no slots need repair" in run_admin("fix", second.address, "--yes").out
    move = "--from", second.address, "--to", third.address, "--slots", 1
    run_admin("reshard", second.address, *move, "--yes").assert_exit_code()
    run_admin("failover", second.address, third.address, "--yes").assert_exit_code()
    run_admin("del-node", second.address, silent_id, "--yes").assert_exit_code()
    run_admin("check", second.address).assert_exit_code()


@contextmanager
def reshard(method: str, silent_side: str, cluster: LocalCluster) -> Iterator[None]:
    """The reshard fails, and `fix` or a second run finishes it without losing a key."""
    silent = cluster.primary_of(KEY)
    seed = cluster.node(3).address
    tag, target_key = (KEY, _OTHER_KEY) if silent_side == "source" else (_OTHER_KEY, KEY)
    source, target = cluster.primary_of(tag), cluster.primary_of(target_key)
    keys = [f"{{{tag}}}{number}".encode() for number in range(20)]
    for key in keys:
        source.call("SET", key, key)
    source.wait_for_replicas()
    move = ["--slot-ranges", key_slot(tag.encode()), "--method", method, "--yes", "--json"]
    if silent_side == "source":
        move += ["--migrate-timeout", 5000]  # Only this timeout ends the wait for the source.
    paused = silent if method == "keys" else target
    paused.call("CLIENT", "PAUSE", _PAUSE_MS, "WRITE")
    with running_admin("reshard", seed, "--to", target.address, *move) as command:
        if method == "keys":
            wait_for_paused_client(paused)
        else:
            wait_for(lambda: migration_jobs(source))
        yield
        if paused is not silent:
            paused.call("CLIENT", "UNPAUSE")
        assert_fails_at(command.result(), silent)
    successor = cluster.primary_of(target_key)
    if method == "atomic":
        again = "--to", successor.address, "--allow-no-replica", *move
        run_admin("reshard", seed, *again).assert_exit_code()
    else:
        if silent is target:
            assert f"cluster fix {seed}" in command.result().document["error"]["next"]
        fixed = run_admin("fix", seed, "--yes")
        assert "1 slot repaired" in fixed.out, fixed
    assert successor.call_list("MGET", *keys) == keys


@contextmanager
def backup(cluster: LocalCluster) -> Iterator[None]:
    silent = cluster.primary_of(KEY)
    seed = cluster.node(2).address
    write_keys(cluster, 1000)
    silent.call("CONFIG", "SET", "rdb-key-save-delay", 1_000_000)
    with TemporaryDirectory() as directory:
        # Once the transfer has begun, only this timeout ends the wait for a hung node.
        options = "--timeout", 15, "--json"
        with running_admin("backup", seed, f"{directory}/first", *options) as command:
            wait_for(lambda: silent.info("persistence")["rdb_bgsave_in_progress"] == "1")
            yield
            assert_fails_at(command.result(), silent)
        run_admin("backup", seed, f"{directory}/second").assert_exit_code()


@contextmanager
def restore(cluster: LocalCluster) -> Iterator[None]:
    silent = cluster.primary_of(KEY)
    seed = cluster.node(2).address
    silent.call("SET", KEY, "saved")
    with TemporaryDirectory() as directory:
        run_admin("backup", seed, f"{directory}/backup").assert_exit_code()
        silent.call("SET", KEY, "changed")
        replicate_keys(cluster)
        silent.call("CLIENT", "PAUSE", _PAUSE_MS, "WRITE")
        args = "restore", seed, f"{directory}/backup", "--replace", "--yes", "--json"
        with running_admin(*args) as command:
            wait_for_paused_client(silent)
            yield
            assert_fails_at(command.result(), silent)
        run_admin(*args).assert_exit_code()
    assert cluster.primary_of(KEY).call("GET", KEY) == b"saved"
