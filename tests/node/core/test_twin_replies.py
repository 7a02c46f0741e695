"""List and sorted set commands return the same replies in both cores, for all collection sizes."""

import os
import subprocess
import sys
from random import Random

import pytest

from clustrio.node import core
from clustrio.node.core.types import zsets

from ...support.memory_node import MemoryNode
from .scans import scan_step

pytestmark = pytest.mark.skipif(not core.IS_COMPILED, reason="there is no compiled core")

#: Requests with l for a list, v for an element, i for an index, and w for an end.
_LIST_TEMPLATES = """
    LPUSH l v|RPUSH l v|LPUSH l v v v|RPUSH l v v v v v|LPOP l|RPOP l|LPOP l i|RPOP l i|LLEN l
    LRANGE l i i|LRANGE l 0 -1|LINDEX l i|LINDEX l i|LSET l i v|LSET l i v|LINSERT l BEFORE v v
    LINSERT l AFTER v v|LREM l i v|LREM l 0 v|LREM l 1 v|LREM l -1 v|LTRIM l i i|LTRIM l 1 -2
    LPOS l v|LPOS l v RANK i|LPOS l v COUNT 0|LPOS l v COUNT 2 RANK -1 MAXLEN i|LMOVE l l w w
    LMOVE l l w w|RPOPLPUSH l l|LMPOP 2 l l w COUNT 2|COPY l l
    LMOVEM l l w w COUNT 3 OBO|LMOVEM l l w w EXACTLY 2 BULK|LPUSHX l v|RPUSHX l v|DEBUG RELOAD
    OBJECT ENCODING l|OBJECT ENCODING l|SORT l ALPHA LIMIT 0 3|DEBUG DIGEST-VALUE l|DEL l
    EVAL return(redis.call('lrange',KEYS[1],0,3)) 1 l
    EVAL return(redis.call('blpop',KEYS[1],KEYS[2],1)) 2 l l
"""
#: Requests with z for a sorted set, e for one of equal scores, n for a plain set, g for positions,
#: m for a member, s for a score, b for a bound, i for a rank, t for a lexicographical bound, d for
#: degrees, and r for a radius.
_ZSET_TEMPLATES = """
    ZADD z s m|ZADD z s m|ZADD z s m s m s m|ZADD z s m s m s m s m s m s m s m s m s m s m s m s m
    ZADD z NX s m|ZADD z XX CH s m s m|ZADD z GT s m|ZADD z LT CH s m s m|ZADD z INCR s m
    ZINCRBY z s m|ZADD z XX GT INCR s m|ZADD z NX INCR s m|ZADD z NX XX s m|ZADD z NX GT s m
    ZADD z s|ZADD z x m|ZREM z m|ZREM z m m m m m m m m|ZCARD z|ZSCORE z m|ZMSCORE z m m|ZRANK z m
    ZREVRANK z m WITHSCORE|ZRANK z m nope|ZRANGE z i i|ZRANGE z i i REV WITHSCORES
    ZRANGE z 0 -1 WITHSCORES|ZREVRANGE z i i|ZRANGE z b b BYSCORE
    ZRANGE z b b BYSCORE REV LIMIT i i|ZRANGE e t t BYLEX|ZRANGE e t t BYLEX REV
    ZRANGEBYSCORE z b b WITHSCORES LIMIT i i|ZREVRANGEBYSCORE z b b|ZRANGEBYLEX e t t LIMIT i i
    ZREVRANGEBYLEX e t t|ZCOUNT z b b|ZLEXCOUNT e t t|ZADD e 0 m 0 m 0 m|ZADD e 0 m|ZPOPMIN z
    ZPOPMAX z|ZPOPMIN z i|ZPOPMAX z i|ZREMRANGEBYRANK z i i|ZREMRANGEBYSCORE z b b
    ZREMRANGEBYLEX e t t|ZRANGESTORE z z i i|ZRANGESTORE z z b b BYSCORE REV LIMIT 1 200
    ZMPOP 2 z z MIN COUNT i|ZMPOP 1 z MAX|ZMOVE z z MIN COUNT 40|ZMOVE z z BYSCORE b b
    ZMOVEMEMBER z z NX MEMBERS 3 m m m|COPY z z REPLACE|ZUNIONSTORE z 2 z z|ZDIFFSTORE z 2 z z
    ZINTER 2 z z WITHSCORES|OBJECT ENCODING z|OBJECT ENCODING z|DEBUG DIGEST-VALUE z|DEBUG RELOAD
    SORT z BY nosort LIMIT 0 3|DEL z|HELLO 3|HELLO 2
    EVAL return(redis.call('zrange',KEYS[1],0,3,'withscores')) 1 z
    EVAL return(redis.call('bzpopmin',KEYS[1],KEYS[2],1)) 2 z z
    EVAL return(redis.call('bzmpop',0,1,KEYS[1],'MAX')) 1 z
    ZUNION 3 z e z WEIGHTS s s 1 AGGREGATE SUM WITHSCORES|ZUNIONSTORE z 2 z n AGGREGATE MIN
    ZUNIONSTORE z 2 n z WEIGHTS -1 s AGGREGATE MAX|ZINTER 2 z e WEIGHTS s s AGGREGATE MAX WITHSCORES
    ZINTERSTORE z 3 z e n AGGREGATE COUNT|ZINTER 2 n z WITHSCORES|ZDIFF 2 z n WITHSCORES
    ZINTERCARD 2 z e LIMIT i|ZUNION 1 z AGGREGATE AVG|ZUNION 1 z WEIGHTS x|ZUNION 2 z|ZUNION 0 z
    SADD n i i m|SADD n i i i i|SREM n m
    GEOADD g d d m d d m d d m|GEOADD g d d m|GEOPOS g m m|GEOHASH g m m|GEODIST g m m km|GEOPOS z m
    GEOSEARCH g FROMLONLAT d d BYRADIUS r km ASC WITHDIST WITHHASH WITHCOORD
    GEOSEARCH g FROMMEMBER m BYBOX r r mi DESC WITHDIST|GEOSEARCH g BYBOX r r ft FROMLONLAT d d
    GEOSEARCH g FROMMEMBER m BYRADIUS r m COUNT 3|GEORADIUS g d d r km COUNT 2 ANY WITHCOORD
    GEOSEARCH g BYPOLYGON 4 d d d d d d d d WITHDIST|GEORADIUSBYMEMBER g m r km STOREDIST z
    GEOSEARCHSTORE z g FROMLONLAT d d BYRADIUS r km STOREDIST|GEORADIUS g d d r km WITHDIST STORE z
    GEOSEARCH g FROMLONLAT d d FROMMEMBER m|GEOSEARCH g BYRADIUS r yd FROMLONLAT d d ANY
    GEORADIUS z d d r km WITHHASH
"""
_SIZES = (0, 1, 62, 63, 64, 125, 126, 900, 4070, 4080, 5000, 9000)
_SCORES = (b"0", b"-0", b"1", b"inf", b"-inf", b"1e300", b"0.1", b"-2.50", b"1700000000.1234567")


def _random_arg(placeholder: str, rng: Random, texts: list[bytes]) -> bytes:
    match placeholder:
        case "l":
            return b"list%d" % rng.randrange(3)
        case "z":
            return b"zset%d" % rng.randrange(3)
        case "e":
            return b"equal%d" % rng.randrange(2)
        case "v" | "m":
            return rng.choice(texts)
        case "i":
            return b"%d" % rng.choice((0, 1, -1, 3, 40, rng.randrange(-900, 900)))
        case "w":
            return rng.choice((b"LEFT", b"RIGHT"))
        case "s" | "b":
            score = rng.choice((*_SCORES, b"%d" % rng.randrange(400), b"%d" % rng.randrange(400)))
            return b"(" * (placeholder == "b" and rng.random() < 0.3) + score
        case "t":
            return rng.choice((b"-", b"+", b"x", b"[" + rng.choice(texts), b"(5", b"[2"))
        case "n":
            return b"numbers%d" % rng.randrange(2)
        case "g":
            return b"geo"
        case "d":
            return rng.choice((b"0", b"-85", b"85.05", b"%.6f" % rng.uniform(-90, 90)))
        case "r":
            return rng.choice((b"0", b"1e300", b"%.3f" % 10 ** rng.uniform(0, 5)))
    return placeholder.encode()


def _node_with_lists(rng: Random) -> tuple[MemoryNode, list[bytes]]:
    node = MemoryNode(list_max_listpack_size=rng.choice((-2, -1, 4, 100)))
    numbers = [b"%d" % (sign * 2**bits) for bits in (0, 7, 12, 15, 23, 31, 62) for sign in (-1, 1)]
    texts = [bytes([rng.randrange(256)]) * size for size in _SIZES]
    elements = rng.choice(([*numbers, b"007", b"-0"], numbers[:3] + texts, texts))
    node.call("RPUSH", "list0", *rng.choices(elements, k=rng.choice((1, 30, 800))))
    return node, elements


def _node_with_zsets(rng: Random) -> tuple[MemoryNode, list[bytes]]:
    node = MemoryNode(
        zset_max_listpack_entries=rng.choice((128, 4, 600)), enable_debug_command="yes"
    )
    members = [b"%d" % number for number in range(rng.choice((12, 140, 1500)))]
    members += [b"", b"\0\xff", b"y" * 65, b"long" * 80, b"long" * 5000]
    scores = [arg for member in members for arg in (rng.randrange(300), member)]
    node.call("ZADD", "zset0", *scores)
    node.call("ZADD", "equal0", *(arg for member in members[::2] for arg in (0, member)))
    return node, members


def _transcript(seed: int) -> list[str]:
    """Run random requests and return them with their replies. Every third seed tests lists, and the
    others test sorted sets.
    """
    rng = Random(seed)
    node, texts = (_node_with_zsets if seed % 3 else _node_with_lists)(rng)
    text = _ZSET_TEMPLATES if seed % 3 else _LIST_TEMPLATES
    requests = [line.split() for line in text.replace("\n", "|").split("|") if line.strip()]
    lines = []
    for _ in range(350):
        args = [_random_arg(placeholder, rng, texts) for placeholder in rng.choice(requests)]
        lines.append(f"{args!r:.300}: {node.call(*args)!r}")
        node.machine.keyspace.database(0).defrag_some(1 << 40, True)
    return lines


@pytest.mark.slow
def test_list_and_zset_replies_are_identical_in_both_cores() -> None:
    seeds = range(14)
    process = subprocess.run(
        [sys.executable, "-m", "clustrio.tests.node.core.test_twin_replies", *map(str, seeds)],
        capture_output=True,
        text=True,
        check=True,
        env={**os.environ, "CLUSTRIO_PURE": "1"},
    )
    expected = process.stdout.splitlines()
    found = [line for seed in seeds for line in _transcript(seed)]
    for number, (one, other) in enumerate(zip(found, expected, strict=True)):
        assert one == other, found[max(number - 5, 0) : number]


@pytest.mark.parametrize("size", [50, 700])
def test_zset_scan_returns_all_stable_members_when_core_changes(seed: int, size: int) -> None:
    rng = Random(f"{seed} scan")
    members = {b"member %d" % number: 1.0 for number in range(size)}
    node = MemoryNode()
    cursor = 0
    seen = set[bytes]()
    while True:
        others = {b"%d" % rng.randrange(10**6): 2.0 for _ in range(rng.choice((0, 40, 1000)))}
        kind = rng.choice((core.ZSetValue, zsets.ZSetValue))
        cursor, some = scan_step(node, kind({**members, **others}), cursor, 10)
        seen.update(some)
        if not cursor:
            break
    assert seen >= set(members)


if __name__ == "__main__":
    for argument in sys.argv[1:]:
        print("\n".join(_transcript(int(argument))))
