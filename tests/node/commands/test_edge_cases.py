"""Test unusual requests against replies recorded from Redis, so that no Redis server is needed."""

import shlex

import pytest

from ...support.memory_node import MemoryNode
from ...support.reply_tables import assert_replies

EDGE_CASE_DIALOGUES = {
    "keys": """
SET k v EX 100
GETEX k EX 0                        -> -ERR invalid expire time in 'getex' command
GETEX k PERSIST                     -> v
TTL k                               -> -1
COPY k other DB 9999999999          -> -ERR value is...
SWAPDB 0 x                          -> -ERR invalid second DB index
SWAPDB 0 99                         -> -ERR DB index is out of range
FLUSHDB SOON                        -> -ERR syntax error
DELEX k IFSAME v                    -> -ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE
MSETEX 0 k v                        -> -ERR invalid numkeys value
MSETEX 2 k v                        -> -ERR wrong number of key-value pairs
GETEX k PXAT 1                      -> v
DBSIZE                              -> 0
""",
    "options after the fields": """
HSETEX h FIELDS 2 f v EX w EX 100   -> 1
HSETEX h FIELDS 1 f x PX 5 FNX      -> 0
HSETEX h FXX FIELDS 1 f x KEEPTTL   -> 1
HSETEX h EX 1 FIELDS 1 f v PX 1     -> -ERR Only one of...
HSETEX h FIELDS 1 f v EX            -> -ERR missing expire time
HSETEX h FIELDS 1 f v g w           -> -ERR unknown argument: g
HSETEX h FIELDS 1 f v FIELDS 1 g w  -> -ERR ...
HTTL h FIELDS 2 f EX                -> [100, 100]
HGETEX h FIELDS 1 f EX 200          -> [x]
HTTL h FIELDS 2 f EX                -> [200, 100]
HGETEX h FIELDS 1 f PERSIST         -> [x]
HGETEX h FIELDS 1 f EX              -> -ERR missing expire time
HGETEX h FIELDS 1 f g               -> -ERR ...
HGETEX h EX 1 FIELDS 1 f EX 1       -> -ERR ...
HEXPIRE h 300 FIELDS 2 f EX NX      -> [1, 0]
HPEXPIRE h 400000 GT GT FIELDS 1 f GT -> [1]
HEXPIRE h 1 FIELDS 1 NX             -> [-2]
HEXPIRE h 1 NX FIELDS 1 f XX        -> -ERR ...
HEXPIRE h 1 FIELDS 1 f g            -> -ERR ...
HTTL h FIELDS 2 f EX                -> [400, 100]
HTTL h FIELDS 1 f NX                -> -ERR ...
""",
    "the ends of ranges": """
ZADD z 1 a
ZRANGEBYSCORE z 0 1 LIMIT -9223372036854775808 1 -> []
GEOADD g 1 1 a
GEOSEARCH g FROMLONLAT 50 50 BYRADIUS 1 m ASC -> []
SORT none                           -> []
XADD s 1 a 1
XGROUP CREATE s g $
XSETID s 1 ENTRIESADDED 9223372036854775807
XGROUP SETID s g $ ENTRIESREAD 9223372036854775807
XADD s 2 a 1
XREADGROUP GROUP g c STREAMS s >
XINFO GROUPS s -> [[name, g, consumers, 1, pending, 1, last-delivered-id, 2-0, \
entries-read, 9223372036854775807, lag, 0]]
""",
    "numbers": """
INCREX n BYINT 7 UBOUND 5           -> [0, 0]
INCREX n BYINT 7 UBOUND 5 SATURATE  -> [5, 5]
INCREX n BYFLOAT 0.5 UBOUND 5       -> [5, 0]
INCREX n BYFLOAT 1 LBOUND 2 UBOUND 1 -> -ERR LBOUND can't be greater than UBOUND
INCREX n BYFLOAT 0.5 UBOUND inf     -> [5.5, 0.5]
INCRBYFLOAT n -5.5                  -> 0
INCRBYFLOAT n 0x0p0                 -> 0
INCRBYFLOAT n inf                   -> -ERR increment would produce NaN or Infinity
INCRBYFLOAT n 1e9999                -> -ERR value is not a valid float
ZADD z 1e-999 m                     -> -ERR value is not a valid float
ZADD z 0x1p9999 m                   -> -ERR value is not a valid float
ZADD z 0x1p-9999 m                  -> -ERR value is not a valid float
""",
    "sorted sets": """
ZRANDMEMBER z 2                     -> []
ZADD z NX XX 1 a                    -> -ERR XX and NX options at the same time are not compatible
ZADD z 1 a inf b
ZADD z INCR -inf b                  -> -ERR resulting score is not a number (NaN)
ZRANK z b WITHSCORE                 -> [1, inf]
ZREVRANK z a WITHSCORE              -> [1, 1]
ZRANK z a WITHSCORES                -> -ERR syntax error
ZRANK z a WITHSCORE x               -> -ERR wrong number of arguments for 'zrank' command
ZRANDMEMBER z 1 WITHSCORE           -> -ERR syntax error
ZRANDMEMBER z -9223372036854775807 WITHSCORES -> -ERR value is out of range
ZREM z b
HELLO 3
ZRANDMEMBER z -2 WITHSCORES         -> [[a, 1.0], [a, 1.0]]
""",
    "claims of deleted entries": """
XADD s 1 f a
XADD s 2 f b
XADD s 3 f c
XGROUP CREATE s g 0
XREADGROUP GROUP g ann STREAMS s >
XADD s 4 f d
XDEL s 1 2
XCLAIM s g bob 0 3 IDLE x           -> -ERR Invalid IDLE option argument for XCLAIM
XAUTOCLAIM s g bob x 0              -> -ERR Invalid min-idle-time argument for XAUTOCLAIM
XCLAIM s g bob 0 1 4                -> []
XAUTOCLAIM s g bob 0 0              -> [0-0, [[3-0, [f, c]]], [2-0]]
XPENDING s g                        -> [1, 3-0, 3-0, [[bob, 1]]]
XNACK s g LOUD IDS 1 3              -> -ERR ...
XNACK s g FAIL IDS 2 3              -> -ERR ...
XNACK s g FAIL RETRYCOUNT 1 FORCE FORCE -> -ERR ...
XNACK s g FAIL RETRYCOUNT 6 IDS 1 3 FORCE -> 1
XNACK s g FAIL IDS 1 3 RETRYCOUNT 7 -> 1
XPENDING s g - + 9                  -> [[3-0, , -1, 7]]
""",
    "hyperloglogs": """
PFADD a x y z
PFADD b z w
PFMERGE both a b
PFCOUNT both                        -> 4
PFCOUNT both                        -> 4
PFDEBUG ENCODING both               -> sparse
PFDEBUG TODENSE b                   -> 1
PFDEBUG DECODE b                    -> -ERR HLL encoding is not sparse
PFMERGE a b
PFDEBUG ENCODING a                  -> dense
PFCOUNT a                           -> 4
PFADD one x
PFDEBUG DECODE one                  -> Z:16374 v:2,1 z:9
""",
}
INVALID_ACL_RULES = {
    "allkeys ~a": "Adding a pattern after the * pattern (or the 'allkeys' flag)",
    "allchannels &a": "Adding a pattern after the * pattern (or the 'allchannels' flag)",
    "'~a b'": "Syntax error",
    "'&a b'": "Syntax error",
    "%X~a": "Syntax error",
    "%": "Syntax error",
    "+get|": "Syntax error",
    "+@none": "Unknown command or category name in ACL",
    "+none|a": "Unknown command or category name in ACL",
    "+config|get|a": "Allowing first-arg of a subcommand is not supported",
    "db=x": "Syntax error",
    "db=99999999999": "The provided database ID is out of range",
}


@pytest.mark.parametrize("name", EDGE_CASE_DIALOGUES)
def test_edge_case_requests_return_same_replies_as_redis(name: str) -> None:
    assert_replies(MemoryNode(enable_debug_command="yes"), EDGE_CASE_DIALOGUES[name])


def test_acl_setuser_reports_invalid_rule_and_creates_no_user() -> None:
    node = MemoryNode()
    for rules, problem in INVALID_ACL_RULES.items():
        args = shlex.split(rules)
        expected = f"ERR Error in ACL SETUSER modifier '{args[-1]}': {problem}"
        assert node.call("ACL", "SETUSER", "bob", *args).startswith(expected)
    assert node.call("ACL", "USERS") == [b"default"]


def test_pubsub_channels_lists_only_channels_with_subscribers() -> None:
    node = MemoryNode()
    subscriber = node.connect()
    subscriber.send(["SUBSCRIBE", "news", "sport"], ["SSUBSCRIBE", "part"], ["PSUBSCRIBE", "n*"])
    assert_replies(
        node,
        """
        PUBSUB CHANNELS n*           -> [news]
        PUBSUB CHANNELS n* s*        -> -ERR unknown subcommand or wrong number of arguments...
        PUBSUB SHARDCHANNELS         -> [part]
        PUBSUB SHARDNUMSUB part news -> [part, 1, news, 0]
        PUBSUB NUMPAT                -> 1
        """,
    )
    assert subscriber.call("UNSUBSCRIBE", "news") == [b"unsubscribe", b"news", 2]
    assert subscriber.call("SUNSUBSCRIBE") == [b"sunsubscribe", b"part", 0]
    assert node.send(["PUBSUB", "CHANNELS"], ["PUBSUB", "SHARDCHANNELS"]) == [[b"sport"], []]


def test_zrandmember_with_large_count_returns_distinct_random_members() -> None:
    node = MemoryNode()
    node.call("ZADD", "z", *(number for number in range(300) for _ in range(2)))
    picks = [node.call("ZRANDMEMBER", "z", 250) for _ in range(2)]
    assert [len(set(each)) for each in picks] == [250, 250]
    assert set(picks[0]) != set(picks[1])
