"""INFO: sections, figures, rates."""

import pytest

from clustrio.node.dispatch.kernel import Kernel
from clustrio.node.dispatch.process import CpuTimes
from clustrio.node.dispatch.records import Certificate, Records
from clustrio.node.features.client_eviction import BASE_BYTES, client_bytes
from clustrio.node.observe.registry import InfoRegistry
from clustrio.node.observe.traffic import Traffic

from ..clustered import node_serving
from ..harness import MemoryNode, info

TITLES = (
    *("Server", "TLS", "Clients", "Memory", "Persistence", "Threads", "Stats"),
    *("Replication", "CPU", "Chores", "Modules"),
    *(
        "Commandstats",
        "Errorstats",
        "Latencystats",
        "Cluster",
        "Cluster Info",
        "Keyspace",
        "Keysizes",
    ),
)


def titles(node: MemoryNode, *sections: str) -> list[str]:
    text = node.call("INFO", *sections).decode()
    return [line[2:] for line in text.split("\r\n") if line.startswith("# ")]


#: "Hotkeys" is only shown when somebody asks for it.
ALL = [title for title in TITLES if title != "Hotkeys"]
LONG = ("Commandstats", "TLS", "Chores", "Latencystats", "Cluster Info", "Keysizes")
USUAL = [title for title in ALL if title not in LONG]


@pytest.mark.parametrize(
    ("asked", "shown"),
    [
        ((), USUAL),
        (("default",), USUAL),
        (("ALL",), ALL),
        (("everything",), ALL),
        (("keyspace", "Server"), ["Server", "Keyspace"]),
        (("module_list", "modules"), ["Modules"]),
        (
            ("default", "commandstats"),
            [title for title in ALL if title not in LONG[1:]],
        ),
        (("hotkeys",), ["Hotkeys"]),
        (("nope",), []),
        (("nope", "cpu"), ["CPU"]),
    ],
)
def test_sections(asked: tuple[str, ...], shown: list[str]) -> None:
    assert titles(MemoryNode(), *asked) == shown


def test_sections_are_divided_by_one_empty_line(node: MemoryNode) -> None:
    assert (
        node.call("INFO", "keyspace", "cluster")
        == b"# Cluster\r\ncluster_enabled:0\r\n\r\n# Keyspace\r\n"
    )
    assert node.receive(["INFO", "nope"]) == b"$0\r\n\r\n"
    node.call("HELLO", 3)
    assert node.receive(["INFO", "keyspace"]) == b"=16\r\ntxt:# Keyspace\r\n\r\n"


def test_a_session_may_ask_with_any_bytes() -> None:
    assert MemoryNode().call("INFO", b"\xff\x00") == b""


def test_key_statistics(node: MemoryNode) -> None:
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


def test_hits_misses_expired_and_errors(node: MemoryNode) -> None:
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
def test_command_statistics(observed: bool) -> None:
    """The same figures from the plain table and from the gate."""
    node = MemoryNode()
    node.observe(observed)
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


def test_latency_statistics_follow_the_configuration(node: MemoryNode) -> None:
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


def test_clients(node: MemoryNode) -> None:
    other = node.connect()
    other.session.output_bytes = 500
    waiting = node.connect()
    assert waiting.send(("BLPOP", "q", 10)) == []
    found = info(node, "clients")
    assert found["connected_clients"] == "3"
    assert found["blocked_clients"] == found["clients_in_timeout_table"] == "1"
    assert found["client_recent_max_output_buffer"] == "500"
    assert info(node, "stats")["total_connections_received"] == "3"
    assert info(node, "memory")["mem_clients_normal"] == str(3 * BASE_BYTES + 500)


def test_keys_that_are_waited_for() -> None:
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


def test_memory_grows_with_the_data_and_remembers_its_peak(node: MemoryNode) -> None:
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


def test_the_peak_is_noticed_between_two_questions(node: MemoryNode) -> None:
    node.call("SET", "big", b"x" * 1_000_000)
    node.advance(1000)
    node.tick()
    node.call("DEL", "big")
    assert int(info(node, "memory")["used_memory_peak"]) > 1_000_000


def test_rates_are_means_of_sixteen_samples(node: MemoryNode) -> None:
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
    # The one INFO has fallen among these eight samples of rest.
    assert info(node, "stats")["instantaneous_ops_per_sec"] == "50"


def test_ticks_that_come_often_take_no_more_samples(node: MemoryNode) -> None:
    node.call("PING")
    node.advance(100)
    node.tick()
    before = node.machine.parts[Traffic].commands_rate.per_second
    for _ in range(50):
        node.advance(1)
        node.tick()
    assert node.machine.parts[Traffic].commands_rate.per_second == before > 0


def test_traffic_of_clients_that_are_gone_still_counts(node: MemoryNode) -> None:
    other = node.connect()
    other.call("PING")
    node.machine.parts[Records].output_bytes = 7
    node.machine.clients.disconnect(other.session)
    found = info(node, "stats")
    request = len(b"*2\r\n$4\r\nINFO\r\n$5\r\nstats\r\n")
    assert int(found["total_net_input_bytes"]) == len(b"*1\r\n$4\r\nPING\r\n") + request
    assert found["total_net_output_bytes"] == "7"


def test_features_add_and_replace_fields(node: MemoryNode) -> None:
    node.machine.parts[InfoRegistry].add(
        "replication", lambda: [("role", "slave"), ("master_host", "h")]
    )
    found = info(node, "replication")
    assert next(iter(found)) == "role"
    assert found["role"] == "slave"
    assert list(found)[-1] == "master_host"


def test_the_server_section() -> None:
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
    assert found["run_id"] == node.machine.parts[Kernel].run_id.decode()


class Facts:
    main_thread_user_s = 2.0

    def cpu_times(self) -> CpuTimes:
        return CpuTimes(1.5, 2.5, 0.0, 0.0, 1.0, self.main_thread_user_s)


def test_how_busy_the_node_is() -> None:
    node, facts = MemoryNode(), Facts()
    node.process.cpu_times = facts.cpu_times
    assert info(node, "stats")["eventloop_duration_sum"] == "3000000"
    assert node.call("CONFIG", "RESETSTAT") == "OK"
    for _ in range(16):
        node.advance(100)
        facts.main_thread_user_s += 0.03125
        node.tick()
        node.machine.parts[Records].cycles += 2  # as passes over clients do
    found = info(node, "stats")
    assert found["eventloop_cycles"] == "48"
    assert found["eventloop_duration_sum"] == "500000"
    assert found["instantaneous_eventloop_cycles_per_sec"] == "28"
    assert found["instantaneous_eventloop_duration_usec"] == str(312_500 * 16 // 460)
    # Each command takes one microsecond here.
    assert int(found["eventloop_duration_cmd_sum"]) == 1


def test_facts_of_the_process_come_from_outside(node: MemoryNode) -> None:
    node.process.process_id, node.process.total_memory_bytes = 42, 2048
    node.process.resident_bytes, node.process.cpu_times = lambda: 5_000_000, Facts().cpu_times
    found = info(node)
    assert found["process_id"] == "42"
    assert found["used_memory_rss"] == "5000000"
    assert found["total_system_memory_human"] == "2.00K"
    assert found["used_cpu_sys"] == "1.500000"
    assert found["used_cpu_user_main_thread"] == "2.000000"


def test_what_clients_are_doing(node: MemoryNode) -> None:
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


def test_cluster_info_as_a_section() -> None:
    assert info(MemoryNode(), "cluster_info") == {}
    found = info(node_serving([1, 2]), "cluster_info")
    assert (found["cluster_state"], found["cluster_slots_assigned"]) == ("ok", "2")


def test_sizes_of_keys(node: MemoryNode) -> None:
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


def test_memory_of_keys() -> None:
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


def test_certificates_that_expire(node: MemoryNode) -> None:
    now_s = node.machine.clock.now_ms // 1000
    node.machine.parts[Records].note_certificates(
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


def test_the_zone_and_the_thread_of_a_node() -> None:
    node = MemoryNode(availability_zone="eu-1a")
    assert info(node, "server")["availability_zone"] == "eu-1a"
    assert info(node, "threads") == {"io_thread_0": "clients=1,reads=0,writes=0"}


def test_expired_fields_and_clients_over_a_limit() -> None:
    node = MemoryNode(client_query_buffer_limit="1mb")
    node.call("HSET", "h", "a", 1, "b", 2, "c", 3)
    node.call("HPEXPIRE", "h", 10, "FIELDS", 2, "a", "b")
    node.advance(20)
    assert node.call("HGETALL", "h") == [b"c", b"3"]
    greedy = node.connect()
    greedy.machine.receive(greedy.session, b"*2\r\n$4\r\nECHO\r\n$9000000\r\n" + b"x" * 1_100_000)
    exact = node.connect()
    request = b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1048576\r\n" + b"x" * 1048576 + b"\r\n"
    for start in range(0, len(request), 65536):
        assert exact.machine.receive(exact.session, request[start : start + 65536]) == b""
    assert node.call("EXISTS", "k") == 0
    found = info(node, "stats")
    assert found["expired_subkeys"] == "2"
    assert found["client_query_buffer_limit_disconnections"] == "2"
    node.call("CONFIG", "RESETSTAT")
    assert info(node, "stats")["expired_subkeys"] == "0"


def test_input_of_blocked_clients_is_limited() -> None:
    node = MemoryNode(client_query_buffer_limit="1mb")
    client = node.connect()
    assert client.receive(("BLPOP", "k", 0)) == b""
    for _ in range(9):
        assert client.receive(("SET", "a", "x" * 100_000)) == b""
    assert client_bytes(client.session) > 900_000
    assert node.call("RPUSH", "k", "v") == 1
    assert client.send(("PING",)) == [[b"k", b"v"], *["OK"] * 9, "PONG"]
    assert client.receive(("BLPOP", "k", 0)) == b""
    for _ in range(11):
        client.receive(("SET", "a", "x" * 100_000))
    assert client.session.close_now


def test_error_codes_keep_their_bytes(node: MemoryNode) -> None:
    node.call("EVAL", b"return redis.error_reply('\xff\xc3\xa4BAD text')", 0)
    assert b"errorstat_\xff\xc3\xa4BAD:count=1" in node.receive(["INFO", "errorstats"])
