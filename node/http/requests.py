"""Parse untrusted requests to the cache API.

Each error has a status code, explains the problem and suggests a fix.
"""

import json
import re
from base64 import b64decode
from collections.abc import Mapping
from ipaddress import ip_address
from typing import Final
from urllib.parse import parse_qsl, unquote_to_bytes

from attrs import frozen

from .conversation import HttpError, Request, encode_headers

KEY_BYTES_MAX: Final = 250
VALUE_BYTES_MAX: Final = 1024 * 1024
BATCH_KEYS_MAX: Final = 1000
#: JSON may need six bytes for one byte of a value.
BODY_BYTES_MAX: Final = 6 * VALUE_BYTES_MAX + 1024
#: A hundred years.
TTL_SECONDS_MAX: Final = 100 * 366 * 24 * 3600
RAW_CONTENT_TYPE: Final = "application/octet-stream"
_CACHE_PATH: Final = "/cache/"
_FORM_CONTENT_TYPE: Final = "application/x-www-form-urlencoded"
#: Matches our ETags. JSON responses have weak ETags because they include the remaining TTL, but
#: these identify the value just as precisely as strong ones.
_MATCH_ETAG: Final = re.compile(r'(?:W/)?"([0-9a-f]{16})"').fullmatch


@frozen
class Get:
    """Read a value. `if_none_match_etags` are the ETags from `If-None-Match`."""

    key: bytes
    wants_raw_value: bool = False
    if_none_match_etags: frozenset[str] = frozenset()


@frozen
class Put:
    """Store a value, for `ttl_seconds` or until it is evicted."""

    key: bytes
    value: bytes
    ttl_seconds: int | None = None
    #: The SET options that implement `If-Match` or `If-None-Match`.
    conditional_set_options: tuple[str, ...] = ()


@frozen
class Delete:
    """Delete a value. It must match `if_match_version` if that is set; `*` matches any value."""

    key: bytes
    if_match_version: str | None = None


@frozen
class BatchGet:
    """Read several values."""

    keys: tuple[bytes, ...]


@frozen
class MetricsRequest:
    """Report the metrics of the node."""


@frozen
class HealthRequest:
    """Report whether the node is healthy, ready or alive, depending on `path`."""

    path: str = "/health"


#: Operations that are executed as commands.
CommandBackedOperation = Get | Put | Delete | BatchGet | MetricsRequest
Operation = CommandBackedOperation | HealthRequest


@frozen
class ClientHeaders:
    """Information about the client, taken from the request headers."""

    #: Whether the Host header is `localhost` or an IP address, rather than a domain name.
    is_host_localhost_or_ip: bool = False
    #: The name and password of an ACL user.
    credentials: tuple[bytes, bytes] | None = None
    #: Whether the client wants raw values instead of JSON, and the ETags that it already has.
    wants_raw_value: bool = False
    if_none_match_etags: frozenset[str] = frozenset()


def parse_client_headers_untrusted(headers: Mapping[str, str]) -> ClientHeaders:
    """Parse the headers that are unrelated to the body. Raise HttpError if invalid."""
    host = headers.get("host", "").lower()
    origin = headers.get("origin")
    if origin is not None and origin.lower().partition("://")[2] != host:
        raise HttpError(
            403,
            "cross-site requests from browsers are not allowed",
            "send the request from a server",
        )
    tags = (tag.strip().removeprefix("W/") for tag in headers.get("if-none-match", "").split(","))
    return ClientHeaders(
        _is_localhost_or_ip(host),
        _parse_basic_auth(headers.get("authorization")),
        RAW_CONTENT_TYPE in headers.get("accept", "").lower(),
        frozenset(tag for tag in tags if tag),
    )


def non_local_host_error() -> HttpError:
    """Return the error for a non-local Host header on a local-only node without a password.

    This prevents DNS rebinding: otherwise, any web page could read the cache through a developer's
    browser by pointing its own domain name at 127.0.0.1.
    """
    return HttpError(
        403,
        "without a password, the node only accepts requests addressed to localhost",
        "use http://127.0.0.1 or http://localhost, or set a password for the default user",
    )


def _parse_basic_auth(text: str | None) -> tuple[bytes, bytes] | None:
    if text is None:
        return None
    scheme, _, encoded = text.partition(" ")
    try:
        name, colon, password = b64decode(encoded.strip(), validate=True).partition(b":")
    except ValueError:
        colon = b""
    if scheme.lower() != "basic" or not colon:
        raise HttpError(
            401,
            "the 'Authorization' header is not valid",
            "use HTTP Basic, as in curl -u NAME:PASSWORD",
        )
    return name or b"default", password


def parse_request_untrusted(request: Request, caller: ClientHeaders) -> Operation:
    """Parse a request into an operation. Raise HttpError if it is invalid."""
    path, _, query = request.target.partition("?")
    method = "GET" if request.method == "HEAD" else request.method
    if not path.startswith(_CACHE_PATH):
        return _parse_monitoring_request(method, path)
    if method == "POST" and path == "/cache/batch":
        return _parse_batch(request)
    _check_http_method(method, "GET", "PUT", "DELETE")
    key = _checked_key(unquote_to_bytes(path[len(_CACHE_PATH) :]))
    if method == "PUT":
        return _parse_put(key, query, request)
    if method == "DELETE":
        if "if-none-match" in request.headers:
            raise HttpError(400, "DELETE does not support 'If-None-Match'", "use 'If-Match'")
        return Delete(key, _parse_precondition_version(request, "if-match"))
    return Get(key, caller.wants_raw_value, caller.if_none_match_etags)


def _parse_monitoring_request(method: str, path: str) -> MetricsRequest | HealthRequest:
    if path not in ("/metrics", "/health", "/ready", "/live"):
        raise HttpError(
            404,
            "there is nothing at this path",
            "use /cache/KEY, /cache/batch, /metrics, /health, /ready or /live",
        )
    _check_http_method(method, "GET")
    return MetricsRequest() if path == "/metrics" else HealthRequest(path)


def _check_http_method(method: str, *allowed: str) -> None:
    if method not in allowed:
        names = ", ".join(allowed)
        raise HttpError(
            405,
            "this path does not support this method",
            f"use {names}",
            encode_headers(("Allow", names.replace("GET", "GET, HEAD"))),
        )


def _is_localhost_or_ip(host: str) -> bool:
    """Return whether a Host header is `localhost` or an IP address, with an optional port."""
    name = host[1:].partition("]")[0] if host.startswith("[") else host.partition(":")[0]
    try:
        ip_address(name)
    except ValueError:
        return name == "localhost"
    return True


def _checked_key(key: bytes) -> bytes:
    if not 1 <= len(key) <= KEY_BYTES_MAX:
        raise HttpError(
            400,
            f"a key must be 1 to {KEY_BYTES_MAX} bytes long, not {len(key)}",
            "hash long keys to shorten them",
        )
    return key


def precondition_failed_error() -> HttpError:
    """Return the error for a failed `If-Match` or `If-None-Match` precondition."""
    return HttpError(
        412, "the current value does not meet the condition", "read the value again and retry"
    )


def _parse_precondition_version(request: Request, header: str) -> str | None:
    """Return the version in a precondition header, or None if the header is absent.

    `*` means any version, and an empty string means an ETag that isn't one of ours.
    """
    text = request.headers.get(header)
    if text is None or text == "*":
        return text
    if "," in text:
        raise HttpError(400, f"{header!r} lists several versions", "specify a single version or *")
    found = _MATCH_ETAG(text)
    version = "" if found is None else found[1]
    if not version and header == "if-match":
        raise precondition_failed_error()
    return version


def _precondition_to_set_options(request: Request) -> tuple[str, ...]:
    """Convert the request's precondition to SET options."""
    if_match = _parse_precondition_version(request, "if-match")
    if_none_match = _parse_precondition_version(request, "if-none-match")
    if if_match is not None and if_none_match is not None:
        raise HttpError(400, "there are two conditions", "use 'If-Match' or 'If-None-Match'")
    if if_match is not None:
        return ("XX",) if if_match == "*" else ("IFDEQ", if_match)
    if if_none_match:
        return ("NX",) if if_none_match == "*" else ("IFDNE", if_none_match)
    return ()


def _parse_put(key: bytes, query: str, request: Request) -> Put:
    content_type = _content_type(request)
    if content_type == _FORM_CONTENT_TYPE:
        raise HttpError(
            400,
            "the body is sent as a form",
            f"send 'Content-Type: application/json', or {RAW_CONTENT_TYPE} to store the body as it "
            "is",
        )
    if content_type == "application/json":
        if _parse_query_ttl(query) is not None:
            raise HttpError(
                400, "a JSON request has 'ttl_seconds' in the query", "move it into the JSON body"
            )
        fields = _parse_json_object(request.body, "value", "ttl_seconds")
        value = _json_string_to_bytes(fields.get("value"), "value")
        ttl = fields.get("ttl_seconds")
    else:
        value = request.body
        ttl = _parse_query_ttl(query)
    if len(value) > VALUE_BYTES_MAX:
        raise HttpError(
            413,
            f"a value must be at most {VALUE_BYTES_MAX} bytes long, not {len(value)}",
            "split the value",
        )
    if ttl is not None and (
        not isinstance(ttl, int) or isinstance(ttl, bool) or not 1 <= ttl <= TTL_SECONDS_MAX
    ):
        raise HttpError(
            400,
            f"'ttl_seconds' must be an integer from 1 to {TTL_SECONDS_MAX}",
            "omit it to keep the value until it is evicted",
        )
    return Put(key, value, ttl, _precondition_to_set_options(request))


def _dict_without_duplicates[Value](pairs: list[tuple[str, Value]]) -> dict[str, Value]:
    """Build a dict from pairs. Raise HttpError if a name is duplicated."""
    fields = dict(pairs)
    if len(fields) < len(pairs):
        raise HttpError(400, "a field is duplicated", "send each field once")
    return fields


def _parse_query_ttl(query: str) -> int | str | None:
    try:
        fields = _dict_without_duplicates(
            parse_qsl(query, keep_blank_values=True, max_num_fields=10)
        )
    except ValueError:
        fields = {"": ""}
    text = fields.pop("ttl_seconds", None)
    if fields:
        raise HttpError(400, "the query has an unknown field", "use ?ttl_seconds=60")
    is_number = text is not None and text.isascii() and text.isdigit() and len(text) < 20
    return int(text) if text is not None and is_number else text


def _parse_batch(request: Request) -> BatchGet:
    if _content_type(request) != "application/json":
        raise HttpError(400, "the body is not JSON", "send 'Content-Type: application/json'")
    keys = _parse_json_object(request.body, "keys").get("keys")
    if not isinstance(keys, list) or not 1 <= len(keys) <= BATCH_KEYS_MAX:
        raise HttpError(
            400,
            f"'keys' must be a list of 1 to {BATCH_KEYS_MAX} keys",
            'for example {"keys": ["a", "b"]}',
        )
    return BatchGet(tuple(_checked_key(_json_string_to_bytes(key, "keys")) for key in keys))


def _content_type(request: Request) -> str:
    return request.headers.get("content-type", "").partition(";")[0].strip().lower()


def _parse_json_object(body: bytes, *known: str) -> dict[str, object]:
    try:
        fields = json.loads(body, object_pairs_hook=_dict_without_duplicates)
    except ValueError, RecursionError:
        fields = None
    if not isinstance(fields, dict):
        raise HttpError(400, "the body is not a JSON object", f"send an object with {known[0]!r}")
    for name in fields:
        if name not in known:
            raise HttpError(
                400, f"the body has an unknown field {name[:50]!a}", f"use {', '.join(known)}"
            )
    return fields


def _json_string_to_bytes(value: object, name: str) -> bytes:
    try:
        if isinstance(value, str):
            return value.encode()
    except UnicodeEncodeError:
        pass  # A lone surrogate isn't valid text.
    raise HttpError(
        400, f"{name!r} must be valid text", f"send other values as they are, as {RAW_CONTENT_TYPE}"
    )
