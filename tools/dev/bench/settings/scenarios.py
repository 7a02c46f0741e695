"""The requests that the `settings` section and the instruction counts measure."""

from collections.abc import Mapping
from enum import Enum, auto
from typing import Final

from attrs import field, frozen

from clustrio.slots.hashing import key_slot
from clustrio.tools.common.wire import encode


class Peer(Enum):
    """The second node of the cluster. The first is a primary with nearly all slots."""

    #: It owns `AWAY_SLOT` and `IMPORTING_SLOT`, and is the target of `MIGRATING_SLOT`.
    PRIMARY = auto()
    REPLICA = auto()
    TLS_REPLICA = auto()


AWAY_SLOT, IMPORTING_SLOT, MIGRATING_SLOT = map(key_slot, (b"away", b"in", b"out"))
#: The numbers that replace `#` in requests. `key:#` is never in one of the special slots.
KEY_NUMBERS: Final = [
    number
    for number in range(10_000, 20_000)
    if key_slot(b"key:%d" % number) not in (AWAY_SLOT, IMPORTING_SLOT, MIGRATING_SLOT)
]
_LIBRARY: Final = (
    "#!lua name=bench\n"
    "redis.register_function('get', function(keys) return redis.call('GET', keys[1]) end)"
)
#: Every node gets the user, and every primary the function.
CREATE_USER: Final = ("ACL", "SETUSER", "app", "on", ">secret", "~key:*", "+@all", "-@admin")
LOAD_FUNCTION: Final = ("FUNCTION", "LOAD", "REPLACE", _LIBRARY)
LOG_IN: Final = "HELLO 3 AUTH app secret|CLIENT SETINFO LIB-NAME bench"
_OK: Final = "+OK\r\n"
_VALUE = "v" * 64
_LARGE_VALUE = "v" * 1024
_GET: Final = ("GET key:#", f"$64\r\n{_VALUE}\r\n")
_SET: Final = (f"SET key:# {_VALUE}", _OK)
_TAGGED_SET: Final = (f"SET {{jobs}}:# {_VALUE}", _OK)
_MIN_REPLICAS: Final = {"min-replicas-to-write": "1"}
_CACHE: Final = {"maxmemory": "2gb", "maxmemory-policy": "allkeys-lru"}


@frozen(eq=False)
class Scenario:
    """Requests and the state in which they run. Several requests are separated by `|`."""

    name: str
    requests: str
    #: The expected replies. `#` is the number in the requests, and `PEER` is the peer's port.
    replies: str
    #: Every eleventh time, these requests and replies are used instead.
    occasionally: tuple[str, str] | None = None
    #: Creates the data, once for each number.
    fill: str = _SET[0]
    config: Mapping[str, str] = field(factory=dict)
    #: What each client sends first, and what one other client sends.
    greeting: str = ""
    other_client: str = ""
    #: What a second client sends to wake each blocked client.
    waker: str = ""
    peer: Peer = Peer.PRIMARY
    is_sent_to_peer: bool = False
    is_measured_on_peer: bool = False
    uses_tls: bool = False
    pipeline_depths: tuple[int, ...] = (1, 16)

    def exchange(self, index: int) -> tuple[str, str]:
        """Return the requests and replies at a position in a client's sequence."""
        if self.occasionally is not None and index % 11 == 10:
            return self.occasionally
        return self.requests, self.replies


def encode_requests(requests: str, number: int = 0) -> bytes:
    """Encode the requests of a scenario for one of `KEY_NUMBERS`."""
    return encode(*map(str.split, filter(None, requests.replace("#", str(number)).split("|"))))


PRODUCTION_WORKLOAD: Final = Scenario(
    "The production workload",
    "GET key:#",
    f"$1024\r\n{_LARGE_VALUE}\r\n",
    occasionally=(f"SET key:# {_LARGE_VALUE} EX 3600", _OK),
    fill=f"SET key:# {_LARGE_VALUE}",
    config={"appendonly": "yes", **_CACHE, **_MIN_REPLICAS},
    greeting="AUTH app secret",
    peer=Peer.TLS_REPLICA,
    uses_tls=True,
)
SCENARIOS: Final = (
    Scenario("GET with the defaults", *_GET),
    PRODUCTION_WORKLOAD,
    Scenario(
        "GET on a replica",
        *_GET,
        greeting="READONLY",
        peer=Peer.REPLICA,
        is_sent_to_peer=True,
        is_measured_on_peer=True,
    ),
    Scenario("GET with `min-replicas-to-write`", *_GET, config=_MIN_REPLICAS, peer=Peer.REPLICA),
    Scenario("SET with `min-replicas-to-write`", *_SET, config=_MIN_REPLICAS, peer=Peer.REPLICA),
    Scenario("GET with an ACL key pattern", *_GET, greeting="AUTH app secret"),
    Scenario("GET over TLS", *_GET, peer=Peer.TLS_REPLICA, uses_tls=True),
    Scenario("SET with a TLS replica", *_SET, peer=Peer.TLS_REPLICA),
    Scenario(
        "SET EX in pipelines of 2,000, with an AOF",
        f"{_SET[0]} EX 3600",
        _OK,
        config={"appendonly": "yes"},
        pipeline_depths=(2000,),
    ),
    Scenario("A MOVED reply", "GET {away}:#", f"-MOVED {AWAY_SLOT} 127.0.0.1:PEER\r\n"),
    Scenario("An ASK reply", "GET {out}:#", f"-ASK {MIGRATING_SLOT} 127.0.0.1:PEER\r\n"),
    Scenario("GET in a migrating slot", "GET {out}:#", _GET[1], fill=f"SET {{out}}:# {_VALUE}"),
    Scenario("ASKING and GET in an importing slot", "ASKING|GET {in}:#", f"{_OK}$-1\r\n"),
    Scenario("GET with client tracking", *_GET, greeting="HELLO 3|CLIENT TRACKING ON"),
    Scenario(
        "SET while another prefix is tracked",
        *_SET,
        other_client="HELLO 3|CLIENT TRACKING ON BCAST PREFIX other:",
    ),
    Scenario(
        "SET with expiration events",
        *_SET,
        config={"notify-keyspace-events": "Ex"},
        other_client="SUBSCRIBE __keyevent@0__:expired",
    ),
    Scenario(
        "SET in a slot with a blocked client", *_TAGGED_SET, other_client="PING|BLPOP {jobs} 0"
    ),
    Scenario("SET in a slot with a watched key", *_TAGGED_SET, other_client="WATCH {jobs}"),
    Scenario(
        "MULTI, INCRBY, EXPIRE, EXEC on a replica",
        "MULTI|INCRBY key:# 0|EXPIRE key:# 3600|EXEC",
        f"{_OK}+QUEUED\r\n+QUEUED\r\n*2\r\n:0\r\n:1\r\n",
        fill="SET key:# 0",
        peer=Peer.REPLICA,
        is_measured_on_peer=True,
    ),
    Scenario("FCALL of one line", "FCALL get 1 key:#", _GET[1]),
    Scenario(
        "BLPOP that RPUSH wakes",
        "BLPOP {jobs}:# 0",
        "*2\r\n$12\r\n{jobs}:#\r\n$3\r\njob\r\n",
        waker="RPUSH {jobs}:# job",
        pipeline_depths=(1,),
    ),
    Scenario(
        "WATCH, MULTI, SET, EXEC",
        f"WATCH key:#|MULTI|{_SET[0]}|EXEC",
        f"{_OK}{_OK}+QUEUED\r\n*1\r\n{_OK}",
    ),
)

_HASH: Final = "HSET key:# " + " ".join(f"field{each} value{each}" for each in range(8))
_SORTED_SET: Final = "ZADD key:# " + " ".join(f"{each} member{each}" for each in range(8))
#: The write that creates each key, and the request that saves or loads all keys.
RECOVERY_STEPS: Final = {
    "Save a hash of 8 fields": (_HASH, "SAVE"),
    "Load a hash of 8 fields": (_HASH, "DEBUG RELOAD NOSAVE"),
    "Save a sorted set of 8 members": (_SORTED_SET, "SAVE"),
    "Load a sorted set of 8 members": (_SORTED_SET, "DEBUG RELOAD NOSAVE"),
    "Replay a SET from the AOF": (_SET[0], "DEBUG LOADAOF"),
}
