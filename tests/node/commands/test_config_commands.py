"""Tests for the CONFIG subcommands. Individual directives are tested in `node/config`."""

import pytest

from clustrio.node.dispatch.request_stats import RequestStats
from clustrio.node.info.traffic import TrafficStats

from ...support.memory_node import Failure, MemoryConfigFile, MemoryNode


def test_config_get_returns_flat_array_in_resp2_and_map_in_resp3() -> None:
    node = MemoryNode()
    assert node.call("CONFIG", "GET", "HZ", "maxmemory") == [b"HZ", b"10", b"maxmemory", b"0"]
    node.call("HELLO", 3)
    assert node.call("CONFIG", "GET", "slowlog-[lm]*") == {
        b"slowlog-log-slower-than": b"10000",
        b"slowlog-max-len": b"128",
    }
    assert node.call("CONFIG", "GET", b"\xff*") == {}


def test_config_set_http_port_accepts_only_its_current_value() -> None:
    node = MemoryNode(http_port="8080")
    assert node.call("CONFIG", "SET", "http-port", 8080) == "OK"
    refusal = Failure(
        "ERR CONFIG SET failed (possibly related to argument 'http-port') - can't set immutable "
        "config"
    )
    assert node.call("CONFIG", "SET", "http-port", 8081) == refusal
    assert node.call("CONFIG", "GET", "http-port") == [b"http-port", b"8080"]


def test_config_set_applies_new_values_to_components() -> None:
    node = MemoryNode()
    assert node.call("CONFIG", "SET", "slowlog-log-slower-than", "0", "hz", "50") == "OK"
    assert node.machine.parts[RequestStats].slow_log.threshold == 0
    assert node.machine.config.hz == 50


def test_config_set_changes_nothing_if_one_value_is_invalid() -> None:
    node = MemoryNode()
    reply = node.call("CONFIG", "SET", "hz", "50", "maxmemory", "x")
    assert reply.startswith("ERR CONFIG SET failed (possibly related to argument 'maxmemory')")
    assert node.machine.config.hz == 10


def test_config_set_accepts_binary_value() -> None:
    node = MemoryNode()
    assert node.call("CONFIG", "SET", "masterauth", b"\xff\x80 \x00") == "OK"
    assert node.call("CONFIG", "GET", "masterauth")[1] == b"\xff\x80 \x00"


@pytest.mark.parametrize(
    ("setting", "is_local", "allowed"),
    [("no", True, False), ("local", True, True), ("local", False, False), ("yes", False, True)],
)
def test_enable_protected_configs_restricts_config_set_by_client_address(
    setting: str, is_local: bool, allowed: bool
) -> None:
    node = MemoryNode(enable_protected_configs=setting)
    node.session.is_local = is_local
    reply = node.call("CONFIG", "SET", "dbfilename", "other.rdb")
    assert (reply == "OK") is allowed


def test_config_set_of_no_op_directive_is_logged_once() -> None:
    node = MemoryNode()
    node.call("CONFIG", "SET", "activerehashing", "no")
    node.call("CONFIG", "SET", "hz", "11")
    logged = [line for line in node.log.lines if "activerehashing" in line]
    assert len(logged) == 1


def test_config_rewrite_fails_without_config_file() -> None:
    reply = MemoryNode().call("CONFIG", "REWRITE")
    assert reply == Failure("ERR The server is running without a config file")


def test_config_rewrite_keeps_comments_and_updates_values() -> None:
    node = MemoryNode()
    file = MemoryConfigFile("# mine\nhz 10\n")
    node.process.config_file = file
    node.call("CONFIG", "SET", "hz", "77", "maxmemory", "100mb")
    assert node.call("CONFIG", "REWRITE") == "OK"
    lines = file.text.split("\n")
    assert lines[:2] == ["# mine", "hz 77"]
    assert any(line.startswith("maxmemory ") for line in lines)


def test_config_rewrite_reports_disk_write_error() -> None:
    node = MemoryNode()
    node.process.config_file = MemoryConfigFile(failure=OSError(28, "No space left on device"))
    reply = node.call("CONFIG", "REWRITE")
    assert reply == Failure("ERR Rewriting config file: No space left on device")


def test_config_resetstat_resets_counters() -> None:
    node = MemoryNode()
    node.call("SET", "a", "x", "PX", 5)
    node.call("GET", "a")
    node.call("GET", "b")
    node.advance(100)
    node.call("GET", "a")
    node.call("INCR")
    node.machine.parts[RequestStats].output_bytes = 100
    node.tick()
    machine = node.machine
    assert machine.parts[RequestStats].error_counts
    assert node.call("CONFIG", "RESETSTAT") == "OK"
    assert machine.parts[TrafficStats].commands_total() == 1  # CONFIG RESETSTAT itself
    assert machine.parts[RequestStats].input_bytes == 0
    assert machine.parts[RequestStats].output_bytes == 0
    assert machine.parts[TrafficStats].commands_rate.per_second == 0
    assert machine.parts[RequestStats].connections_total == 0
    assert machine.keyspace.expired_count == 0
    assert machine.parts[RequestStats].error_counts == {}
    assert machine.parts[RequestStats].error_total == 0
    assert (node.session.db.hits, node.session.db.misses) == (0, 0)
    assert not any(machine.gate.commands_by_original_name[b"GET"].statistics.histogram)
    node.call("PING")
    assert machine.parts[TrafficStats].commands_total() == 2
