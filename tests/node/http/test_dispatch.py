"""Tests for executing HTTP operations on in-memory nodes and building their responses."""

import json
from collections.abc import Mapping
from typing import Any

import pytest

from clustrio.node.cluster_client.channel import Channel, PipelineReplies
from clustrio.node.http.conversation import HttpError, Request, Response
from clustrio.node.http.dispatch import CommandBatch, HttpDispatch, TargetNode
from clustrio.node.http.requests import (
    BatchGet,
    ClientHeaders,
    CommandBackedOperation,
    Delete,
    Get,
    HealthRequest,
    MetricsRequest,
    Put,
    parse_request_untrusted,
)
from clustrio.node.http.responses import error_response, http_error_from_reply
from clustrio.slots.address import Address
from clustrio.slots.hashing import SLOT_COUNT, key_slot

from ...support.clustered_node import node_serving_slots
from ...support.memory_node import MemoryNode

_OTHER = Address("10.0.0.2", 7002)


def _deliver(dispatch: HttpDispatch, message: CommandBatch, node: MemoryNode) -> None:
    channel = Channel()
    _, data = channel.encode_pipeline(*message.commands)
    (answer,) = channel.receive(node.machine.process_input(node.session, data))
    assert isinstance(answer, PipelineReplies)
    dispatch.on_batch_replies(message, answer.replies)


def _respond(operation: CommandBackedOperation, nodes: Mapping[TargetNode, MemoryNode]) -> Response:
    dispatch = HttpDispatch(operation)
    while (message := dispatch.next_batch()) is not None:
        _deliver(dispatch, message, nodes[message.target])
    try:
        return dispatch.response()
    except HttpError as refusal:
        return error_response(refusal)


def _headers(response: Response) -> dict[str, str]:
    lines = response.headers.decode().splitlines()
    return dict(line.split(": ", 1) for line in lines)


def _status_and_json(node: MemoryNode, operation: CommandBackedOperation) -> Any:
    response = _respond(operation, {TargetNode(): node})
    return response.status, json.loads(response.body)


def _miss_body() -> dict[str, object]:
    return {"hit": False, "value": None, "ttl_remaining": None}


def test_http_put_get_and_delete_report_existence_and_ttl() -> None:
    node = MemoryNode()
    assert _status_and_json(node, Get(b"k")) == (200, _miss_body())
    assert _status_and_json(node, Put(b"k", b"v", 60)) == (
        200,
        {"existed": False, "ttl_remaining": 60},
    )
    node.advance(1500)
    assert _status_and_json(node, Get(b"k")) == (
        200,
        {"hit": True, "value": "v", "ttl_remaining": 59},
    )
    assert _status_and_json(node, Put(b"k", b"w")) == (
        200,
        {"existed": True, "ttl_remaining": None},
    )
    assert _status_and_json(node, Get(b"k")) == (
        200,
        {"hit": True, "value": "w", "ttl_remaining": None},
    )
    assert _status_and_json(node, Delete(b"k")) == (200, {"existed": True})
    assert _status_and_json(node, Delete(b"k")) == (200, {"existed": False})


def test_http_batch_returns_items_in_key_order() -> None:
    node = MemoryNode()
    for number in range(0, 120, 2):
        node.call("SET", f"k{number}", number)
    status, body = _status_and_json(node, BatchGet(tuple(b"k%d" % number for number in range(120))))
    assert status == 200
    assert [item["key"] for item in body["items"]] == [f"k{number}" for number in range(120)]
    assert [item["value"] for item in body["items"][:3]] == ["0", None, "2"]
    assert [item["hit"] for item in body["items"]] == [True, False] * 60


def test_http_get_supports_raw_bytes_and_etag_revalidation() -> None:
    nodes = {TargetNode(): MemoryNode()}
    _respond(Put(b"k", b"\xff\x00", 9), nodes)
    raw = _respond(Get(b"k", wants_raw_value=True), nodes)
    headers = _headers(raw)
    assert (raw.status, raw.body) == (200, b"\xff\x00")
    assert headers["Cache-Status"] == "Clustrio; hit; ttl=9"
    tag = headers["ETag"]
    assert _headers(_respond(Get(b"k"), nodes))["ETag"] == f"W/{tag}"
    for known in (tag, "*"):
        same = _respond(
            Get(b"k", wants_raw_value=True, if_none_match_etags=frozenset({known})), nodes
        )
        assert (same.status, same.body, _headers(same)["ETag"]) == (304, b"", tag)
    _respond(Put(b"k", b"new"), nodes)
    assert _respond(Get(b"k", if_none_match_etags=frozenset({tag})), nodes).status == 200
    missing = _respond(Get(b"none", wants_raw_value=True), nodes)
    assert (missing.status, _headers(missing)["Cache-Status"]) == (404, "Clustrio; detail=miss")


@pytest.mark.parametrize("is_raw", [False, True])
def test_http_conditional_writes_prevent_lost_updates(is_raw: bool) -> None:
    """The node evaluates the condition, not the HTTP layer, so it holds even if the value changes
    after the request was parsed.
    """
    node = MemoryNode()

    def ask(method: str, body: bytes = b"", **headers: str) -> int:
        names = {name.replace("_", "-"): text for name, text in headers.items()}
        request = Request(method, "/cache/k", names, body)
        try:
            operation = parse_request_untrusted(request, ClientHeaders())
        except HttpError as refusal:
            return refusal.status
        assert not isinstance(operation, HealthRequest)
        return _respond(operation, {TargetNode(): node}).status

    def tag() -> str:
        return _headers(_respond(Get(b"k", is_raw), {TargetNode(): node}))["ETag"]

    assert ask("PUT", b"a", if_match="*") == ask("DELETE", if_match="*") == 412
    assert ask("PUT", b"a", if_none_match="*") == 200
    assert ask("PUT", b"b", if_none_match="*") == 412
    old = tag()
    assert ask("PUT", b"b", if_none_match=old) == 412
    assert ask("PUT", b"b", if_match=old) == 200
    assert ask("PUT", b"c", if_match=old) == ask("DELETE", if_match=old) == 412
    assert node.call("GET", "k") == b"b"
    assert ask("PUT", b"c", if_none_match=old) == ask("PUT", b"d", if_match="*") == 200
    assert ask("PUT", b"e", if_none_match='"of another server"') == 200
    assert ask("DELETE", if_match=tag()) == 200
    assert node.call("LPUSH", "k", "v") == 1
    assert ask("PUT", b"a", if_match=old) == ask("DELETE", if_match=old) == 409


def test_http_json_get_of_binary_value_suggests_octet_stream() -> None:
    node = MemoryNode()
    node.call("SET", "k", b"\xff")
    status, body = _status_and_json(node, Get(b"k"))
    assert (status, body["hit"], body["value"]) == (200, True, None)
    assert "application/octet-stream" in body["error"]


def test_command_errors_map_to_http_status_codes() -> None:
    node = MemoryNode(maxmemory=1)
    node.call("SET", "full", "v")
    status, body = _status_and_json(node, Put(b"k", b"v"))
    assert status == 503
    assert body["error"].startswith("OOM")
    node = MemoryNode()
    node.call("LPUSH", "list", 1)
    assert _status_and_json(node, Get(b"list"))[0] == 409
    node.call("ACL", "SETUSER", "ann", "on", "nopass", "~a*", "+get", "+pttl")
    node.call("AUTH", "ann", "")
    assert _status_and_json(node, Get(b"a"))[0] == 200
    assert _status_and_json(node, Get(b"b"))[0] == 403
    assert _status_and_json(node, Put(b"a", b"v"))[0] == 403
    assert _status_and_json(node, MetricsRequest())[0] == 403
    assert _status_and_json(node_serving_slots([0]), Get(b"k"))[0] == 503
    locked = MemoryNode(requirepass="secret")
    response = _respond(Get(b"k"), {TargetNode(): locked})
    assert response.status == 401
    assert _headers(response)["WWW-Authenticate"].startswith("Basic ")


@pytest.mark.parametrize(
    ("text", "status"),
    [
        ("DENIED Clustrio is in protected mode", 403),
        ("ERR max number of clients reached", 503),
        # Returned by a node that doesn't support conditional writes.
        ("ERR syntax error", 501),
        ("ERR whatever else", 500),
    ],
)
def test_connection_and_generic_errors_map_to_http_status_codes(text: str, status: int) -> None:
    assert http_error_from_reply(text).status == status


def test_http_batch_follows_moved_and_ask_redirects() -> None:
    """Half of the slots are redirected to another node, some with MOVED and some with ASK."""
    keys = [b"k%d" % number for number in range(200)]
    there = MemoryNode()
    for key in keys:
        there.call("SET", key, b"there")
    here = MemoryNode()
    for key in keys:
        here.call("SET", key, b"here")
    dispatch = HttpDispatch(BatchGet(tuple(keys)))
    seen = set()
    while (message := dispatch.next_batch()) is not None:
        seen.add(message.target)
        if message.target.address is not None:
            _deliver(dispatch, message, there)
            continue
        replies: list[Any] = []
        for command in message.commands:
            slot = key_slot(bytes(command[1]))  # type: ignore[arg-type]
            kind = "ASK" if slot % 4 == 0 else "MOVED"
            replies.append(
                _error_reply(f"{kind} {slot} {_OTHER[0]}:{_OTHER[1]}")
                if slot < SLOT_COUNT // 2
                else b"here"
                if command[0] == "GET"
                else -1
            )
        dispatch.on_batch_replies(message, replies)
    assert seen == {TargetNode(), TargetNode(_OTHER), TargetNode(_OTHER, needs_asking=True)}
    items = json.loads(dispatch.response().body)["items"]
    for key, item in zip(keys, items, strict=True):
        assert item["value"] == ("there" if key_slot(key) < SLOT_COUNT // 2 else "here")


def _error_reply(text: str) -> Any:
    (answer,) = _parse_replies(f"-{text}\r\n".encode())
    return answer


def _parse_replies(data: bytes) -> list[Any]:
    channel = Channel()
    channel.encode_pipeline(("GET", "k"))
    (answer,) = channel.receive(data)
    assert isinstance(answer, PipelineReplies)
    return answer.replies


def test_http_request_in_redirect_loop_fails_with_503() -> None:
    dispatch = HttpDispatch(Delete(b"k"))
    for _ in range(20):
        message = dispatch.next_batch()
        if message is None:
            break
        dispatch.on_batch_replies(message, [_error_reply("MOVED 1 10.0.0.2:7002")])
    with pytest.raises(HttpError, match="MOVED") as caught:
        dispatch.response()
    assert caught.value.status == 503


def test_http_batch_is_rejected_when_values_exceed_size_limit() -> None:
    dispatch = HttpDispatch(BatchGet((b"k",) * 200))
    message = dispatch.next_batch()
    assert message is not None
    dispatch.on_batch_replies(message, [b"v" * 2_000_000, -1] * 50)
    with pytest.raises(HttpError, match="the values have more than"):
        dispatch.next_batch()
