"""Differential tests of vector sets: Clustrio and Redis 8.8 return the same replies, apart from
rounding.
"""

import struct
from collections.abc import Iterator, Sequence
from math import isclose
from random import Random

import pytest

from clustrio.tools.dev.server_process import ServerProcess

from ....support.engines import REDIS_8_8
from ....support.raw import RawClient, Reply
from ....support.servers import client_of, start_clustrio

pytestmark = [pytest.mark.redis_model, pytest.mark.slow]

_ATTRIBUTES = (
    '{"x":1,"y":2,"s":"a","n":null,"t":true,"f":false,"l":[1,"a",true],"m":[1,[2]],"o":{"x":1},'
    '"a-b":3,"esc":"a\\"b","u":"é","big":12345678901234567890,"fl":0.1}'
)
_VADD_PREFIX = "VADD f VALUES 2 1 0 a SETATTR"
_VSIM_FILTER_PREFIX = "VSIM f ELE a FILTER"
#: {f:1,2} is a vector with these numbers.
_REQUESTS = """
    VADD v VALUES 3 1 2 3 a
    VADD v VALUES 3 1 2 3 a
    VADD v FP32 {f:1,2,3.5} b SETATTR {"x":1}
    VADD v VALUES 3 0 0 0 z
    VADD v VALUES 3 -1 0.5 0 c NOQUANT
    VADD v VALUES 3 -1 0.5 0 c BIN
    VADD v VALUES 3 -1 0.5 0 c q8 CAS EF 10 M 16
    VADD v VALUES 3 -1 0.5 0 c M 8
    VADD v VALUES 2 -1 0.5 c
    VADD v REDUCE 2 VALUES 3 -1 0.5 0 c
    VADD v FP32 abc c
    VADD v VALUES 0 c d
    VADD v VALUES -1 c d
    VADD v VALUES x c d
    VADD v VALUES 3 nan 1 2 c
    VADD v VALUES 3 x 1 2 c
    VADD v VALUES 3 1 1 c
    VADD v VALUES 3 1 1 2 c HUH
    VADD v VALUES 3 1 1 2 c EF
    VADD v VALUES 3 1 1 2 c EF 0
    VADD v VALUES 3 1 1 2 c EF 1000001
    VADD v VALUES 3 1 1 2 c M 3
    VADD v VALUES 3 1 1 2 c M 4097
    VADD v VALUES 3 1 1 2 b
    VGETATTR v b
    VADD v VALUES 3 1 1 2 b SETATTR {"x":2}
    VADD v ELE a c d
    VADD v REDUCE 0 VALUES 3 1 2 3 c
    VADD v REDUCE x VALUES 3 1 2 3 c
    VADD r REDUCE 5 VALUES 3 1 2 3 c
    VADD r REDUCE 2 VALUES 3 1 2 3 c
    VADD r REDUCE 2 VALUES 3 3 -2 1 d
    VADD r REDUCE 2 VALUES 4 3 2 1 1 d
    VADD r REDUCE 1 VALUES 3 3 2 1 d
    VADD r VALUES 3 3 2 1 e
    VADD r VALUES 2 3 2 e
    VEMB r c
    VEMB r c RAW
    VSIM r VALUES 3 3 2 1 WITHSCORES
    VSIM r VALUES 2 3 2 WITHSCORES
    VSIM r VALUES 4 3 2 1 1
    VADD n VALUES 3 1 1 2 e NOQUANT M 4
    VADD n VALUES 3 1 1 2 f NOQUANT
    VADD n VALUES 3 1 1 2 f
    VADD n VALUES 3 1 -1 2 f NOQUANT M 4
    VEMB n e
    VEMB n e RAW
    VSIM n ELE e WITHSCORES
    VADD i VALUES 3 1 -2 3 a BIN
    VADD i VALUES 3 1 2 3 b BIN
    VADD i VALUES 3 0 0 0 z BIN
    VEMB i a
    VEMB i a RAW
    VEMB i z RAW
    VSIM i ELE a WITHSCORES
    VEMB v a
    VEMB v a RAW
    VEMB v z RAW
    VEMB v none
    VEMB v a HUH
    VEMB v a RAW RAW
    VSIM v ELE a
    VSIM v ELE a WITHSCORES WITHATTRIBS
    VSIM v ELE a WITHATTRIBS
    VSIM v ELE none
    VSIM none ELE none WITHSCORES
    VSIM v VALUES 2 1 1
    VSIM v VALUES 4 1 1
    VSIM v HUH 4 1 1
    VSIM v FP32 {f:1,2,3.1} WITHSCORES COUNT 2
    VSIM v ELE a COUNT 0
    VSIM v ELE a COUNT 4611686018427387904
    VSIM v ELE a COUNT 18446744073709551616
    VSIM v ELE a COUNT
    VSIM v ELE a EF 0
    VSIM v ELE a EF 1000001
    VSIM v ELE a EPSILON 0
    VSIM v ELE a EPSILON nan
    VSIM v ELE a EPSILON 0.1
    VSIM v ELE a EPSILON 2
    VSIM v ELE a FILTER-EF 0
    VSIM v ELE a FILTER-EF -1
    VSIM v ELE a TRUTH NOTHREAD COUNT 1
    VSIM v ELE a HUH
    VLINKS v none
    VLINKS v a HUH
    VGETATTR v a
    VSETATTR v a {bad
    VGETATTR v a
    VSETATTR v a {empty}
    VGETATTR v a
    VSETATTR v none {empty}
    VSETATTR none none {empty}
    VISMEMBER v a
    VISMEMBER v none
    VCARD v
    VDIM v
    VCARD none
    VDIM none
    VINFO none
    VRANDMEMBER none
    VRANDMEMBER none 2
    VRANDMEMBER v 0
    VRANDMEMBER v x
    VRANGE v - +
    VRANGE v [a (c
    VRANGE v (a +
    VRANGE v a b
    VRANGE v [a b
    VRANGE v + -
    VRANGE v - + 2
    VRANGE v - + 0
    VRANGE v - + -1
    VRANGE v - + x
    VRANGE v - -
    VRANGE v [ +
    VRANGE v - [b 1
    VRANGE none - +
    VRANGE none a +
    VREM v none
    VREM v a
    VREM none a
    TYPE v
    OBJECT ENCODING v
    SET text 1
    VADD text VALUES 1 1 a
    VCARD text
    VSIM text ELE a
    VREM i a
    VREM i b
    VREM i z
    EXISTS i
"""
_FILTERS = """
    .x == 1
    .x = 1
    .x == "1"
    .s > "A"
    .s == 1
    .n == null
    .n
    .miss == null or .x
    !(.x)
    .t == true
    .t == 1
    .f
    .x-1 == 0
    .x -1 == 0
    .x == -1+2
    2 ** 3 ** 2 == 512
    -7 % 4 == -3
    10 / 4 == 2.5
    1 / 0 > 5
    1 % 0
    8 - 3 - 2 == 3
    .s in "abc"
    "a" in .l
    1 in .l
    2 in .l
    2 in .m
    1 in .m
    .m
    .o
    .l == 0
    not .x in [2]
    not (.x in [2, "b"])
    "5" + 1 == 6
    "x" == 0
    ""
    0
    - 1
    null == 0
    (1
    1)
    ()
    1 1
    1 +
    1 < 2 < 3
    .x > 0 AND .y > 0
    .x.y
    .a-b == 3
    .["x"]
    .é == 5
    .esc == 'a"b'
    .u == "é"
    [1,2] == [1,2]
    [1,[2]]
    [1 2]
    []
    .big == 12345678901234567890
    .fl * 3 == 0.3
    not (0 and 0)
    1 or 0 and 0
    1 - -1 == 2
    1 - - 1
    " 1" == 1
    "1 " == 1
    .x ; 1
    . == 1
    "abc
    .5
    5. == 5
    2 ** -1 == 0.5
    -2 ** 2 == 4
    nan == nan
    "" in "abc"
    1 in 123
"""


@pytest.fixture(scope="module")
def servers() -> Iterator[tuple[ServerProcess, ServerProcess]]:
    pytest.importorskip("numpy")
    with start_clustrio() as ours, REDIS_8_8.start() as theirs:
        yield ours, theirs


def _encode_arg(text: str) -> bytes:
    if text.startswith("{f:"):
        numbers = [*map(float, text[3:-1].split(","))]
        return struct.pack(f"<{len(numbers)}f", *numbers)
    return b"" if text == "{empty}" else text.encode()


def _are_replies_equivalent(our_reply: Reply, redis_reply: Reply) -> bool:
    """Return whether two replies are equal, allowing for floating-point rounding."""
    ours, theirs = our_reply.value, redis_reply.value
    if ours is theirs is None:
        return True  # RESP2 has two kinds.
    if our_reply.type_byte != redis_reply.type_byte:
        return False
    if isinstance(ours, list | tuple) and isinstance(theirs, list | tuple):
        return len(ours) == len(theirs) and all(
            map(_are_replies_equivalent, ours, theirs, strict=True)
        )
    if isinstance(ours, bytes) and isinstance(theirs, bytes) and ours != theirs:
        if our_reply.type_byte == b"-":
            return ours.lower() == theirs.lower()  # Modules know their commands in upper case.
        try:
            return isclose(float(ours), float(theirs), rel_tol=1e-5, abs_tol=1e-5)
        except ValueError:
            return False
    return ours == theirs


@pytest.mark.parametrize("protocol", [2, 3])
def test_vector_set_replies_match_redis(
    servers: tuple[ServerProcess, ServerProcess], protocol: int
) -> None:
    ours, theirs = (client_of(server, protocol) for server in servers)
    differences = []
    with ours, theirs:
        for client in (ours, theirs):
            client.call("FLUSHALL")
        requests = [[*map(_encode_arg, line.split())] for line in _REQUESTS.strip().splitlines()]
        requests.append([*map(_encode_arg, _VADD_PREFIX.split()), _ATTRIBUTES.encode()])
        requests += [
            [*map(_encode_arg, _VSIM_FILTER_PREFIX.split()), line.strip().encode()]
            for line in _FILTERS.strip().splitlines()
        ]
        for request in requests:
            our_reply, redis_reply = (client.call(*request) for client in (ours, theirs))
            if not _are_replies_equivalent(our_reply, redis_reply):
                differences.append(f"{b' '.join(request)!r}\n    {our_reply}\n    {redis_reply}")
    assert not differences, "\n" + "\n".join(differences)


def _add_random_vectors(
    clients: Sequence[RawClient], key: str, option: str, random: Random
) -> None:
    for name in range(60):
        numbers = [random.gauss(0, 1) for _ in range(70)]
        for client in clients:
            client.call("VADD", key, "VALUES", 70, *numbers, name, option, "EF", 500)


def _top_scores(client: RawClient, key: str, *options: str) -> Sequence[Reply]:
    """Return the 20 best scores for a fixed query vector."""
    query = [*map(str, range(70))]
    args = [*query, "COUNT", "20", "WITHSCORES", *options]
    found = client.call("VSIM", key, "VALUES", 70, *args).value
    assert isinstance(found, tuple)
    return found[1::2]


@pytest.mark.parametrize("option", ["NOQUANT", "Q8", "BIN"])
def test_vector_set_dumped_by_redis_can_be_restored(
    servers: tuple[ServerProcess, ServerProcess], option: str, seed: int
) -> None:
    ours, theirs = (client_of(server, 3) for server in servers)
    with ours, theirs:
        for client in (ours, theirs):
            client.call("FLUSHALL")
        _add_random_vectors((ours, theirs), "k", option, Random(seed))
        payload = theirs.call("DUMP", "k").value
        assert isinstance(payload, bytes)
        assert ours.call("RESTORE", "copy", 0, payload).value == b"OK"
        for name in range(60):
            row = theirs.call("VEMB", "k", name, "RAW")
            assert _are_replies_equivalent(ours.call("VEMB", "copy", name, "RAW"), row)
        scores = [
            _top_scores(ours, "copy"),
            _top_scores(ours, "k"),
            _top_scores(theirs, "k", "TRUTH"),
        ]
        assert len(scores[2]) == 20
        for score, same, expected in zip(*scores, strict=True):
            assert _are_replies_equivalent(score, expected)
            assert _are_replies_equivalent(same, expected)
        # Redis rejects Clustrio's payload, because it couldn't search that vector set.
        own = ours.call("DUMP", "k").value
        assert isinstance(own, bytes)
        assert theirs.call("RESTORE", "copy", 0, own).type_byte == b"-"
