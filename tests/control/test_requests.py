"""What the control port makes of a request, and whom it turns away."""

import json
from collections.abc import Mapping

import pytest

from clustrio.node.http.conversation import RefusalError, Request
from clustrio.slots.slotset import SlotSet
from clustrio.tools.common.web import PortGuard, refusal_response
from clustrio.tools.laboratory.control.requests import (
    AddNode,
    Describe,
    EventsWanted,
    File,
    MoveSlots,
    NodeOrder,
    Order,
    Say,
    SendRequests,
    SetShape,
    read_request_untrusted,
)

from ..support.platforms import short_id

GUARD = PortGuard(7080, "secret")
OURS = {"host": "127.0.0.1:7080", "authorization": "Bearer secret"}
POST = {**OURS, "content-type": "application/json"}


def read(
    method: str, target: str, body: bytes = b"", headers: Mapping[str, str] | None = None
) -> Order:
    """Read a good request, but for these headers; an empty one is left out."""
    known = POST if method == "POST" else OURS
    kept = {name: text for name, text in {**known, **(headers or {})}.items() if text}
    return read_request_untrusted(Request(method, target, kept, body), GUARD)


@pytest.mark.parametrize(
    ("method", "target", "body", "order"),
    [
        ("GET", "/", b"", File("index.html")),
        ("GET", "/page.css", b"", File("page.css")),
        ("GET", "/events", b"", EventsWanted(0)),
        ("GET", "/events?after=812", b"", EventsWanted(812)),
        ("GET", "/cluster", b"", Describe()),
        ("POST", "/nodes/3/kill", b"", NodeOrder(3, "kill")),
        ("POST", "/nodes/3/slow", b'{"ms": 50}', NodeOrder(3, "slow", 50)),
        ("POST", "/nodes/3/slow", b"{}", NodeOrder(3, "slow", 200)),
        ("POST", "/nodes", b"{}", AddNode(None)),
        ("POST", "/nodes", b'{"replica_of": 4}', AddNode(4)),
        ("POST", "/slots/move", b'{"from": 1, "to": 3, "count": 1000}', MoveSlots(1, 3, 1000)),
        (
            "POST",
            "/slots/move",
            b'{"from": 1, "to": 3, "ranges": [[0, 9]]}',
            MoveSlots(1, 3, slots=SlotSet.of_ranges([(0, 9)])),
        ),
        ("POST", "/say", b'{"key": "k", "reply": "TRYAGAIN"}', Say("k", "TRYAGAIN")),
        ("POST", "/shape", b'{"shards": 4, "replicas": 0}', SetShape(4, 0)),
        ("POST", "/requests", b'{"on": true}', SendRequests(is_on=True)),
    ],
)
def test_each_address_has_its_order(method: str, target: str, body: bytes, order: Order) -> None:
    assert read(method, target, body) == order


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
def test_other_pages_and_strangers_get_403(headers: dict[str, str]) -> None:
    for method, target in (("GET", "/events"), ("GET", "/cluster"), ("POST", "/nodes/1/kill")):
        with pytest.raises(RefusalError) as refused:
            read(method, target, headers=headers)
        assert refused.value.status == 403


def test_the_page_itself_needs_no_token_but_our_name() -> None:
    assert read("GET", "/", headers={"authorization": ""}) == File("index.html")
    with pytest.raises(RefusalError):
        read("GET", "/", headers={"authorization": "", "host": "rebound.example:7080"})


@pytest.mark.parametrize("host", ["localhost:7080", "[::1]:7080"])
def test_all_our_names_and_our_own_origin_are_welcome(host: str) -> None:
    assert read("GET", "/cluster", headers={"host": host, "origin": f"http://{host}"}) == Describe()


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
        ("POST", "/nodes/1/kill", b'{"force": true}', 400),
        ("POST", "/nodes/1/slow", b'{"ms": -1}', 400),
        ("POST", "/nodes/1/slow", b'{"ms": true}', 400),
        ("POST", "/nodes/1/slow", b'{"ms": 1e3}', 400),
        ("POST", "/slots/move", b'{"from": 1, "to": 2}', 400),
        ("POST", "/slots/move", b'{"from": 1, "to": 2, "ranges": [[9, 0]]}', 400),
        ("POST", "/slots/move", b'{"from": 1, "to": 2, "ranges": [[0, 16384]]}', 400),
        ("POST", "/slots/move", b'{"from": 1, "to": 2, "ranges": "0-9"}', 400),
        ("POST", "/requests", b'{"on": 1}', 400),
        ("POST", "/shape", b'{"shards": 0, "replicas": 1}', 400),
        ("POST", "/shape", b'{"shards": 3}', 400),
        ("POST", "/say", b'{"key": "k"}', 400),
        ("POST", "/say", b'{"key": "k", "reply": "OK\\r\\n+OK"}', 400),
    ],
    ids=short_id,
)
def test_nonsense_is_refused_with_a_next_step(
    method: str, target: str, body: bytes, status: int
) -> None:
    with pytest.raises(RefusalError) as refused:
        read(method, target, body)
    response = refusal_response(refused.value)
    assert response.status == status
    answer = json.loads(response.body)
    assert answer["error"]
    assert answer["next"]


def test_a_form_of_another_page_is_no_action() -> None:
    for kind in ("text/plain", "application/x-www-form-urlencoded", ""):
        with pytest.raises(RefusalError) as refused:
            read("POST", "/nodes/1/kill", b"{}", {"content-type": kind})
        assert refused.value.status == 400
