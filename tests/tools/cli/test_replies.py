"""Tests that RESP2 and RESP3 replies are parsed, and formatted as redis-cli formats them."""

import hiredis
import pytest

from clustrio.node.cluster_client.replies import ReplyReader
from clustrio.tools.cli.replies import as_json, format_pretty, format_raw

BIG_NUMBER = 12345678901234567890
REPLY_FORMAT_CASES = [
    (b"+OK\r\n", "OK", b"OK", "OK"),
    (b"-ERR no\r\n", "(error) ERR no", b"ERR no", {"error": "ERR no"}),
    (b":7\r\n", "(integer) 7", b"7", 7),
    (b'$5\r\na"\n\xff\x01\r\n', '"a\\"\\n\\xff\\x01"', b'a"\n\xff\x01', 'a"\n\\xff\x01'),
    (b"$-1\r\n", "(nil)", b"", None),
    (b"_\r\n", "(nil)", b"", None),
    (b"*-1\r\n", "(nil)", b"", None),
    (b"*0\r\n", "(empty array)", b"", []),
    (b",1.5\r\n", "(double) 1.5", b"1.5", 1.5),
    (b",inf\r\n", "(double) inf", b"inf", "inf"),
    (b"#t\r\n", "(true)", b"(true)", True),
    (b"=8\r\ntxt:a\nb \r\n", "a\nb ", b"a\nb ", "a\nb "),
    (b"(%d\r\n" % BIG_NUMBER, str(BIG_NUMBER), b"%d" % BIG_NUMBER, BIG_NUMBER),
    (b"%1\r\n$1\r\na\r\n:1\r\n", '1# "a" => (integer) 1', b"a 1", {"a": 1}),
    (b"~2\r\n:1\r\n:2\r\n", "1~ (integer) 1\n2~ (integer) 2", b"1\n2", [1, 2]),
    (b"*2\r\n*2\r\n+a\r\n+b\r\n+x\r\n", "1) 1) a\n   2) b\n2) x", b"a\nb\nx", [["a", "b"], "x"]),
    (b"|1\r\n+ttl\r\n:9\r\n+OK\r\n", "OK", b"OK", "OK"),
]  # fmt: skip


@pytest.mark.parametrize(("wire", "shown", "plain", "document"), REPLY_FORMAT_CASES)
def test_cli_formats_each_reply_type_as_pretty_raw_and_json(
    wire: bytes, shown: str, plain: bytes, document: object
) -> None:
    *_, reply = ReplyReader(wire)
    assert format_pretty(reply) == shown
    assert format_raw(reply) == plain
    assert as_json(reply) == document


def test_cli_right_aligns_indexes_of_long_array_reply() -> None:
    lines = format_pretty(ReplyReader(b"*10\r\n" + b"+x\r\n" * 10).read()).splitlines()
    assert (lines[0], lines[9]) == (" 1) x", "10) x")


@pytest.mark.parametrize(
    "wire", [b"", b"+OK", b"HTTP/1.1 400\r\n", b"$5\r\nab", b"$x\r\n", b"*1\r\n" * 1000]
)
def test_reply_reader_raises_on_truncated_or_malformed_input(wire: bytes) -> None:
    with pytest.raises((ConnectionError, hiredis.ProtocolError)):
        ReplyReader(wire).read()


def test_array_reply_containing_error_is_not_itself_error() -> None:
    reply = ReplyReader(b"*1\r\n-ERR no\r\n").read()
    assert reply.type_byte == b"*"
    assert not reply.is_error
    assert format_pretty(reply) == "1) (error) ERR no"
