"""DEBUG; most of its replies are compared in `test_server_differential`."""

import pytest

from clustrio.node.commands import debug
from clustrio.node.dispatch.debug_switches import DebugSwitches

from ...support.memory_node import Failure, MemoryNode


def debug_node(**settings: str | int) -> MemoryNode:
    return MemoryNode(enable_debug_command="yes", **settings)


@pytest.mark.parametrize(
    ("setting", "is_local", "allowed"),
    [("no", True, False), ("local", True, True), ("local", False, False), ("yes", False, True)],
)
def test_enable_debug_command_restricts_debug_by_client_address(
    setting: str, is_local: bool, allowed: bool
) -> None:
    node = MemoryNode(enable_debug_command=setting)
    node.session.is_local = is_local
    reply = node.call("DEBUG", "STRUCTSIZE")
    assert isinstance(reply, Failure) is not allowed


def test_debug_sleep_passes_only_positive_capped_durations_to_process() -> None:
    node = debug_node()
    slept: list[float] = []
    node.process.sleep = slept.append
    for seconds in ("0.25", "0", "-1", "nonsense", "nan", "inf"):
        assert node.call("DEBUG", "SLEEP", seconds) == "OK"
    assert slept == [0.25, 86_400.0]


def test_debug_segfault_is_rejected_if_node_shares_its_process() -> None:
    node = MemoryNode(enable_debug_command="yes")
    assert "shares its process" in str(node.call("DEBUG", "SEGFAULT"))


def test_debug_set_active_expire_toggles_active_expiry() -> None:
    node = debug_node()
    node.call("SET", "a", 1, "PX", 5)
    node.call("DEBUG", "SET-ACTIVE-EXPIRE", 0)
    node.advance(100)
    node.tick()
    assert node.call("DBSIZE") == 1
    node.call("DEBUG", "SET-ACTIVE-EXPIRE", 1)
    node.tick()
    assert node.call("DBSIZE") == 0


def test_debug_pause_cron_still_times_out_blocked_clients() -> None:
    node = debug_node(timeout=1)
    waiting = node.connect()
    waiting.send(("BLPOP", "q", "0.05"))
    node.call("SET", "a", 1, "PX", 5)
    node.call("DEBUG", "PAUSE-CRON", 1)
    node.advance(5000)
    node.tick()
    assert waiting.session.current_wait is None
    node.advance(5000)  # The client only became idle when its wait ended.
    node.tick()
    assert (waiting.session.is_closing_now, node.session.is_closing_now) == (False, False)
    assert node.machine.keyspace.database(0).key_count() == 1
    node.call("DEBUG", "PAUSE-CRON", 0)
    node.tick()
    assert (waiting.session.is_closing_now, node.session.is_closing_now) == (True, False)
    assert node.machine.keyspace.database(0).key_count() == 0


def test_debug_populate_is_not_propagated() -> None:
    node = debug_node()
    assert node.call("DEBUG", "POPULATE", 1000, "p", 20) == "OK"
    assert node.call("DBSIZE") == 1000
    assert node.call("STRLEN", "p:999") == 20
    assert node.take_propagated() == []


def test_debug_populate_rejects_huge_value_size() -> None:
    node = debug_node()
    assert isinstance(node.call("DEBUG", "POPULATE", 1, "p", 2**40), Failure)
    assert node.call("DBSIZE") == 0


def test_debug_replicate_propagates_command_without_executing_it() -> None:
    node = debug_node()
    node.call("SELECT", 3)
    node.take_batches()
    assert node.call("DEBUG", "REPLICATE", "set", "a", "b") == "OK"
    assert node.take_propagated() == [[b"set", b"a", b"b"]]
    assert node.call("EXISTS", "a") == 0


def test_debug_object_reports_encoding_and_idle_time() -> None:
    node = debug_node(maxmemory_policy="allkeys-lru")
    node.call("SET", "a", "text")
    node.advance(7000)
    text = node.call("DEBUG", "OBJECT", "a")
    assert text.startswith("Value at:0x")
    assert " refcount:1 encoding:embstr " in text
    assert text.endswith(" lru_seconds_idle:7")
    node.call("SET", "n", 5)
    assert " refcount:1 encoding:int " in node.call("DEBUG", "OBJECT", "n")
    assert node.call("DEBUG", "OBJECT", "missing") == Failure("ERR no such key")


def test_debug_subcommands_set_flags_change_repl_id_and_write_log() -> None:
    node = debug_node()
    switches = node.machine.parts[DebugSwitches]
    node.call("DEBUG", "SET-SKIP-CHECKSUM-VALIDATION", 1)
    node.call("DEBUG", "SET-DISABLE-DENY-SCRIPTS", 1)
    assert switches.skip_checksums
    assert switches.allow_noscript_commands
    assert isinstance(node.call("EVAL", "return redis.call('CLIENT', 'ID')", 0), int)
    assert "not allowed" in node.call("EVAL", "return redis.call('CLIENT', 'REPLY', 'OFF')", 0)
    before = node.machine.replication.ids.replid
    node.call("DEBUG", "CHANGE-REPL-ID")
    assert node.machine.replication.ids.replid != before
    node.call("DEBUG", "LOG", b"some\xfftext")
    assert node.log.lines[-1] == "DEBUG LOG: some\xfftext"


def test_standalone_debug_accepts_packet_filters_but_rejects_clusterlink() -> None:
    node = debug_node()
    assert node.call("DEBUG", "DROP-CLUSTER-PACKET-FILTER", "1") == "OK"
    assert node.call("DEBUG", "CLOSE-CLUSTER-LINK-ON-PACKET-DROP", "1") == "OK"
    reply = node.call("DEBUG", "CLUSTERLINK", "KILL", "all", "x")
    assert reply == Failure("ERR Debug option only available for cluster mode enabled setup!")


def test_debug_stringmatch_len_matches_glob_pattern() -> None:
    node = debug_node()
    assert node.call("DEBUG", "STRINGMATCH-LEN", "a*", "abc") == 1
    assert node.call("DEBUG", "STRINGMATCH-LEN", "b*", "abc") == 0


def test_debug_subcommands_do_not_crash_on_any_argument_count() -> None:
    node = debug_node()
    node.process.sleep = lambda seconds: None
    for name in debug._SUBCOMMANDS:
        for count in range(5):
            node.call("DEBUG", name.lower(), *["1"] * count)


# --- digests


def test_debug_can_inspect_expired_key_that_is_not_yet_deleted() -> None:
    node = debug_node()
    node.call("SET", "k", "v", "PXAT", 10**14)
    (alive,) = node.call("DEBUG", "DIGEST-VALUE", "k")
    node.call("SET", "k", "v", "PX", 1)
    node.advance(2)
    assert node.call("DEBUG", "DIGEST-VALUE", "k") == [alive]
    assert "encoding:embstr" in str(node.call("DEBUG", "OBJECT", "k"))
    assert "val_sds_len:1" in str(node.call("DEBUG", "SDSLEN", "k"))
    assert str(node.call("DEBUG", "HTSTATS-KEY", "k")) == "ERR no such key"
    assert node.call("DEBUG", "DIGEST-VALUE", "k") == ["0" * 40]


def test_debug_object_reports_the_length_of_the_value_in_a_snapshot() -> None:
    node = MemoryNode(enable_debug_command="yes")
    node.call("SET", "key", "hello")
    assert " serializedlength:6 " in node.call("DEBUG", "OBJECT", "key")
