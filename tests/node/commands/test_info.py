"""Tests for INFO: sections, statistics and rates."""

import pytest

from clustrio.node.dispatch.context import NodeContext
from clustrio.node.dispatch.process import CpuTimes
from clustrio.node.dispatch.request_stats import Certificate, RequestStats
from clustrio.node.info.registry import InfoRegistry
from clustrio.node.info.traffic import TrafficStats
from clustrio.node.memory.client_eviction import IDLE_CLIENT_BYTES, client_bytes

from ...support.clustered_node import node_serving_slots
from ...support.memory_node import MemoryNode, info

SECTION_TITLES = (
    "Server", "TLS", "Clients", "Memory", "Persistence", "Threads", "Stats",
    "Replication", "CPU", "Chores", "Modules",
    "Commandstats",
        "Errorstats",
        "Latencystats",
        "Cluster",
        "Cluster Info",
        "Keyspace",
        "Keysizes",
)  # fmt: skip


def info_section_titles(node: MemoryNode, *sections: str) -> list[str]:
    text = node.call("INFO", *sections).decode()
    return [line[2:] for line in text.split("\r\n") if line.startswith("# ")]


#: "Hotkeys" is only shown if it is requested by name.
ALL_SECTIONS = [title for title in SECTION_TITLES if title != "Hotkeys"]
NON_DEFAULT_SECTIONS = ("Commandstats", "TLS", "Chores", "Latencystats", "Cluster Info", "Keysizes")
DEFAULT_SECTIONS = [title for title in ALL_SECTIONS if title not in NON_DEFAULT_SECTIONS]


@pytest.mark.parametrize(
    ("asked", "shown"),
    [
        ((), DEFAULT_SECTIONS),
        (("default",), DEFAULT_SECTIONS),
        (("ALL",), ALL_SECTIONS),
        (("everything",), ALL_SECTIONS),
        (("keyspace", "Server"), ["Server", "Keyspace"]),
        (("module_list", "modules"), ["Modules"]),
        (
            ("default", "commandstats"),
            [title for title in ALL_SECTIONS if title not in NON_DEFAULT_SECTIONS[1:]],
        ),
        (("hotkeys",), ["Hotkeys"]),
        (("nope",), []),
        (("nope", "cpu"), ["CPU"]),
    ],
)
def test_info_returns_requested_sections_in_fixed_order(
    asked: tuple[str, ...], shown: list[str]
) -> None:
    assert info_section_titles(MemoryNode(), *asked) == shown


def test_info_separates_sections_with_one_empty_line(node: MemoryNode) -> None:
    assert (
        node.call("INFO", "keyspace", "cluster")
        == b"# Cluster\r\ncluster_enabled:0\r\n\r\n# Keyspace\r\n"
    )
    assert node.send_undecoded(["INFO", "nope"]) == b"$0\r\n\r\n"
    node.call("HELLO", 3)
    assert node.send_undecoded(["INFO", "keyspace"]) == b"=16\r\ntxt:# Keyspace\r\n\r\n"


def test_info_with_binary_section_name_returns_empty_reply() -> None:
    assert MemoryNode().call("INFO", b"\xff\x00") == b""


def test_info_keyspace_reports_keys_expires_and_avg_ttl_per_database(node: MemoryNode) -> None:
    assert info(node, "keyspace") == {}
    node.call("SET", "a", 1)
    node.call("SET", "b", 1, "PX", 3000)
    node.call("SET", "c", 1, "PX", 1000)
    node.call("SELECT", 7)
    node.call("SET", "d", 1)
    assert info(node, "keyspace") == {
        "db0": "keys=3,expires=2,avg_ttl=2000,subexpiry=0",
        "db7": "keys=1,expires=0,avg_ttl=0,subexpiry=0",
    }


def test_info_counts_hits_misses_expired_keys_and_errors(node: MemoryNode) -> None:
    node.call("SET", "a", "x", "PX", 5)
    node.call("GET", "a")
    node.call("GET", "missing")
    node.advance(10)
    node.call("GET", "a")
    node.call("INCR", "a", "b")
    node.call("HSET", "h", "f", "v")
    node.call("GET", "h")
    found = info(node, "stats", "errorstats")
    assert (found["keyspace_hits"], found["keyspace_misses"]) == ("2", "2")
    assert found["expired_keys"] == "1"
    assert found["total_error_replies"] == "2"
    assert found["errorstat_ERR"] == "count=1"
    assert found["errorstat_WRONGTYPE"] == "count=1"


@pytest.mark.parametrize("observed", [True, False])
def test_info_commandstats_counts_calls_rejections_and_failures(observed: bool) -> None:
    """The fast path and the gate must produce the same statistics."""
    node = MemoryNode()
    node.set_effect_recording(observed)
    node.call("SET", "a", "text")
    node.send(("GET", "a"), ("GET",), ("GET", "a"), ("INCR", "a"), ("incr", "a"), ("Get", "a"))
    node.call("GET", "a", "b")
    node.call("INCR", "a")
    node.call("CONFIG", "GET", "port")
    node.call("CONFIG", "GET")
    found = info(node, "commandstats")
    counts = {
        name.removeprefix("cmdstat_"): [
            part.split("=")[1]
            for part in text.split(",")
            if part.startswith(("calls", "rejected", "failed"))
        ]
        for name, text in found.items()
    }
    assert counts == {
        "set": ["1", "0", "0"],
        "get": ["3", "2", "0"],
        "incr": ["3", "0", "3"],
        "config|get": ["1", "1", "0"],
    }
    assert info(node, "stats")["total_commands_processed"] == "9"


def test_info_latencystats_follows_latency_tracking_config(node: MemoryNode) -> None:
    node.call("PING")
    found = info(node, "latencystats")
    assert found["latency_percentiles_usec_ping"].split(",")[0].startswith("p50=")
    node.call("CONFIG", "SET", "latency-tracking-info-percentiles", "100 12.5")
    names = [
        part.split("=")[0]
        for part in info(node, "latencystats")["latency_percentiles_usec_ping"].split(",")
    ]
    assert names == ["p100", "p12.5"]
    node.call("CONFIG", "SET", "latency-tracking", "no")
    assert info(node, "latencystats") == {}


def test_info_reports_connected_and_blocked_clients_and_their_buffers(node: MemoryNode) -> None:
    other = node.connect()
    other.session.buffered_output_bytes = 500
    waiting = node.connect()
    assert waiting.send(("BLPOP", "q", 10)) == []
    found = info(node, "clients")
    assert found["connected_clients"] == "3"
    assert found["blocked_clients"] == found["clients_in_timeout_table"] == "1"
    assert found["client_recent_max_output_buffer"] == "500"
    assert info(node, "stats")["total_connections_received"] == "3"
    assert info(node, "memory")["mem_clients_normal"] == str(3 * IDLE_CLIENT_BYTES + 500)


def test_info_clients_counts_blocking_keys() -> None:
    def counts() -> tuple[str, str]:
        found = info(node, "clients")
        return found["total_blocking_keys"], found["total_blocking_keys_on_nokey"]

    node = MemoryNode()
    node.connect().send(["BLPOP", "a", "b", 0])
    node.connect().send(["BLPOP", "a", 0])
    assert counts() == ("2", "0")
    node.call("XGROUP", "CREATE", "b", "group", "$", "MKSTREAM")
    node.connect().send(["XREADGROUP", "GROUP", "group", "me", "BLOCK", 0, "STREAMS", "b", ">"])
    assert counts() == ("2", "1")
    node.call("DEL", "b")
    assert counts() == ("2", "0")


def test_info_used_memory_follows_data_and_keeps_peak(node: MemoryNode) -> None:
    empty = info(node, "memory")
    assert empty["used_memory"] == empty["mem_clients_normal"]
    node.call("SET", "big", b"x" * 1_000_000)
    full = info(node, "memory")
    assert 1_000_000 < int(full["used_memory"]) - int(empty["used_memory"]) < 1_001_000
    assert float(full["used_memory_dataset_perc"].removesuffix("%")) > 99
    node.call("DEL", "big")
    after = info(node, "memory")
    assert after["used_memory"] == empty["used_memory"]
    assert after["used_memory_peak"] == full["used_memory"]
    assert float(after["used_memory_peak_perc"].removesuffix("%")) < 1


def test_used_memory_peak_is_updated_between_info_calls(node: MemoryNode) -> None:
    node.call("SET", "big", b"x" * 1_000_000)
    node.advance(1000)
    node.tick()
    node.call("DEL", "big")
    assert int(info(node, "memory")["used_memory_peak"]) > 1_000_000


def test_info_instantaneous_rates_average_sixteen_samples(node: MemoryNode) -> None:
    for _ in range(20):
        node.advance(100)
        for _ in range(10):
            node.call("PING")
        node.tick()
    found = info(node, "stats")
    assert found["instantaneous_ops_per_sec"] == "100"
    # PING is 14 bytes, ten times in 100 ms.
    assert found["instantaneous_input_kbps"] == f"{1400 / 1024:.2f}"
    for _ in range(8):
        node.advance(100)
        node.tick()
    # These eight idle samples include the previous INFO call.
    assert info(node, "stats")["instantaneous_ops_per_sec"] == "50"


def test_frequent_ticks_do_not_add_ops_per_sec_samples(node: MemoryNode) -> None:
    node.call("PING")
    node.advance(100)
    node.tick()
    before = node.machine.parts[TrafficStats].commands_rate.per_second
    for _ in range(50):
        node.advance(1)
        node.tick()
    assert node.machine.parts[TrafficStats].commands_rate.per_second == before > 0


def test_info_net_byte_totals_include_disconnected_clients(node: MemoryNode) -> None:
    other = node.connect()
    other.call("PING")
    node.machine.parts[RequestStats].output_bytes = 7
    node.machine.clients.disconnect(other.session)
    found = info(node, "stats")
    request = len(b"*2\r\n$4\r\nINFO\r\n$5\r\nstats\r\n")
    assert int(found["total_net_input_bytes"]) == len(b"*1\r\n$4\r\nPING\r\n") + request
    assert found["total_net_output_bytes"] == "7"


def test_info_registry_can_add_and_override_fields(node: MemoryNode) -> None:
    node.machine.parts[InfoRegistry].add_provider(
        "replication", lambda: [("role", "slave"), ("master_host", "h")]
    )
    found = info(node, "replication")
    assert next(iter(found)) == "role"
    assert found["role"] == "slave"
    assert list(found)[-1] == "master_host"


def test_info_server_reports_mode_port_uptime_and_listeners() -> None:
    node = MemoryNode(port=7000, bind="127.0.0.1 ::1", unixsocket="/tmp/s")
    node.advance(90_061_000)
    found = info(node, "server")
    assert found["redis_mode"] == found["server_mode"] == "standalone"
    assert found["server_name"] == "clustrio"
    assert found["tcp_port"] == "7000"
    assert found["uptime_in_seconds"] == "90061"
    assert found["uptime_in_days"] == "1"
    assert found["server_time_usec"] == str(node.machine.clock.now_ms * 1000)
    assert found["listener0"] == "name=tcp,bind=127.0.0.1,bind=::1,port=7000"
    assert found["listener1"] == "name=unix,bind=/tmp/s"
    assert found["run_id"] == node.machine.parts[NodeContext].run_id.decode()


class FakeCpuTimes:
    main_thread_user_s = 2.0

    def cpu_times(self) -> CpuTimes:
        return CpuTimes(1.5, 2.5, 0.0, 0.0, 1.0, self.main_thread_user_s)


def test_info_stats_reports_eventloop_cycles_and_duration() -> None:
    node = MemoryNode()
    cpu = FakeCpuTimes()
    node.process.cpu_times = cpu.cpu_times
    assert info(node, "stats")["eventloop_duration_sum"] == "3000000"
    assert node.call("CONFIG", "RESETSTAT") == "OK"
    for _ in range(16):
        node.advance(100)
        cpu.main_thread_user_s += 0.03125
        node.tick()
        node.machine.parts[RequestStats].event_loop_cycles += 2  # as passes over clients do
    found = info(node, "stats")
    assert found["eventloop_cycles"] == "48"
    assert found["eventloop_duration_sum"] == "500000"
    assert found["instantaneous_eventloop_cycles_per_sec"] == "28"
    assert found["instantaneous_eventloop_duration_usec"] == str(312_500 * 16 // 460)
    # Each command takes one microsecond here.
    assert int(found["eventloop_duration_cmd_sum"]) == 1


def test_info_reads_pid_rss_and_cpu_times_from_process(node: MemoryNode) -> None:
    node.process.process_id = 42
    node.process.total_memory_bytes = 2048
    node.process.resident_bytes = lambda: 5_000_000
    node.process.cpu_times = FakeCpuTimes().cpu_times
    found = info(node)
    assert found["process_id"] == "42"
    assert found["used_memory_rss"] == "5000000"
    assert found["total_system_memory_human"] == "2.00K"
    assert found["used_cpu_sys"] == "1.500000"
    assert found["used_cpu_user_main_thread"] == "2.000000"


def test_info_clients_reports_pubsub_watch_and_pause_state(node: MemoryNode) -> None:
    node.connect().call("SUBSCRIBE", "channel")
    watcher = node.connect()
    watcher.call("WATCH", "a", "b")
    found = info(node, "clients")
    assert (found["pubsub_clients"], found["watching_clients"]) == ("1", "1")
    assert found["total_watched_keys"] == "2"
    assert (found["paused_reason"], found["paused_actions"]) == ("none", "none")
    node.call("CLIENT", "PAUSE", 5000, "WRITE")
    node.advance(1000)
    found = info(node, "clients")
    assert (found["paused_reason"], found["paused_actions"]) == ("client_pause", "write")
    assert found["paused_timeout_milliseconds"] == "4000"


def test_info_cluster_info_section_has_fields_only_in_cluster_mode() -> None:
    assert info(MemoryNode(), "cluster_info") == {}
    found = info(node_serving_slots([1, 2]), "cluster_info")
    assert (found["cluster_state"], found["cluster_slots_assigned"]) == ("ok", "2")


def test_info_keysizes_reports_size_histogram_per_type(node: MemoryNode) -> None:
    for size in (0, 1, 3, 9, 10, 1500, 1 << 20):
        node.call("SET", f"s{size}", "x" * size)
    node.call("RPUSH", "list", 1, 2, 3)
    node.call("HSET", "hash", *range(2000))
    node.call("XADD", "stream", "*", "f", "v")
    assert info(node, "keysizes") == {
        "db0_distrib_strings_sizes": "0=1,1=1,2=1,8=2,1K=1,1M=1",
        "db0_distrib_lists_items": "2=1",
        "db0_distrib_hashes_items": "512=1",
        "db0_distrib_streams_items": "1=1",
    }
    for number in range(10_000):
        node.call("SET", f"n{number}", "xx")
    counts = info(node, "keysizes")["db0_distrib_strings_sizes"].split(",")
    estimate = int(next(each for each in counts if each.startswith("2="))[2:])
    assert 9900 < estimate <= 10_010


def test_info_keysizes_reports_memory_histograms_if_enabled() -> None:
    node = MemoryNode(key_memory_histograms="yes")
    node.call("SET", "string", "x")
    node.call("RPUSH", "lists", *range(1000))
    node.call("SADD", "sets", "a")
    node.call("ZADD", "zsets", 1, "a")
    node.call("HSET", "hashes", "f", "x" * 5000)
    node.call("XADD", "streams", "*", "f", "v")
    found = info(node, "keysizes")
    for name in ("lists", "sets", "zsets", "hashes", "streams"):
        size, count = found[f"db0_distrib_{name}_sizes"].split("=")
        least = int(size.replace("K", "")) * (1024 if "K" in size else 1)
        assert least <= node.call("MEMORY", "USAGE", name) < 2 * least
        assert count == "1"
    assert found["db0_distrib_strings_sizes"] == "1=1"


def test_info_tls_reports_certificate_serials_and_time_to_expiry(node: MemoryNode) -> None:
    now_s = node.machine.clock.now_ms // 1000
    node.machine.parts[RequestStats].set_certificates(
        {"server": Certificate("01A2", now_s + 90), "ca": Certificate("03", now_s - 5)}
    )
    assert info(node, "tls") == {
        "tls_server_cert_serial": "01A2",
        "tls_server_cert_expires_in_seconds": "90",
        "tls_client_cert_serial": "none",
        "tls_client_cert_expires_in_seconds": "0",
        "tls_ca_cert_serial": "03",
        "tls_ca_cert_expires_in_seconds": "0",
    }
    node.advance(30_000)
    assert info(node, "tls")["tls_server_cert_expires_in_seconds"] == "60"
    assert "# TLS" not in node.call("INFO").decode()


def test_info_reports_availability_zone_and_io_thread_stats() -> None:
    node = MemoryNode(availability_zone="eu-1a")
    assert info(node, "server")["availability_zone"] == "eu-1a"
    assert info(node, "threads") == {"io_thread_0": "clients=1,reads=0,writes=0"}


def test_info_counts_expired_subkeys_and_query_buffer_disconnections() -> None:
    node = MemoryNode(client_query_buffer_limit="1mb")
    node.call("HSET", "h", "a", 1, "b", 2, "c", 3)
    node.call("HPEXPIRE", "h", 10, "FIELDS", 2, "a", "b")
    node.advance(20)
    assert node.call("HGETALL", "h") == [b"c", b"3"]
    greedy = node.connect()
    greedy.machine.process_input(
        greedy.session, b"*2\r\n$4\r\nECHO\r\n$9000000\r\n" + b"x" * 1_100_000
    )
    exact = node.connect()
    request = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1048576\r\n" + b"x" * 1048576 + b"\r\n"
    for start in range(0, len(request), 65536):
        if not exact.session.is_closing_now:
            assert exact.machine.process_input(exact.session, request[start : start + 65536]) == b""
    assert node.call("EXISTS", "k") == 0
    found = info(node, "stats")
    assert found["expired_subkeys"] == "2"
    assert found["client_query_buffer_limit_disconnections"] == "2"
    node.call("CONFIG", "RESETSTAT")
    assert info(node, "stats")["expired_subkeys"] == "0"


def test_blocked_client_is_disconnected_above_query_buffer_limit() -> None:
    node = MemoryNode(client_query_buffer_limit="1mb")
    client = node.connect()
    assert client.send_undecoded(("BLPOP", "k", 0)) == b""
    for _ in range(9):
        assert client.send_undecoded(("SET", "a", "x" * 100_000)) == b""
    assert client_bytes(client.session) > 900_000
    assert node.call("RPUSH", "k", "v") == 1
    assert client.send(("PING",)) == [[b"k", b"v"], *["OK"] * 9, "PONG"]
    assert client.send_undecoded(("BLPOP", "k", 0)) == b""
    for _ in range(11):
        client.send_undecoded(("SET", "a", "x" * 100_000))
    assert client.session.is_closing_now


def test_info_errorstats_preserves_non_ascii_error_codes(node: MemoryNode) -> None:
    node.call("EVAL", b"return redis.error_reply('\xff\xc3\xa4BAD text')", 0)
    assert b"errorstat_\xff\xc3\xa4BAD:count=1" in node.send_undecoded(["INFO", "errorstats"])
