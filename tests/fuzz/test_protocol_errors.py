"""Protocol errors and unusual framing must get exactly the same response as from Redis.

Every case is sent whole, in two halves and byte by byte, and everything received until the
connection closes is compared. A PING after the case shows whether the connection stayed open.
"""

from collections.abc import Iterator

import pytest

from ..support.raw import encode_command
from ..support.servers import ServerProcess, start_clustrio, start_redis
from .test_client_port import assert_same_response, response_to

pytestmark = [pytest.mark.redis_server, pytest.mark.slow]

TRAILING_PING = b"*1\r\n$4\r\nPING\r\n"
CASES = {
    "unbalanced double quotes": b'ECHO "hello\r\n',
    "unbalanced single quotes": b"ECHO 'hello\r\n",
    "text right after a closing quote": b'ECHO "a"b\r\n',
    "escapes in quotes": b'ECHO "\\x41\\n\\r\\t\\b\\a\\"\\\\\\q\\xzz"\r\n',
    "escapes in single quotes": b"ECHO 'it\\'s \\n'\r\n",
    "quotes inside a word": b'ECHO a"b c"\r\n',
    "empty quotes": b'ECHO ""\r\n',
    "inline with tabs and spaces": b"  ECHO \t hello  \r\n",
    "inline with a bare newline": b"ECHO hello\n",
    "inline with a zero byte": b"ECHO a\x00b\r\n",
    "inline with high bytes": b"ECHO \xff\xfe\r\n",
    "inline with a lone carriage return": b"ECHO a\rb\r\n",
    "empty lines": b"\r\n\r\n\n\r\n",
    "a line of spaces": b"    \r\n",
    "inline, then an array, in one packet": b"PING\r\n*1\r\n$4\r\nPING\r\nECHO x\r\n",
    "multibulk count below zero": b"*-5\r\n",
    "multibulk count minus one": b"*-1\r\n",
    "multibulk count zero": b"*0\r\n",
    "multibulk count not a number": b"*abc\r\n",
    "multibulk count empty": b"*\r\n",
    "multibulk count with a space": b"* 1\r\n",
    "multibulk count with a plus": b"*+1\r\n",
    "multibulk count with a zero in front": b"*01\r\n",
    "multibulk count with a zero in front, and its arguments": b"*01\r\n$4\r\nPING\r\n",
    "multibulk count at 2147483648": b"*2147483648\r\n",
    "multibulk count over 64 bits": b"*99999999999999999999\r\n",
    "bulk length minus one": b"*1\r\n$-1\r\n",
    "bulk length minus five": b"*1\r\n$-5\r\n",
    "bulk length not a number": b"*1\r\n$abc\r\n",
    "bulk length empty": b"*1\r\n$\r\n",
    "bulk length over the limit": b"*1\r\n$99999999999\r\n",
    "bulk length one over 512 MB": b"*1\r\n$536870913\r\n",
    "bulk of length zero as a command": b"*1\r\n$0\r\n\r\n",
    "bulk of length zero as an argument": b"*2\r\n$4\r\nECHO\r\n$0\r\n\r\n",
    "bulk without its end": b"*1\r\n$4\r\nPINGxx",
    "bulk with a wrong end": b"*2\r\n$4\r\nECHOxx$1\r\na\r\n",
    "another letter in place of the dollar": b"*1\r\nx4\r\nPING\r\n",
    "a newline in place of the dollar": b"*1\r\n\r\n",
    "an unprintable in place of the dollar": b"*1\r\n\x01\r\n",
    "a high byte in place of the dollar": b"*1\r\n\xff\r\n",
    "a zero byte in place of the dollar": b"*1\r\n\x00\r\n",
    "an integer as an argument": b"*2\r\n$4\r\nECHO\r\n:5\r\n",
    "a simple string as an argument": b"*2\r\n$4\r\nECHO\r\n+five\r\n",
    "an array as an argument": b"*2\r\n$4\r\nECHO\r\n*1\r\n$1\r\na\r\n",
    "a null as an argument": b"*2\r\n$4\r\nECHO\r\n_\r\n",
    "a map in place of an array": b"%1\r\n$1\r\na\r\n$1\r\nb\r\n",
    "a bulk string in place of an array": b"$4\r\nPING\r\n",
    "an integer in place of an array": b":1\r\n",
    "an HTTP POST": b"POST / HTTP/1.1\r\nHost: example\r\n\r\n",
    "a Host: line": b"Host: example\r\n",
    "a post in lower case": b"post / HTTP/1.1\r\n",
    "an unknown command with arguments": b"*3\r\n$5\r\nNOSUC\r\n$1\r\n\n\r\n$3\r\na'b\r\n",
    "a command cut off in its header": b"*2\r\n$4\r\nECHO\r\n$1",
    "a command cut off in its text": b"*2\r\n$4\r\nECHO\r\n$10\r\nabc",
    "an error after good commands": TRAILING_PING
    + b"*2\r\n$4\r\nECHO\r\n$1\r\na\r\n*x\r\n"
    + TRAILING_PING,
    "good commands after QUIT": b"*1\r\n$4\r\nQUIT\r\n" + TRAILING_PING,
    "an inline QUIT": b"QUIT\r\nPING\r\n",
    "lone newlines as line ends of an array": b"*1\n$4\nPING\n",
    "spaces in front of an array": b"  *1\r\n$4\r\nPING\r\n",
}
LARGE_CASES = {
    "an inline request without an end": b"a" * (64 * 1024 + 100),
    "an inline request of exactly 64 KB": b"ECHO " + b"a" * (64 * 1024 - 7) + b"\r\n",
    "a multibulk count without an end": b"*" + b"1" * (64 * 1024 + 100),
    "a bulk length without an end": b"*1\r\n$" + b"1" * (64 * 1024 + 100),
    "a long unknown command": b"*2\r\n$300\r\n"
    + b"n" * 300
    + b"\r\n$300\r\n"
    + b"a" * 300
    + b"\r\n",
    "many arguments": encode_command([b"x"] * 300),
    "a hundred thousand bytes": encode_command([b"ECHO", b"v" * 100_000]),
}


@pytest.fixture(scope="module")
def pair() -> Iterator[tuple[ServerProcess, ServerProcess]]:
    with start_clustrio() as ours, start_redis() as theirs:
        yield ours, theirs


def _packet_splits(data: bytes) -> list[list[bytes]]:
    """Return ways to send the data: whole, followed by a PING in the same or the next packet, in
    halves, and byte by byte.
    """
    middle = len(data) // 2
    return [
        [data],
        [data + TRAILING_PING],
        [data, TRAILING_PING],
        [data[:middle], data[middle:] + TRAILING_PING],
        [bytes([byte]) for byte in data],
    ]


@pytest.mark.parametrize("case", CASES)
def test_protocol_edge_case_gets_same_response_as_from_redis(
    case: str, pair: tuple[ServerProcess, ServerProcess]
) -> None:
    for parts in _packet_splits(CASES[case]):
        assert_same_response(*pair, parts)


@pytest.mark.parametrize("case", LARGE_CASES)
def test_large_protocol_input_gets_same_response_as_from_redis(
    case: str, pair: tuple[ServerProcess, ServerProcess]
) -> None:
    data = LARGE_CASES[case]
    chunks = [data[start : start + 4000] for start in range(0, len(data), 4000)]
    for parts in ([data], chunks):
        assert_same_response(*pair, parts)


def test_request_with_more_than_a_million_arguments_works_as_on_redis(
    pair: tuple[ServerProcess, ServerProcess],
) -> None:
    assert_same_response(*pair, [b"*1100001\r\n$6\r\nEXISTS\r\n" + b"$0\r\n\r\n" * 1_100_000])
    assert_same_response(*pair, [b"*2147483648\r\n"])


def test_empty_arguments_count_toward_the_query_buffer_limit() -> None:
    with start_clustrio("--client-query-buffer-limit", "1mb") as server:
        assert response_to(server, [b"*2000000000\r\n" + b"$0\r\n\r\n" * 100_000]) == b""
        assert "reached max query buffer length" in server.log()
