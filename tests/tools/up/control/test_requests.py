"""How the control port parses requests, and which requests it rejects."""

import json
from collections.abc import Mapping

import pytest

from clustrio.node.http.conversation import HttpError, Request
from clustrio.slots.slotset import SlotSet
from clustrio.tools.common.web import AccessGuard, http_error_response
from clustrio.tools.up.control.requests import (
    AddNode,
    CallMethod,
    ControlRequest,
    DescribeCluster,
    Failover,
    MoveSlots,
    SetContinuousProbing,
    SetShape,
    StaticFileRequest,
    StreamEvents,
    parse_request_untrusted,
)

from ....support.platforms import short_id

GUARD = AccessGuard(7080, "secret")
VALID_HEADERS = {"host": "127.0.0.1:7080", "authorization": "Bearer secret"}
VALID_POST_HEADERS = {**VALID_HEADERS, "content-type": "application/json"}


def parse_control_request(
    method: str, target: str, body: bytes = b"", headers: Mapping[str, str] | None = None
) -> ControlRequest:
    """Parse a request whose valid default headers are overridden by `headers`. An empty header is
    omitted.
    """
    known = VALID_POST_HEADERS if method == "POST" else VALID_HEADERS
    kept = {name: text for name, text in {**known, **(headers or {})}.items() if text}
    return parse_request_untrusted(Request(method, target, kept, body), GUARD)


@pytest.mark.parametrize(
    ("method", "target", "body", "order"),
    [
        ("GET", "/", b"", StaticFileRequest("index.html")),
        ("GET", "/page.css", b"", StaticFileRequest("page.css")),
        ("GET", "/events", b"", StreamEvents(0)),
        ("GET", "/events?after=812", b"", StreamEvents(812)),
        ("GET", "/cluster", b"", DescribeCluster()),
        ("POST", "/nodes/3/kill", b"", CallMethod("kill", {"node": 3})),
        ("POST", "/call/kill", b'{"node": 3}', CallMethod("kill", {"node": 3})),
        ("POST", "/nodes/3/throttle", b'{"ms": 5}', CallMethod("throttle", {"node": 3, "ms": 5})),
        ("POST", "/nodes/3/heal", b"{}", CallMethod("heal", {"a": 3})),
        ("POST", "/nodes/3/failover", b"{}", Failover(3)),
        ("POST", "/nodes", b"{}", AddNode(None)),
        ("POST", "/nodes", b'{"replica_of": 4}', AddNode(4)),
        ("POST", "/slots/move", b'{"from": 1, "to": 3, "count": 1000}', MoveSlots(1, 3, 1000)),
        (
            "POST",
            "/slots/move",
            b'{"from": 1, "to": 3, "ranges": [[0, 9]]}',
            MoveSlots(1, 3, slots=SlotSet.of_ranges([(0, 9)])),
        ),
        ("POST", "/shape", b'{"shards": 4, "replicas": 0}', SetShape(4, 0)),
        ("POST", "/requests", b'{"on": true}', SetContinuousProbing(is_on=True)),
    ],
)
def test_control_port_parses_each_route_into_its_command(
    method: str, target: str, body: bytes, order: ControlRequest
) -> None:
    assert parse_control_request(method, target, body) == order


@pytest.mark.parametrize(
    "headers",
    [
        {"host": "evil.example:7080"},
        {"host": "127.0.0.1:7081"},
        {"host": ""},
        {"origin": "http://evil.example"},
        {"origin": "http://127.0.0.1:8000"},
        {"origin": "null"},
        {"authorization": "Bearer wrong"},
        {"authorization": ""},
    ],
)
def test_control_port_answers_403_to_wrong_host_origin_or_token(headers: dict[str, str]) -> None:
    for method, target in (("GET", "/events"), ("GET", "/cluster"), ("POST", "/nodes/1/kill")):
        with pytest.raises(HttpError) as refused:
            parse_control_request(method, target, headers=headers)
        assert refused.value.status == 403


def test_control_index_page_requires_valid_host_but_no_token() -> None:
    assert parse_control_request("GET", "/", headers={"authorization": ""}) == StaticFileRequest(
        "index.html"
    )
    with pytest.raises(HttpError):
        parse_control_request(
            "GET", "/", headers={"authorization": "", "host": "rebound.example:7080"}
        )


@pytest.mark.parametrize("host", ["localhost:7080", "[::1]:7080"])
def test_control_port_accepts_loopback_hosts_and_same_origin(host: str) -> None:
    assert (
        parse_control_request("GET", "/cluster", headers={"host": host, "origin": f"http://{host}"})
        == DescribeCluster()
    )


@pytest.mark.parametrize(
    ("method", "target", "body", "status"),
    [
        ("GET", "/events?after=-1", b"", 400),
        ("GET", "/events?after=x", b"", 400),
        ("PUT", "/nodes/1/kill", b"", 405),
        ("POST", "/nodes/1/explode", b"", 404),
        ("POST", "/nodes/x/kill", b"", 404),
        ("POST", "/nodes/1/kill/..", b"", 404),
        ("POST", "/nodes/1/kill", b"{", 400),
        ("POST", "/nodes/1/kill", b"[]", 400),
        ("POST", "/nodes/1/kill", b"[" * 60_000, 400),
        ("POST", "/nodes/1/failover", b'{"force": true}', 400),
        ("POST", "/nodes/1/restart", b'{"server": "sh"}', 400),
        ("POST", "/call/restart", b'{"node": 1, "server": "sh"}', 400),
        ("POST", "/slots/move", b'{"from": 1, "to": 2}', 400),
        ("POST", "/slots/move", b'{"from": 1, "to": 2, "ranges": [[9, 0]]}', 400),
        ("POST", "/slots/move", b'{"from": 1, "to": 2, "ranges": [[0, 16384]]}', 400),
        ("POST", "/slots/move", b'{"from": 1, "to": 2, "ranges": "0-9"}', 400),
        ("POST", "/requests", b'{"on": 1}', 400),
        ("POST", "/shape", b'{"shards": 0, "replicas": 1}', 400),
        ("POST", "/shape", b'{"shards": 3}', 400),
    ],
    ids=short_id,
)
def test_control_port_rejects_invalid_request_with_hint(
    method: str, target: str, body: bytes, status: int
) -> None:
    with pytest.raises(HttpError) as refused:
        parse_control_request(method, target, body)
    response = http_error_response(refused.value)
    assert response.status == status
    answer = json.loads(response.body)
    assert answer["error"]
    assert answer["next"]


def test_control_port_rejects_post_without_json_content_type() -> None:
    for kind in ("text/plain", "application/x-www-form-urlencoded", ""):
        with pytest.raises(HttpError) as refused:
            parse_control_request("POST", "/nodes/1/kill", b"{}", {"content-type": kind})
        assert refused.value.status == 400
