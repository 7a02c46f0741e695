"""The probing client, and the parsers for the nodes' INFO statistics."""

import pytest
import trio
import trio.testing

from clustrio.tools.up.control.prober import (
    Prober,
    RequestCounters,
    parse_counters,
    parse_hot_keys,
    parse_replica_lags,
)

INFO_REPLY = """# Stats\r
total_commands_processed:999\r
keyspace_hits:30\r
keyspace_misses:10\r
# Commandstats\r
cmdstat_get:calls=40,usec=80,usec_per_call=2.00,rejected_calls=0,failed_calls=0\r
cmdstat_watch:calls=500,usec=80,usec_per_call=2.00,rejected_calls=0,failed_calls=0\r
cmdstat_cluster|nodes:calls=5,usec=80,usec_per_call=2.00,rejected_calls=0,failed_calls=0\r
# Keyspace\r
db0:keys=7,expires=0,avg_ttl=0\r
# Replication\r
role:master\r
slave0:ip=127.0.0.1,port=7004,state=online,offset=900,lag=0\r
slave1:ip=127.0.0.1,port=7005,state=online,offset=1000,lag=1\r
master_repl_offset:1000\r
"""


def test_prober_counters_exclude_requests_sent_by_tools() -> None:
    assert parse_counters(INFO_REPLY) == RequestCounters(
        requests=40, hits=30, misses=10, key_count=7
    )
    assert parse_counters("") == RequestCounters()


def test_prober_computes_replica_lag_from_info_of_primary() -> None:
    assert parse_replica_lags(INFO_REPLY) == {7004: 100, 7005: 0}
    assert parse_replica_lags("") == {}


def test_prober_parses_hot_keys_with_request_share() -> None:
    text = "# Hotkeys\r\nhotkey_0:share=0.5000,key=b\r\nhotkey_1:share=0.2500,key=a\\xff\r\n"
    assert parse_hot_keys(text) == [("b", 0.5), ("a\\xff", 0.25)]
    assert parse_hot_keys("") == []


async def test_prober_raises_request_rate_temporarily_after_speed_up(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    async def answer(self: Prober, client: object) -> str:
        return "OK"

    monkeypatch.setattr(Prober, "_send_probe", answer)
    client = Prober([7001])

    async def count(seconds: int) -> int:
        with trio.move_on_after(seconds):
            await client.run()
        return int(str(client.take_stats_event()["ok"]))

    assert 50 <= await count(10) <= 80
    client.use_active_rate()
    assert await count(4) >= 400
    assert client.is_idle is False
    assert await count(20) <= 300
    assert client.is_idle
