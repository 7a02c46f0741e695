"""Replication between Clustrio and a real redis-server, in both directions."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from random import Random
from time import sleep

import pytest

from ..support.raw import RawClient
from ..support.servers import ServerProcess, client_of, start_clustrio, start_redis
from ..support.waiting import wait_for
from .test_rdb import config_get, populate_random_keys

pytestmark = [pytest.mark.slow, pytest.mark.redis_server]

SERVER_STARTERS: dict[str, Callable[..., ServerProcess]] = {
    "clustrio": start_clustrio,
    "redis": start_redis,
}
PRIMARY_REPLICA_KINDS = [("clustrio", "redis"), ("redis", "clustrio"), ("clustrio", "clustrio")]
COMMON_OPTIONS = ("--enable-debug-command", "yes", "--repl-diskless-sync-delay", "0", "--save", "")


@contextmanager
def server_with_client(
    *options: str, kind: str = "clustrio"
) -> Iterator[tuple[ServerProcess, RawClient]]:
    """Start a server, and yield it with a connected client."""
    with SERVER_STARTERS[kind](*COMMON_OPTIONS, *options) as server, client_of(server) as client:
        yield server, client


@contextmanager
def clients_of_new_servers(*kinds: str, options: tuple[str, ...] = ()) -> Iterator[list[RawClient]]:
    """Start a server of each given kind, and yield a client for each."""
    with ExitStack() as stack:
        yield [stack.enter_context(server_with_client(*options, kind=kind))[1] for kind in kinds]


def port_of(client: RawClient) -> int:
    return int(config_get(client, "port"))


def info(client: RawClient, section: str = "replication") -> dict[str, str]:
    lines = client.call("INFO", section).text.decode().split("\r\n")
    return dict(line.split(":", 1) for line in lines if ":" in line)


def start_replicating(replica: RawClient, primary: RawClient) -> None:
    assert replica.call("REPLICAOF", "127.0.0.1", port_of(primary)).text == b"OK"


def is_caught_up(replica: RawClient, primary: RawClient) -> bool:
    mine = info(replica)
    theirs = info(primary)
    return (
        mine.get("master_link_status") == "up"
        and mine["slave_repl_offset"] == theirs["master_repl_offset"]
        and mine["master_replid"] == theirs["master_replid"]
    )


def assert_in_sync(replica: RawClient, primary: RawClient) -> None:
    wait_for(lambda: is_caught_up(replica, primary))
    assert replica.call("DEBUG", "DIGEST") == primary.call("DEBUG", "DIGEST")
    assert replica.call("DBSIZE") == primary.call("DBSIZE")


@contextmanager
def replicated_pair(
    upper: str = "clustrio", lower: str = "clustrio", options: tuple[str, ...] = ()
) -> Iterator[tuple[list[ServerProcess], list[RawClient]]]:
    """Yield a primary and its in-sync replica, and a client for each."""
    with (
        server_with_client(*options, kind=upper) as (primary_server, old),
        server_with_client(*options, kind=lower) as (replica_server, new),
    ):
        start_replicating(new, old)
        wait_for(lambda: is_caught_up(new, old))
        yield [primary_server, replica_server], [old, new]


@pytest.mark.ci_cases("disabled-yes-*", "swapdb-no-*")
@pytest.mark.parametrize(("upper", "lower"), PRIMARY_REPLICA_KINDS)
@pytest.mark.parametrize("diskless", ["yes", "no"])
@pytest.mark.parametrize("load", ["disabled", "swapdb"])
def test_replica_matches_primary_after_full_sync_and_further_writes(
    upper: str, lower: str, diskless: str, load: str
) -> None:
    options = ("--repl-diskless-sync", diskless, "--repl-diskless-load", load)
    with clients_of_new_servers(upper, lower, options=options) as (primary, replica):
        populate_random_keys(primary, Random(1), b"before")
        replica.call("SET", "old", "goes")
        start_replicating(replica, primary)
        assert_in_sync(replica, primary)
        populate_random_keys(primary, Random(2), b"after")
        primary.pipeline(
            [(b"MULTI",), (b"SET", b"t1", b"1"), (b"INCR", b"t2"), (b"EXEC",), (b"SPOP", b"x")]
        )
        primary.call("SET", "short", "1", "PX", 60)
        # Otherwise the key could expire between the two digests that are compared.
        wait_for(lambda: primary.call("EXISTS", "short").number == 0)
        assert_in_sync(replica, primary)
        assert replica.call("EXISTS", "old").number == 0
        assert replica.call("SET", "a", "b").text.startswith(b"READONLY")
        assert primary.call("WAIT", 1, 5000).number == 1


@pytest.mark.parametrize(("upper", "lower"), PRIMARY_REPLICA_KINDS)
def test_replica_uses_partial_resync_after_disconnect(upper: str, lower: str) -> None:
    with replicated_pair(upper, lower) as (_, (primary, replica)):
        for number in range(5):
            primary.call("CLIENT", "KILL", "TYPE", "replica")
            primary.call("SET", f"key{number}", number)
            wait_for(lambda: is_caught_up(replica, primary))
        assert_in_sync(replica, primary)
        stats = info(primary, "stats")
        assert (stats["sync_full"], stats["sync_partial_ok"]) == ("1", "5")


@pytest.mark.parametrize(
    "kinds", [("clustrio", "redis", "clustrio"), ("redis", "clustrio", "redis")]
)
def test_chained_replica_has_same_offset_and_data_as_primary(kinds: tuple[str, str, str]) -> None:
    with clients_of_new_servers(*kinds) as (top, middle, bottom):
        start_replicating(middle, top)
        wait_for(lambda: is_caught_up(middle, top))
        start_replicating(bottom, middle)
        populate_random_keys(top, Random(3), b"all")
        wait_for(lambda: is_caught_up(middle, top))
        assert_in_sync(bottom, top)


@pytest.mark.parametrize(("upper", "lower"), PRIMARY_REPLICA_KINDS)
def test_demoted_primary_partially_resyncs_with_promoted_replica(upper: str, lower: str) -> None:
    with replicated_pair(upper, lower) as (_, (old, new)):
        old.call("SET", "a", "1")
        wait_for(lambda: is_caught_up(new, old))
        new.call("REPLICAOF", "NO", "ONE")
        start_replicating(old, new)
        new.call("SET", "b", "2")
        assert_in_sync(old, new)
        stats = info(new, "stats")
        assert (stats["sync_full"], stats["sync_partial_ok"]) == ("0", "1")


@pytest.mark.parametrize(("upper", "lower"), PRIMARY_REPLICA_KINDS)
def test_replica_connects_to_protected_primary_only_with_masterauth(upper: str, lower: str) -> None:
    with clients_of_new_servers(upper, lower) as (primary, replica):
        primary.call("ACL", "SETUSER", "copier", "on", ">secret", "+psync", "+replconf", "+ping")
        primary.call("CONFIG", "SET", "requirepass", "other")
        primary.call("AUTH", "other")
        start_replicating(replica, primary)
        sleep(0.5)
        assert info(replica)["master_link_status"] == "down"
        replica.call("CONFIG", "SET", "masteruser", "copier", "masterauth", "secret")
        wait_for(lambda: info(replica)["master_link_status"] == "up")


def test_client_list_and_kill_select_replication_links_by_type() -> None:
    with replicated_pair() as (_, (primary, replica)):
        assert b" flags=S " in primary.call("CLIENT", "LIST", "TYPE", "replica").text
        assert b" flags=M " in replica.call("CLIENT", "LIST", "TYPE", "master").text
        assert replica.call("CLIENT", "KILL", "TYPE", "master").number == 1
        wait_for(lambda: info(primary, "stats")["sync_partial_ok"] == "1")


@pytest.mark.parametrize(("upper", "lower"), PRIMARY_REPLICA_KINDS)
def test_replica_hides_expired_key_but_waits_for_primary_to_delete_it(
    upper: str, lower: str
) -> None:
    with replicated_pair(upper, lower) as (_, (primary, replica)):
        primary.call("DEBUG", "SET-ACTIVE-EXPIRE", "0")
        primary.call("SET", "k", "v", "PX", "30")
        wait_for(lambda: is_caught_up(replica, primary))
        sleep(0.1)
        assert replica.call("EXISTS", "k").number == 0
        assert replica.call("DBSIZE").number == 1
        primary.call("GET", "k")
        assert_in_sync(replica, primary)
        assert replica.call("DBSIZE").number == 0
