"""Parse and validate untrusted HTTP requests to the control port.

This module defines the port's URLs and request bodies, and has no side effects. Every request
requires the token, except those for the page's static files. Every error suggests a fix.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final
from urllib.parse import parse_qs, urlsplit

from attrs import field, frozen

from ....node.http.conversation import HttpError, Request, encode_headers
from ....slots.slotset import SlotSet
from ...common.web import DATA_VIEW_URL_PREFIX, AccessGuard, json_body
from ...local.fault_kinds import ATTACHED, FAULT_KINDS, faults_of

#: The actions on one node, whose effect the live page shows.
NODE_ACTIONS: Final = (
    "kill",
    "stop",
    "pause",
    "isolate",
    "throttle",
    "heal",
    "restart",
    "wipe",
    "failover",
)
#: The methods of `LocalCluster` that clients can call.
_CALLABLE_METHODS: Final = (
    *(name for name in faults_of(ATTACHED) if name not in (*NODE_ACTIONS, "migrate")),
    "isolate",
    "heal",
    "free_disk",
    "clear_injected_errors",
)
DEFAULT_FREEZE_MS: Final = int(FAULT_KINDS["throttle"].settings["ms"])
_FREEZE_MS_MAX: Final = 60_000
_NODE_ACTION_PATH_PATTERN: Final = re.compile(r"/nodes/(\d{1,5})/([a-z]+)")
_FAULT_PATH_PATTERN: Final = re.compile(r"/faults/(\d{1,9})/(undo|check)")


# --- request types --------------------------------------------------------------------------------


@frozen
class NodeAction:
    """Apply an action to a node."""

    node_number: int
    kind: str
    freeze_ms: int = DEFAULT_FREEZE_MS


@frozen
class CallMethod:
    """Call a method of the `LocalCluster`, which validates the arguments."""

    name: str
    arguments: Mapping[str, Any]


@frozen
class EndFault:
    """Undo a fault that `CallMethod` has injected, or check that it has fired."""

    number: int
    checks_fired: bool


@frozen
class MoveSlots:
    """Move a number of slots, or specific slots, to another primary."""

    source: int
    target: int
    count: int = 0
    slots: SlotSet = field(factory=SlotSet)


@frozen
class AddNode:
    """Start a node, either as a replica or as a primary that takes a share of the slots."""

    replica_of: int | None
    #: Whether a new primary is left without slots.
    stays_empty: bool = False


@frozen
class SetShape:
    """Set the number of shards and replicas of a self-managed cluster."""

    shards: int
    replicas: int


@frozen
class Reset:
    """Restore the initial state of the cluster."""


@frozen
class InjectReply:
    """Inject a reply for the next requests that access a key."""

    key: str
    reply: str
    repeat_count: int = 1
    command: str | None = None


@frozen
class SetContinuousProbing:
    """Choose whether probe requests are sent continuously or only during activity."""

    is_on: bool


@frozen
class StreamEvents:
    """Stream all events after the given sequence number, including future events."""

    after_sequence_number: int
    #: Whether to omit `load` events, which require probe requests.
    omits_load_events: bool = False


@frozen
class DescribeCluster:
    """Describe the cluster."""


@frozen
class DescribeNodes:
    """Describe the processes of the nodes."""


@frozen
class StaticFileRequest:
    name: str


@frozen
class DataViewRequest:
    """A request from the page's "Data" view."""

    api_path: str
    body: Mapping[str, object]


Action = NodeAction | MoveSlots | AddNode | SetShape | Reset | InjectReply | SetContinuousProbing
ControlRequest = (
    Action
    | CallMethod
    | EndFault
    | StreamEvents
    | DescribeCluster
    | DescribeNodes
    | StaticFileRequest
    | DataViewRequest
)


# --- request parsing ------------------------------------------------------------------------------


def parse_request_untrusted(request: Request, guard: AccessGuard) -> ControlRequest:
    """Parse a request, raising HttpError if it is invalid or unauthorized."""
    guard.check_host_and_origin(request)
    target = urlsplit(request.target)
    if request.method == "GET" and target.path not in ("/events", "/cluster", "/nodes"):
        return StaticFileRequest(target.path.removeprefix("/") or "index.html")
    guard.check_token(request)
    if request.method == "GET" and target.path == "/nodes":
        return DescribeNodes()
    if request.method == "GET":
        return _parse_events_query(target.query) if target.path == "/events" else DescribeCluster()
    if request.method != "POST":
        allow = encode_headers(("Allow", "GET, POST"))
        raise HttpError(405, f"method {request.method} is not allowed", "use GET or POST", allow)
    if target.path.startswith(DATA_VIEW_URL_PREFIX):
        return DataViewRequest(target.path.removeprefix(DATA_VIEW_URL_PREFIX), json_body(request))
    return _parse_action(target.path, json_body(request))


def _parse_events_query(query: str) -> StreamEvents:
    after = parse_qs(query).get("after", ["0"])[-1]
    if not after.isascii() or not after.isdigit() or len(after) > 15:
        raise HttpError(400, "'after' must be an event number", "omit it to get all events")
    return StreamEvents(int(after), omits_load_events=parse_qs(query).get("quiet") == ["1"])


def _parse_action(path: str, body: Mapping[str, object]) -> Action | CallMethod | EndFault:
    if path.startswith("/call/") and (name := path.removeprefix("/call/")) in _CALLABLE_METHODS:
        return CallMethod(name, body)
    if found := _FAULT_PATH_PATTERN.fullmatch(path):
        _reject_unknown_fields(body)
        return EndFault(int(found[1]), checks_fired=found[2] == "check")
    if path == "/nodes":
        _reject_unknown_fields(body, "replica_of", "empty")
        if not isinstance(stays_empty := body.get("empty", False), bool):
            raise HttpError(400, "'empty' must be true or false", 'for example {"empty": true}')
        return AddNode(
            _parse_integer_field(body, "replica_of")
            if body.get("replica_of") is not None
            else None,
            stays_empty,
        )
    if path == "/slots/move":
        _reject_unknown_fields(body, "from", "to", "count", "ranges")
        source, target = _parse_integer_field(body, "from"), _parse_integer_field(body, "to")
        if "ranges" in body:
            return MoveSlots(source, target, slots=_parse_slot_ranges(body["ranges"]))
        return MoveSlots(source, target, _parse_integer_field(body, "count", 16_384))
    if path == "/shape":
        _reject_unknown_fields(body, "shards", "replicas")
        return SetShape(
            _parse_integer_field(body, "shards"), _parse_integer_field(body, "replicas", minimum=0)
        )
    if path == "/reset":
        _reject_unknown_fields(body)
        return Reset()
    if path == "/inject-error":
        return _parse_inject_reply(body)
    if path == "/requests":
        _reject_unknown_fields(body, "on")
        if not isinstance(body.get("on"), bool):
            raise HttpError(400, "'on' must be true or false", 'for example {"on": true}')
        return SetContinuousProbing(body["on"] is True)
    found = _NODE_ACTION_PATH_PATTERN.fullmatch(path)
    if found is None or found[2] not in NODE_ACTIONS:
        known = ", ".join(NODE_ACTIONS)
        others = "/call/METHOD, /nodes, /slots/move, /shape, /reset, /inject-error or /requests"
        hint = f"POST to /nodes/N/VERB ({known}), {others}"
        raise HttpError(404, f"unknown path {path[:100]}", hint)
    number = int(found[1])
    verb = found[2]
    if verb != "throttle":
        _reject_unknown_fields(body)
        return NodeAction(number, verb)
    _reject_unknown_fields(body, "ms")
    return NodeAction(
        number, verb, _parse_integer_field(body, "ms", _FREEZE_MS_MAX, DEFAULT_FREEZE_MS)
    )


def _parse_inject_reply(body: Mapping[str, object]) -> InjectReply:
    _reject_unknown_fields(body, "key", "reply", "times", "command")
    key = body.get("key")
    reply = body.get("reply")
    command = body.get("command")
    if not isinstance(key, str) or not isinstance(reply, str) or not reply:
        hint = 'for example {"key": "k", "reply": "TRYAGAIN"}'
        raise HttpError(400, "'key' and 'reply' must be strings", hint)
    if any(character in reply for character in "\r\n"):
        raise HttpError(400, "'reply' must be a single line", "remove the line breaks")
    if command is not None and not isinstance(command, str):
        raise HttpError(400, "'command' must be a string", "for example GET")
    return InjectReply(key, reply, _parse_integer_field(body, "times", 1_000_000, 1), command)


def _reject_unknown_fields(body: Mapping[str, object], *known: str) -> None:
    """Reject unknown fields, so that typos aren't silently ignored."""
    for name in body:
        if name not in known:
            hint = f"use {', '.join(known)}" if known else "send {}"
            raise HttpError(400, f"unknown field {name[:50]!r}", hint)


def _parse_integer_field(
    body: Mapping[str, object],
    name: str,
    maximum: int = 99_999,
    default: int | None = None,
    minimum: int = 1,
) -> int:
    value = body.get(name, default)
    if not isinstance(value, int) or isinstance(value, bool) or not minimum <= value <= maximum:
        raise HttpError(
            400,
            f"{name!r} must be an integer from {minimum} to {maximum}",
            f'for example {{"{name}": 1}}',
        )
    return value


def _parse_slot_ranges(value: object) -> SlotSet:
    try:
        if not isinstance(value, Sequence) or isinstance(value, str):
            raise TypeError
        slots = SlotSet.of_ranges((int(first), int(last)) for first, last in value)
    except TypeError, ValueError:
        slots = SlotSet()
    if not slots:
        raise HttpError(
            400,
            "'ranges' must be a list of [first, last] pairs",
            'for example {"ranges": [[0, 99]]}',
        )
    return slots
