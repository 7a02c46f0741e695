"""Tests for parsing HTTP requests into operations, and for the errors that invalid requests get."""

import json
from base64 import b64encode

import pytest

from clustrio.node.http.conversation import HttpError, Request
from clustrio.node.http.requests import (
    BATCH_KEYS_MAX,
    RAW_CONTENT_TYPE,
    TTL_SECONDS_MAX,
    VALUE_BYTES_MAX,
    BatchGet,
    Delete,
    Get,
    HealthRequest,
    MetricsRequest,
    Operation,
    Put,
    parse_client_headers_untrusted,
    parse_request_untrusted,
)

_BAD_TTLS: tuple[object, ...] = (0, -1, 1.5, "5", True, [], TTL_SECONDS_MAX + 1)
_ETAG = '"0123456789abcdef"'
_JSON = {"content-type": "application/json; charset=utf-8"}


def _parse_operation(request: Request) -> Operation:
    return parse_request_untrusted(request, parse_client_headers_untrusted(request.headers))


def _json_request(method: str, target: str, body: object) -> Request:
    return Request(method, target, _JSON, json.dumps(body).encode())


@pytest.mark.parametrize(
    ("request_", "operation"),
    [
        (Request("GET", "/metrics"), MetricsRequest()),
        (Request("GET", "/health?verbose"), HealthRequest()),
        (Request("GET", "/cache/k"), Get(b"k")),
        (Request("HEAD", "/cache/k"), Get(b"k")),
        (Request("GET", "/cache/batch"), Get(b"batch")),
        (Request("GET", "/cache/a/b%2Fc%20%00%ff%C3%A9"), Get(b"a/b/c \x00\xff\xc3\xa9")),
        (Request("GET", "/cache/" + "k" * 250), Get(b"k" * 250)),
        (Request("GET", "/cache/k", {"accept": RAW_CONTENT_TYPE}), Get(b"k", wants_raw_value=True)),
        (
            Request("GET", "/cache/k", {"if-none-match": 'W/"a", "b"'}),
            Get(b"k", if_none_match_etags=frozenset({'"a"', '"b"'})),
        ),
        (Request("DELETE", "/cache/k"), Delete(b"k")),
        (Request("PUT", "/cache/k", body=b"\xff"), Put(b"k", b"\xff")),
        (Request("PUT", "/cache/k?ttl_seconds=5", body=b""), Put(b"k", b"", 5)),
        (_json_request("PUT", "/cache/k", {"value": "é"}), Put(b"k", "é".encode())),
        (_json_request("PUT", "/cache/k", {"value": "v", "ttl_seconds": None}), Put(b"k", b"v")),
        (
            _json_request("PUT", "/cache/k", {"value": "v", "ttl_seconds": TTL_SECONDS_MAX}),
            Put(b"k", b"v", TTL_SECONDS_MAX),
        ),
        (
            Request("PUT", "/cache/k", body=b"v" * VALUE_BYTES_MAX),
            Put(b"k", b"v" * VALUE_BYTES_MAX),
        ),
        (
            _json_request("POST", "/cache/batch", {"keys": ["a", "é"]}),
            BatchGet((b"a", "é".encode())),
        ),
        (
            _json_request("POST", "/cache/batch", {"keys": ["k"] * BATCH_KEYS_MAX}),
            BatchGet((b"k",) * BATCH_KEYS_MAX),
        ),
    ],
)
def test_valid_http_requests_parse_to_expected_operations(
    request_: Request, operation: Operation
) -> None:
    assert _parse_operation(request_) == operation


@pytest.mark.parametrize(
    ("request_", "status", "error"),
    [
        (Request("GET", "/"), 404, "nothing at this path"),
        (Request("GET", "*"), 404, "nothing at this path"),
        (Request("GET", "/cache"), 404, "nothing at this path"),
        (Request("POST", "/metrics"), 405, "method"),
        (Request("POST", "/cache/k"), 405, "method"),
        (Request("OPTIONS", "/cache/k"), 405, "method"),
        (Request("GET", "/cache/"), 400, "not 0"),
        (Request("GET", "/cache/" + "k" * 251), 400, "not 251"),
        (Request("GET", "/cache/" + "%00" * 251), 400, "not 251"),
        (
            Request("PUT", "/cache/k", body=b"v" * (VALUE_BYTES_MAX + 1)),
            413,
            "a value must be at most",
        ),
        (
            _json_request("PUT", "/cache/k", {"value": "v" * (VALUE_BYTES_MAX + 1)}),
            413,
            "a value must be at most",
        ),
        (Request("PUT", "/cache/k?ttl_seconds=0"), 400, "ttl_seconds"),
        (Request("PUT", "/cache/k?ttl_seconds="), 400, "ttl_seconds"),
        (Request("PUT", "/cache/k?ttl_seconds=-1"), 400, "ttl_seconds"),
        (Request("PUT", "/cache/k?ttl_seconds=1.5"), 400, "ttl_seconds"),
        (Request("PUT", "/cache/k?ttl_seconds=" + "9" * 5000), 400, "ttl_seconds"),
        (Request("PUT", "/cache/k?ttl_seconds=1&ttl_seconds=2"), 400, "is duplicated"),
        (Request("PUT", "/cache/k", _JSON, b'{"value": "a", "value": "b"}'), 400, "is duplicated"),
        (Request("PUT", "/cache/k", {"if-match": '"another"'}), 412, "condition"),
        (Request("PUT", "/cache/k", {"if-match": f"{_ETAG}, {_ETAG}"}), 400, "several versions"),
        (Request("PUT", "/cache/k", {"if-match": _ETAG, "if-none-match": "*"}), 400, "two"),
        (Request("DELETE", "/cache/k", {"if-none-match": "*"}), 400, "DELETE does not"),
        (Request("PUT", "/cache/k?ttl=1"), 400, "unknown field"),
        (_json_request("PUT", "/cache/k?ttl_seconds=5", {"value": "v"}), 400, "in the query"),
        (Request("PUT", "/cache/k?" + "a=1&" * 50), 400, "unknown field"),
        *(
            (
                _json_request("PUT", "/cache/k", {"value": "v", "ttl_seconds": ttl}),
                400,
                "ttl_seconds",
            )
            for ttl in _BAD_TTLS
        ),
        *(
            (_json_request("PUT", "/cache/k", {"value": value}), 400, "must be valid text")
            for value in (None, 1, ["v"], "\ud800")
        ),
        (_json_request("PUT", "/cache/k", {"value": "v", "ttl": 5}), 400, "unknown field 'ttl'"),
        (_json_request("PUT", "/cache/k", ["v"]), 400, "not a JSON object"),
        (Request("PUT", "/cache/k", _JSON, b"\xff"), 400, "not a JSON object"),
        (Request("PUT", "/cache/k", _JSON, b"[" * 100_000), 400, "not a JSON object"),
        (
            Request("PUT", "/cache/k", {"content-type": "application/x-www-form-urlencoded"}, b"v"),
            400,
            "as a form",
        ),
        (Request("POST", "/cache/batch", {}, b'{"keys": ["k"]}'), 400, "not JSON"),
        *(
            (_json_request("POST", "/cache/batch", {"keys": keys}), 400, "'keys' must be a list")
            for keys in (None, "k", [], ["k"] * (BATCH_KEYS_MAX + 1))
        ),
        (_json_request("POST", "/cache/batch", {"keys": ["a", 1]}), 400, "must be valid text"),
        (_json_request("POST", "/cache/batch", {"keys": ["a", ""]}), 400, "not 0"),
    ],
)
def test_invalid_http_requests_are_rejected_with_status_and_hint(
    request_: Request, status: int, error: str
) -> None:
    with pytest.raises(HttpError, match=error) as caught:
        _parse_operation(request_)
    assert caught.value.status == status
    assert caught.value.hint
    assert caught.value.headers.startswith(b"Allow: GET, HEAD") == (status == 405)


@pytest.mark.parametrize(
    ("host", "is_local"),
    [
        *((name, True) for name in ("localhost", "127.0.0.1:8080", "[::1]:8080", "LOCALHOST:1")),
        *((name, False) for name in ("", "evil.example", "evil.example:8080", "localhost.evil")),
    ],
)
def test_only_loopback_host_header_counts_as_local_caller(host: str, is_local: bool) -> None:
    assert parse_client_headers_untrusted({"host": host}).is_host_localhost_or_ip == is_local


def test_cross_origin_http_requests_are_rejected() -> None:
    headers = {"host": "cache.example:8080", "origin": "http://cache.example:8080"}
    parse_client_headers_untrusted(headers)
    for origin in ("null", "http://evil.example", "http://cache.example"):
        with pytest.raises(HttpError, match="cross-site"):
            parse_client_headers_untrusted({**headers, "origin": origin})


def test_basic_auth_header_is_parsed_or_rejected_with_401() -> None:
    assert parse_client_headers_untrusted({}).credentials is None
    for pair, expected in ((b"ann:a:b", (b"ann", b"a:b")), (b":secret", (b"default", b"secret"))):
        headers = {"authorization": "Basic " + b64encode(pair).decode()}
        assert parse_client_headers_untrusted(headers).credentials == expected
    for text in ("", "Basic", "Basic !", "Basic " + b64encode(b"ann").decode(), "Bearer YTpi", "é"):
        with pytest.raises(HttpError) as caught:
            parse_client_headers_untrusted({"authorization": text})
        assert caught.value.status == 401
