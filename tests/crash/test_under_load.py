"""A server is killed while many clients write; whatever was acknowledged is there again.

    pytest tests/crash/test_under_load.py --crash-rounds 20

`kill -9` loses nothing with either policy, because the AOF is handed to the system before replies
leave. The one exception is documented and logged: with `everysec`, on a disk that holds up writes
while it syncs.
"""

import sys
import time
from collections.abc import Sequence
from random import Random

import pytest

from clustrio.tools.dev.server_process import CLUSTRIO_SERVER_COMMAND

from ..support.raw import RawClient
from ..support.servers import ServerProcess, client_of, start_clustrio
from .load import existing_keys, slow_fsync_warning_count, write_until_killed

pytestmark = pytest.mark.slow

FSYNC_POLICIES = ("always", "everysec")
BUGGY_SERVER_COMMAND = (sys.executable, "-m", "clustrio.tests.crash.planted")


@pytest.fixture
def rounds(request: pytest.FixtureRequest) -> int:
    value = request.config.option.crash_rounds
    assert isinstance(value, int)
    return value


def kill_while_writing(command: Sequence[str], policy: str, rounds: int, seed: int) -> list[str]:
    """Repeatedly kill and restart a server under load, during an AOF rewrite in every other round.
    Return the violations.
    """
    rng = Random(f"{seed} {policy}")
    options = ("--appendonly", "yes", "--appendfsync", policy, "--save", "")
    write_logs = []
    violations = []
    with ServerProcess(command, options) as server:
        for turn in range(rounds):
            if turn % 2:
                with client_of(server) as client:
                    client.call("BGREWRITEAOF")
            warnings = slow_fsync_warning_count(server)
            written = write_until_killed(server, str(turn), rng.randrange(100, 2000))
            if policy == "everysec" and slow_fsync_warning_count(server) > warnings:
                print(f"round {turn} does not count: the disk was too slow")
            else:
                write_logs.append(written)
            server.restart()
            with client_of(server) as client:
                violations += [text for each in write_logs for text in each.find_violations(client)]
    print(f"{policy}: {sum(len(each.acknowledged) for each in write_logs)} acknowledged writes")
    return violations


def wait_for_link(replica: RawClient) -> None:
    """Poll without sleeping, so as to return as soon as the replica has loaded its snapshot."""
    deadline_s = time.monotonic() + 60
    while b"master_link_status:up" not in replica.call("INFO", "replication").text:
        assert time.monotonic() < deadline_s, replica.call("INFO", "replication").text.decode()


def promote_and_kill(command: Sequence[str], policy: str, rounds: int, seed: int) -> list[str]:
    """Promote a replica right after its full sync, and kill it while clients write to it. Return
    the violations.
    """
    rng = Random(f"{seed} {policy}")
    options = ("--appendonly", "yes", "--appendfsync", policy, "--save", "")
    # Slow down rewrites, so that one that starts after the full sync can't finish before the kill,
    # even on a busy machine.
    slow = ("--rdb-key-save-delay", "1000000")
    copied = [b"copied:%d" % number for number in range(1000)]
    acknowledged = 0
    violations = []
    with (
        start_clustrio("--save", "", "--repl-diskless-sync-delay", "0") as primary_server,
        ServerProcess(command, (*options, *slow)) as replica_server,
        client_of(primary_server) as primary,
    ):
        primary.call("MSET", *(arg for key in copied for arg in (key, b"1")))
        old: list[bytes] = []
        for turn in range(rounds):
            with client_of(replica_server) as replica:
                replica.call("REPLICAOF", "127.0.0.1", primary_server.port)
                wait_for_link(replica)
                assert replica.call("REPLICAOF", "NO", "ONE").text == b"OK"
            warnings = slow_fsync_warning_count(replica_server)
            written = write_until_killed(replica_server, str(turn), rng.randrange(50, 1000))
            acknowledged += len(written.acknowledged)
            is_excused = (
                policy == "everysec" and slow_fsync_warning_count(replica_server) > warnings
            )
            replica_server.restart()
            with client_of(replica_server) as replica:
                violations += [] if is_excused else written.find_violations(replica)
                violations += [
                    f"not copied {key!r}" for key in set(copied) - existing_keys(replica, copied)
                ]
                violations += [f"back again {key!r}" for key in existing_keys(replica, old)]
            old = written.acknowledged_keys
    print(f"{policy}, promoted: {acknowledged} acknowledged writes")
    return violations


@pytest.mark.parametrize("policy", FSYNC_POLICIES)
def test_kill_under_load_loses_no_acknowledged_write(policy: str, rounds: int, seed: int) -> None:
    assert not kill_while_writing(CLUSTRIO_SERVER_COMMAND, policy, rounds, seed)


@pytest.mark.parametrize("policy", FSYNC_POLICIES)
def test_kill_after_full_sync_and_promotion_loses_no_acknowledged_write(
    policy: str, rounds: int, seed: int
) -> None:
    assert not promote_and_kill(CLUSTRIO_SERVER_COMMAND, policy, rounds, seed)


@pytest.mark.nightly
def test_crash_check_detects_injected_bug_replying_before_aof_write(seed: int) -> None:
    violations = kill_while_writing(
        (*BUGGY_SERVER_COMMAND, "reply_before_the_aof"), "always", 1, seed
    )
    assert any(text.startswith("lost") for text in violations)


@pytest.mark.nightly
def test_crash_check_detects_injected_bug_delaying_aof_after_full_sync(seed: int) -> None:
    violations = promote_and_kill(
        (*BUGGY_SERVER_COMMAND, "rewrite_after_full_sync"), "always", 1, seed
    )
    assert {text.split()[0] for text in violations} >= {"lost", "not"}
