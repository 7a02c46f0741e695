"""The test client, and what the nodes have counted, read from their replies to INFO."""

import pytest
import trio
import trio.testing

from clustrio.tools.laboratory.control.prober import (
    Counters,
    Prober,
    behind_of,
    counters_of,
    hot_keys_of,
)

REPLY = """# Stats\r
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


def test_only_peoples_own_requests_count() -> None:
    assert counters_of(REPLY) == Counters(requests=40, hits=30, misses=10, keys=7)
    assert counters_of("") == Counters()


def test_what_replicas_lack_is_known_to_their_primary() -> None:
    assert behind_of(REPLY) == {7004: 100, 7005: 0}
    assert behind_of("") == {}


def test_hot_keys_have_their_share_of_the_requests() -> None:
    text = "# Hotkeys\r\nhotkey_0:share=0.5000,key=b\r\nhotkey_1:share=0.2500,key=a\\xff\r\n"
    assert hot_keys_of(text) == [("b", 0.5), ("a\\xff", 0.25)]
    assert hot_keys_of("") == []


async def test_it_asks_often_only_while_something_happens(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: trio.testing.MockClock
) -> None:
    async def answer(self: Prober, client: object) -> str:
        return "OK"

    monkeypatch.setattr(Prober, "_answer", answer)
    client = Prober([7001])

    async def count(seconds: int) -> int:
        with trio.move_on_after(seconds):
            await client.run()
        return int(str(client.report()["ok"]))

    assert 50 <= await count(10) <= 80
    client.speed_up()
    assert await count(4) >= 400
    assert client.is_calm is False
    assert await count(20) <= 300
    assert client.is_calm
