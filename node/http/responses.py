"""Build the commands for a cache API request, and the response from their replies."""

import json
from collections.abc import Mapping, Sequence
from json.encoder import encode_basestring_ascii as json_text
from typing import Final

import hiredis
from xxhash import xxh3_64_hexdigest

from ..cluster_client.channel import Command, Reply
from . import requests
from .conversation import HttpError, Response, encode_headers
from .metrics import INFO_SECTIONS, METRICS_CONTENT_TYPE, render_metrics


def _headers_for_content_type(content_type: str) -> bytes:
    return encode_headers(
        ("Content-Type", content_type),
        ("Cache-Control", "no-cache"),
        # Browsers must never render stored values as pages or run them as scripts.
        ("Content-Security-Policy", "default-src 'none'; frame-ancestors 'none'; sandbox"),
        ("X-Content-Type-Options", "nosniff"),
    )


_JSON_HEADERS: Final = _headers_for_content_type("application/json")
_RAW_HEADERS: Final = _headers_for_content_type(requests.RAW_CONTENT_TYPE)
_METRICS_HEADERS: Final = _headers_for_content_type(METRICS_CONTENT_TYPE)
_CACHE_MISS_HEADER: Final = encode_headers(("Cache-Status", "Clustrio; detail=miss"))
_TRY_LATER_STATUS_AND_HINT: Final = (503, "try again later; see GET /health for details")
#: Maps the prefix of an error reply to an HTTP status and a suggested fix.
_STATUS_AND_HINT_BY_ERROR: Final[Mapping[str, tuple[int, str]]] = {
    **dict.fromkeys(
        ("NOAUTH", "WRONGPASS"), (401, "send the name and password of an ACL user (HTTP Basic)")
    ),
    "NOPERM": (403, "give the user this permission with ACL SETUSER"),
    "DENIED": (403, "set a password for the default user, or turn protected-mode off"),
    **dict.fromkeys(
        ("WRONGTYPE", "ERR Key should be of string type"),
        (409, "use another key, or delete this one"),
    ),
    "READONLY": (503, "send the request to the primary"),
    "OOM": (503, "raise maxmemory, or choose a maxmemory-policy that evicts keys"),
    **dict.fromkeys(
        (
            "ASK",
            "BUSY",
            "CLUSTERDOWN",
            "LOADING",
            "MASTERDOWN",
            "MISCONF",
            "MOVED",
            "NOREPLICAS",
            "TRYAGAIN",
            "ERR max number of clients reached",
        ),
        _TRY_LATER_STATUS_AND_HINT,
    ),
    **dict.fromkeys(
        ("ERR syntax error", "ERR unknown command"),
        (501, "upgrade the node that owns the key: it does not support 'If-Match'"),
    ),
}


def commands_for_operation(operation: requests.CommandBackedOperation) -> list[list[Command]]:
    """Return the commands for an operation, in one group per key."""
    match operation:
        case requests.Get(key):
            return [value_and_ttl_commands(key)]
        case requests.BatchGet(keys):
            return [value_and_ttl_commands(key) for key in keys]
        case requests.Put(key, value, ttl, condition):
            ttl_options = () if ttl is None else ("EX", ttl)
            return [[("EXISTS", key), ("SET", key, value, *ttl_options, *condition)]]
        case requests.Delete(key, version):
            # ETags are the same digests that these commands compare.
            if version is None or version == "*":
                return [[("DEL", key)]]
            return [[("DELEX", key, "IFDEQ", version)]]
        case requests.MetricsRequest():
            return [[("INFO", *INFO_SECTIONS)]]


def value_and_ttl_commands(key: bytes) -> list[Command]:
    """Return the commands that read a value and its TTL."""
    return [("GET", key), ("PTTL", key)]


def build_response(
    operation: requests.CommandBackedOperation, answers: Sequence[Sequence[Reply]]
) -> Response:
    """Build the response from each group's replies. Raise HttpError on failure."""
    for replies in answers:
        # Only SET decides whether a PUT has failed. It has run even if EXISTS wasn't permitted.
        _raise_on_error_reply(replies[1:] if isinstance(operation, requests.Put) else replies)
    match operation:
        case requests.Get():
            return build_get_response(operation, *answers[0])
        case requests.BatchGet(keys):
            items = ", ".join(
                f'{{"key": {json_text(key.decode())}, {_value_and_ttl_as_json_fields(*replies)}}}'
                for key, replies in zip(keys, answers, strict=True)
            )
            return Response(200, _JSON_HEADERS, f'{{"items": [{items}]}}\n'.encode())
        case requests.Put():
            key_count, is_stored = answers[0]
            if is_stored is None:
                raise requests.precondition_failed_error()
            existed = None if isinstance(key_count, hiredis.ReplyError) else bool(key_count)
            body = {"existed": existed, "ttl_remaining": operation.ttl_seconds}
            return json_response(200, body)
        case requests.Delete():
            existed = bool(answers[0][0])
            if operation.if_match_version is not None and not existed:
                raise requests.precondition_failed_error()
            return json_response(200, {"existed": existed})
        case requests.MetricsRequest():
            info = answers[0][0]
            assert isinstance(info, bytes)
            text = render_metrics(info.decode(errors="replace"))
            return Response(200, _METRICS_HEADERS, text.encode())


def _raise_on_error_reply(replies: Sequence[Reply]) -> None:
    for reply in replies:
        if isinstance(reply, hiredis.ReplyError):
            raise http_error_from_reply(str(reply))


def http_error_from_reply(text: str) -> HttpError:
    """Convert an error reply to an HTTP error."""
    for start, (status, hint) in _STATUS_AND_HINT_BY_ERROR.items():
        if text.startswith(start):
            return HttpError(status, text, hint)
    return HttpError(500, text, "see the node's log")


def are_successful_get_replies(replies: Sequence[Reply]) -> bool:
    """Return whether these are the complete replies to `value_and_ttl_commands`, without errors."""
    return len(replies) == 2 and not (
        isinstance(replies[0], hiredis.ReplyError) or isinstance(replies[1], hiredis.ReplyError)
    )


def build_get_response(operation: requests.Get, value: Reply, ttl_ms: Reply) -> Response:
    """Build the response to a read from the replies to `value_and_ttl_commands`."""
    if not isinstance(value, bytes):
        miss = f"{{{_value_and_ttl_as_json_fields(None, None)}}}\n".encode()
        return Response(
            404 if operation.wants_raw_value else 200, _JSON_HEADERS + _CACHE_MISS_HEADER, miss
        )
    ttl = _ttl_seconds(ttl_ms)
    tag = f'"{xxh3_64_hexdigest(value)}"'
    more_headers = (
        f"Cache-Status: Clustrio; hit{'' if ttl is None else f'; ttl={ttl}'}\r\n"
        # The ETag of JSON is weak, because the TTL in the body changes while the value doesn't.
        f"ETag: {'' if operation.wants_raw_value else 'W/'}{tag}\r\n"
        "Vary: Accept\r\n"
    ).encode()
    if operation.if_none_match_etags and (
        tag in operation.if_none_match_etags or "*" in operation.if_none_match_etags
    ):
        return Response(304, _RAW_HEADERS + more_headers, b"")
    if operation.wants_raw_value:
        return Response(200, _RAW_HEADERS + more_headers, value)
    body = f"{{{_value_and_ttl_as_json_fields(value, ttl_ms)}}}\n".encode()
    return Response(200, _JSON_HEADERS + more_headers, body)


def _ttl_seconds(ttl_ms: Reply) -> int | None:
    """Return the remaining TTL, in seconds, of a value that GET has found."""
    if ttl_ms == -2:
        return 0  # The key expired between GET and PTTL.
    return -(-ttl_ms // 1000) if isinstance(ttl_ms, int) and ttl_ms >= 0 else None


def _value_and_ttl_as_json_fields(value: Reply, ttl_ms: Reply) -> str:
    """Format a value as the fields of a JSON object."""
    text = "null"
    error = ""
    if isinstance(value, bytes):
        try:
            text = json_text(value.decode())
        except UnicodeDecodeError:
            error = (
                f', "error": "the value is not text: send \'Accept: {requests.RAW_CONTENT_TYPE}\'"'
            )
    ttl = _ttl_seconds(ttl_ms) if isinstance(value, bytes) else None
    hit = "true" if isinstance(value, bytes) else "false"
    shown = "null" if ttl is None else ttl
    return f'"hit": {hit}, "value": {text}, "ttl_remaining": {shown}{error}'


def json_response(status: int, value: object, more_headers: bytes = b"") -> Response:
    """Build a response with a JSON body."""
    return Response(status, _JSON_HEADERS + more_headers, json.dumps(value).encode() + b"\n")


def error_response(error: HttpError) -> Response:
    """Build the response for a rejected request."""
    more_headers = error.headers
    if error.status == 401:
        more_headers = encode_headers(
            ("WWW-Authenticate", 'Basic realm="Clustrio", charset="UTF-8"')
        )
    elif error.status == 503:
        more_headers = encode_headers(("Retry-After", "1"))
    return json_response(error.status, {"error": str(error), "next": error.hint}, more_headers)


def health_response(problem: str | None) -> Response:
    """Build the response for `/health`, `/ready` or `/live`."""
    if problem is None:
        return json_response(200, {"status": "ok"})
    return json_response(503, {"status": "unavailable", "reason": problem})
