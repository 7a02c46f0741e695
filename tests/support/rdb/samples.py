"""DUMP payloads captured from real servers, with their expected values."""

from math import inf
from typing import Any, Final

from attrs import frozen


@frozen
class DumpSample:
    """A captured DUMP payload and its expected value."""

    name: str
    hexadecimal: str
    #: The expected value, in built-in types.
    expected_value: Any

    @property
    def payload(self) -> bytes:
        """The payload as bytes."""
        return bytes.fromhex(self.hexadecimal)


#: Dumped by redis-server 7.0.15.
REDIS_7_0_DUMPS: Final = (
    DumpSample(
        "embedded string",
        "000568656c6c6f0a006372df766534200a",
        b"hello",
    ),
    DumpSample(
        "empty string",
        "00000a005d9b5c400f7fa2da",
        b"",
    ),
    DumpSample(
        "integer of 8 bits",
        "00c09c0a00ff77a3b766addee4",
        b"-100",
    ),
    DumpSample(
        "integer of 16 bits",
        "00c130750a0049977f92988c365b",
        b"30000",
    ),
    DumpSample(
        "integer of 32 bits",
        "00c2006cca880a0035ffaebd7f1d7a67",
        b"-2000000000",
    ),
    DumpSample(
        "integer of 64 bits",
        "0013393030303030303030303030303030303030300a006363afd97a2287b1",
        b"9000000000000000000",
    ),
    DumpSample(
        "not an integer",
        "00033030370a007258e27b4c69bad9",
        b"007",
    ),
    DumpSample(
        "compressed string",
        "00c30a40c802616261e0ba010161620a0024a6e84170c0c68c",
        b"ab" * 100,
    ),
    DumpSample(
        "length of 14 bits",
        "0040467a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a"
        "7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a7a0a002c388f1eee"
        "4bfa6b",
        b"z" * 70,
    ),
    DumpSample(
        "list in one node",
        "120102c31e405e165e00000005008161020101f178ec03f270110104e04678e03c000148ff0a00c8"
        "ad04ab60fe90e6",
        [b"a", b"1", b"-5000", b"70000", b"x" * 70],
    ),
    DumpSample(
        "list in three nodes",
        "1203020d0d0000000200816102816202ff020d0d0000000200816302816402ff020a0a0000000100"
        "816502ff0a00ec5236a76020a1db",
        [b"a", b"b", b"c", b"d", b"e"],
    ),
    DumpSample(
        "list with an unpacked node",
        "1202020a0a0000000100816102ff011471717171717171717171717171717171717171710a00271b"
        "99ff147d746d",
        [b"a", b"q" * 20],
    ),
    DumpSample(
        "intset of 16 bits",
        "0b0e0200000003000000feff01002c010a005b0aa862f794600a",
        {b"1", b"-2", b"300"},
    ),
    DumpSample(
        "intset of 32 bits",
        "0b10040000000200000001000000a08601000a00d7b548c007796515",
        {b"1", b"100000"},
    ),
    DumpSample(
        "intset of 64 bits",
        "0b180800000002000000010000000000000000000000000100000a003122f06df542c0b4",
        {b"1099511627776", b"1"},
    ),
    DumpSample(
        "set of texts",
        "020301610162c0010a0023ff73bdb0f93526",
        {b"1", b"a", b"b"},
    ),
    DumpSample(
        "zset listpack",
        "11c32c350e350000000800816402942d302e3130e00500173115816102010181620283322e350481"
        "630283696e6604ff0a0037503cbc56ec22b9",
        {b"a": 1.0, b"b": 2.5, b"c": inf, b"d": -0.1},
    ),
    DumpSample(
        "zset skiplist",
        "0503016200000000000004400161000000000000f03f0163000000000000f0ff0a009a24ca8fdcb1d08c",
        {b"a": 1.0, b"b": 2.5, b"c": -inf},
    ),
    DumpSample(
        "hash listpack",
        "101a1a000000060081610201018162028474657874058163028001ff0a006ca39ed9ada7b9c8",
        {b"a": b"1", b"b": b"text", b"c": b""},
    ),
    DumpSample(
        "hash table",
        "04020161c001016204746578740a000a4e34315b62f340",
        {b"a": b"1", b"b": b"text"},
    ),
    DumpSample(
        "stream",
        "13011000000000000000050000000000000001c3373f113f00000019000301000102018161028162"
        "02400900002001050101817802052016400a201c0079200c800a2019076302817a020601ff030603"
        "0501000003000a007691bf25c0d14bb4",
        [
            ((5, 1), (b"a", b"1", b"b", b"x")),
            ((5, 2), (b"a", b"2", b"b", b"y")),
            ((6, 3), (b"c", b"z")),
        ],
    ),
    DumpSample(
        "stream with a deletion",
        "13011000000000000000010000000000000001c32a30073000000014000201400007816102000102"
        "0100600102040103200740000004601300022001020401ff0201030101010203000a0024fff62c88"
        "01e26b",
        [((1, 1), (b"a", b"0")), ((1, 3), (b"a", b"2"))],
    ),
)

#: A hash with TTLs on two fields, dumped by redis-server 7.4.1 as a listpack and as a hash table.
DUMPS_WITH_FIELD_TTLS: Final = (
    "197b409452a30300002f2f00000009008163020301f405409452a3030000098161020101f47b409452a30300000981"
    "62028374776f040001ff0c0089cbcff412cf8acb",
    "1805409452a3030000030001620374776f010163c00340770161c0010c008f8c04ce5dc032db",
)

#: Dumped by redis-server 8.6.2 and valkey-server 9.1.2.
NEWER_SERVER_DUMPS: Final = (
    DumpSample(
        "stream with a group",
        "1a01100000000000000001000000000000000128280000000f00020100010101816102000102010001000181"
        "620204010201010100018162020401ff02020101010000020101670201020200000000000000010000000000"
        "000001dc42b59ba20100000100000000000000020000000000000001dc42b59ba201000001010163dc42b59b"
        "a2010000dc42b59ba20100000200000000000000010000000000000001000000000000000200000000000000"
        "01406440640000000d00f6e7f410645a3c80",
        [((1, 1), (b"a", b"b")), ((2, 1), (b"a", b"b"))],
    ),
    DumpSample(
        "stream with the ID of a producer",
        "1a011000000000000000010000000000000001c3363c113c0000001400030100010101816102000102200a05"
        "000181620204200a0001e0010a0cf4f042b59ba201000009dfff02401e0101ff0381000001a29bb542f10001"
        "010000030101670201020200000000000000010000000000000001dc42b59ba2010000010000000000000002"
        "0000000000000001dc42b59ba201000001010163dc42b59ba2010000dc42b59ba20100000200000000000000"
        "01000000000000000100000000000000020000000000000001412c32010470726f6401046969643181000001"
        "a29bb542f10001000d00c69508befa374137",
        [
            ((1, 1), (b"a", b"b")),
            ((2, 1), (b"a", b"b")),
            ((1_797_908_677_361, 0), (b"a", b"b")),
        ],
    ),
    DumpSample(
        "Valkey's string",
        "000361626350001686f9acdf20c516",
        b"abc",
    ),
    DumpSample(
        "Valkey's hash with a lifetime",
        "16020161c00100409452a30300000162c002ffffffffffffffff5000d7c8efad4b632bce",
        {b"a": b"1", b"b": b"2"},
    ),
)
