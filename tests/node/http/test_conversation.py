"""Byte-level tests for parsing HTTP requests and encoding responses."""

from random import Random

import pytest

from clustrio.node.http.conversation import (
    REQUEST_HEAD_BYTES_MAX,
    HttpError,
    HttpRequestStream,
    Request,
    Response,
    encode_headers,
    encode_response,
)
from clustrio.node.http.requests import parse_client_headers_untrusted, parse_request_untrusted

_BODY_BYTES_MAX = 100_000
_NOW_S = 784_111_777
_GET = b"GET / HTTP/1.1\r\nHost: h\r\n"
_PUT = b"PUT / HTTP/1.1\r\nHost: h\r\n"
_CHUNKED = _PUT + b"Transfer-Encoding: chunked\r\n\r\n"


def _connection_with_input(data: bytes, *, piecewise: bool = False) -> HttpRequestStream:
    conversation = HttpRequestStream(_BODY_BYTES_MAX)
    for chunk in [data[at : at + 1] for at in range(len(data))] if piecewise else [data]:
        conversation.buffer_input(chunk)
    return conversation


def _next_request(conversation: HttpRequestStream) -> Request:
    request = conversation.next_request()
    assert request is not None
    return request


@pytest.mark.parametrize("piecewise", [False, True])
def test_pipelined_http_requests_are_parsed_in_order(piecewise: bool) -> None:
    conversation = _connection_with_input(
        b"PUT /cache/k HTTP/1.1\r\nhOST: h\r\nContent-Length: 2\r\n"
        b"Accept:  a \t\r\nAccept: b\r\n\r\n"
        b"ab\r\nHEAD /%20 HTTP/1.1\r\nHost: h\r\n\r\n"
        b"PUT / HTTP/1.1\r\nHost: h\r\nTransfer-Encoding: Chunked\r\n\r\n"
        b"2;x=y\r\nab\r\n1\r\nc\r\n0\r\nHost: other\r\n\r\n"
        b"GET / HTTP/1.0\r\n\r\n",
        piecewise=piecewise,
    )
    first = _next_request(conversation)
    assert (first.method, first.target, first.body) == ("PUT", "/cache/k", b"ab")
    assert first.headers == {"host": "h", "content-length": "2", "accept": "a, b"}
    assert _next_request(conversation) == Request("HEAD", "/%20", {"host": "h"})
    third = _next_request(conversation)
    assert (third.body, third.headers["host"]) == (b"abc", "h")
    assert _next_request(conversation) == Request("GET", "/", {}, keep_alive=False)
    assert conversation.next_request() is None
    assert conversation.unparsed_bytes == 0


def test_identical_http_header_blocks_are_parsed_once() -> None:
    """Cached headers must equal freshly parsed ones, regardless of the requests in between."""
    head = b"Host: h\r\nAccept: a\r\n\r\n"
    repeated = [
        b"GET /1 HTTP/1.1\r\n" + head,
        b"DELETE /2 HTTP/1.1\r\n" + head,
        b"GET /3 HTTP/1.1\r\n" + head,
        b"PUT /4 HTTP/1.1\r\n" + head,
        b"GET /5 HTTP/1.1\r\n" + head,
        b"GET /6 HTTP/1.1\r\n" + head + b"GET /7 HTTP/1.1\r\n" + head,
        b"GET /8 HTTP/1.1\r\n" + head,
        b"GET /9 HTTP/1.0\r\n" + head,
    ]
    conversation = HttpRequestStream(_BODY_BYTES_MAX)
    requests = []
    for data in repeated:
        conversation.buffer_input(data)
        while (request := conversation.next_request()) is not None:
            requests.append(request)
    headers = {"host": "h", "accept": "a"}
    assert [request.target for request in requests] == [f"/{number}" for number in range(1, 10)]
    assert all(request.headers == headers for request in requests)
    assert requests[2].headers is requests[0].headers
    assert [request.keep_alive for request in requests] == [True] * 8 + [False]


def test_http_body_that_matches_cached_request_is_read_as_body() -> None:
    plain = _GET + b"\r\n"
    conversation = _connection_with_input(plain)
    _next_request(conversation)
    conversation.buffer_input(_PUT + b"Content-Length: %d\r\n\r\n" % len(plain))
    assert conversation.next_request() is None
    conversation.buffer_input(plain)
    request = _next_request(conversation)
    assert (request.method, request.body) == ("PUT", plain)
    assert conversation.next_request() is None


def test_http_request_line_after_blank_line_is_not_cached_as_header() -> None:
    conversation = _connection_with_input(b"\r\n" + _GET + b"\r\n")
    _next_request(conversation)
    conversation.buffer_input(_GET.partition(b"\r\n")[0] + b"\r\n" + _GET + b"\r\n")
    with pytest.raises(HttpError):
        conversation.next_request()


def test_http_response_encoding_handles_head_close_and_304() -> None:
    response = Response(200, encode_headers(("Content-Type", "text/plain")), b"body")
    date = b"Date: Sun, 06 Nov 1994 08:49:37 GMT\r\n"
    start = b"HTTP/1.1 200 OK\r\n" + date + b"Content-Type: text/plain\r\n"
    expected = start + b"Content-Length: 4\r\n\r\nbody"
    assert encode_response(response, _NOW_S, Request("GET", "/")) == expected
    assert encode_response(response, _NOW_S, Request("HEAD", "/")) == expected.removesuffix(b"body")
    last = start + b"Connection: close\r\nContent-Length: 4\r\n\r\nbody"
    assert encode_response(response, _NOW_S, Request("GET", "/", keep_alive=False)) == last
    assert encode_response(response, _NOW_S) == last
    unchanged = encode_response(Response(304, b"", b""), _NOW_S, Request("GET", "/"))
    assert unchanged == b"HTTP/1.1 304 Not Modified\r\n" + date + b"\r\n"


def test_expect_100_continue_gets_one_interim_response() -> None:
    conversation = _connection_with_input(
        _PUT + b"Content-Length: 1\r\nExpect: 100-continue\r\n\r\n"
    )
    assert conversation.next_request() is None
    assert conversation.interim_response() == b"HTTP/1.1 100 Continue\r\n\r\n"
    assert conversation.interim_response() == b""
    conversation.buffer_input(b"a")
    assert _next_request(conversation).body == b"a"


def test_absolute_url_in_request_line_overrides_host_header() -> None:
    rest = b" HTTP/1.1\r\nHost: h\r\n\r\n"
    conversation = _connection_with_input(
        b"GET HTTP://other:80/k?x" + rest + b"GET http://o" + rest
    )
    assert _next_request(conversation) == Request("GET", "/k?x", {"host": "other:80"})
    assert _next_request(conversation) == Request("GET", "/", {"host": "o"})


def test_http_upgrade_is_ignored_without_body_and_rejected_with_body() -> None:
    offer = b"Connection: Upgrade\r\nUpgrade: h2c\r\n"
    conversation = _connection_with_input(2 * (_GET + offer + b"\r\n"))
    assert _next_request(conversation) == _next_request(conversation)
    conversation = _connection_with_input(_PUT + offer + b"Content-Length: 3\r\n\r\nabc")
    with pytest.raises(HttpError, match="cannot upgrade"):
        conversation.next_request()


@pytest.mark.parametrize("piecewise", [False, True])
@pytest.mark.parametrize(
    "data",
    [
        # Not HTTP at all.
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n",
        b"*1\r\n$4\r\nPING\r\n\r\n",
        b"GET / HTTP/2.0\r\nHost: h\r\n\r\n",
        b"GET /\r\n\r\n",
        b"GET /\x00 HTTP/1.1\r\nHost: h\r\n\r\n",
        # The Host header is missing or duplicated.
        b"GET / HTTP/1.1\r\n\r\n",
        _GET + b"Host: h\r\n\r\n",
        # The length of the body is ambiguous or invalid.
        _PUT + b"Content-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        _PUT + b"Transfer-Encoding: chunked\r\nContent-Length: 3\r\n\r\n0\r\n\r\n",
        _PUT + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\nab",
        _PUT + b"Content-Length: 1\r\nContent-Length: 1\r\n\r\na",
        _PUT + b"Content-Length: 1, 1\r\n\r\na",
        _PUT + b"Content-Length: -1\r\n\r\n",
        _PUT + b"Content-Length: +1\r\n\r\na",
        _PUT + b"Content-Length: 0x1\r\n\r\na",
        _PUT + b"Content-Length: 99999999999999999999999\r\n\r\na",
        _PUT + b"Transfer-Encoding: identity\r\n\r\na",
        _PUT + b"Transfer-Encoding: gzip, chunked\r\n\r\n0\r\n\r\n",
        _PUT + b"Transfer-Encoding: chunked, identity\r\n\r\n0\r\n\r\n",
        _PUT + b"Transfer-Encoding: chunked\r\nTransfer-Encoding: x\r\n\r\n0\r\n\r\n",
        _PUT + b"Transfer-Encoding: \x0bchunked\r\n\r\n0\r\n\r\n",
        b"PUT / HTTP/1.0\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        _CHUNKED + b"zz\r\n",
        _CHUNKED + b"0x1\r\na\r\n0\r\n\r\n",
        _CHUNKED + b"1\na\r\n0\r\n\r\n",
        _CHUNKED + b"1\r\nab\r\n0\r\n\r\n",
        _CHUNKED + b"fffffffffffffffff\r\na\r\n",
        # A header line is malformed, or its end is ambiguous.
        b"GET / HTTP/1.1\nHost: h\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: h\nX: y\r\n\r\n",
        b"GET / HTTP/1.1\r\nHost: h\rX: y\r\n\r\n",
        _GET + b"X: a\r\n b\r\n\r\n",
        _GET + b"X : a\r\n\r\n",
        _GET + b": a\r\n\r\n",
        _GET + b"X: \x00\r\n\r\n",
    ],
)
def test_malformed_or_ambiguous_http_requests_are_rejected(data: bytes, piecewise: bool) -> None:
    conversation = _connection_with_input(data, piecewise=piecewise)
    for _ in range(2):
        with pytest.raises(HttpError) as caught:
            conversation.next_request()
        assert 400 <= caught.value.status < 600


@pytest.mark.parametrize(
    "start",
    [b"GET /", _GET + b"X: ", _GET + b"X", _CHUNKED + b"1;", _CHUNKED + b"0\r\nX: "],
)
def test_overlong_http_line_is_rejected_with_431(start: bytes) -> None:
    conversation = _connection_with_input(start)
    for _ in range(REQUEST_HEAD_BYTES_MAX // 1000):
        conversation.buffer_input(b"a" * 1000)
    assert conversation.next_request() is None
    conversation.buffer_input(b"a" * 1000)
    with pytest.raises(HttpError) as caught:
        conversation.next_request()
    assert caught.value.status == 431


def test_oversized_http_body_is_rejected_before_it_is_complete() -> None:
    long = _BODY_BYTES_MAX + 1
    with pytest.raises(HttpError, match="the body has more than") as caught:
        _connection_with_input(_PUT + b"Content-Length: %d\r\n\r\n" % long).next_request()
    assert caught.value.status == 413
    with pytest.raises(HttpError, match="the body has more than"):
        _connection_with_input(_CHUNKED + b"%x\r\n%b" % (long, b"a" * long)).next_request()


def test_valid_http_requests_before_malformed_one_are_still_parsed() -> None:
    conversation = _connection_with_input(_GET + b"\r\n" + _GET + b"\r\nnonsense\r\n\r\n")
    assert _next_request(conversation) == _next_request(conversation)
    with pytest.raises(HttpError):
        conversation.next_request()


@pytest.mark.slow
def test_fuzzed_http_requests_are_parsed_or_cleanly_rejected() -> None:
    rng = Random(1)
    heads = (
        b'GET /cache/%C3%A9?x=1 HTTP/1.1\r\nHost: [::1]:1\r\nIf-None-Match: W/"a"\r\n',
        b"PUT /cache/k?ttl_seconds=5 HTTP/1.1\r\nHost: h\r\nAuthorization: Basic YTpi\r\n",
        b"POST /cache/batch HTTP/1.1\r\nHost: h\r\nContent-Type: application/json\r\n",
        b"PUT /cache/k HTTP/1.1\r\nHost: h\r\nContent-Type: application/json\r\n",
    )
    bodies = (b'{"keys": ["a", "b"]}', b'{"value": "v", "ttl_seconds": 5}', b"\xff")
    served = 0
    refused = 0
    for _ in range(3000):
        body = rng.choice(bodies)
        data = bytearray(rng.choice(heads) + b"Content-Length: %d\r\n\r\n" % len(body) + body)
        for _ in range(rng.randrange(4)):
            data[rng.randrange(len(data))] = rng.randrange(256)
        try:
            request = _connection_with_input(bytes(data)).next_request()
            if request is not None:
                parse_request_untrusted(request, parse_client_headers_untrusted(request.headers))
                served += 1
        except HttpError:
            refused += 1
    assert served > 100
    assert refused > 100
