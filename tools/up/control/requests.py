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
from ...local.fault_kinds import ATTACHED, faults_of

#: `POST /nodes/3/kill` is short for `POST /call/kill` with `{"node": 3}`.
_NODE_METHODS: Final = ("kill", "stop", "pause", "isolate", "throttle", "heal", "restart", "wipe")
#: The methods of `LocalCluster` that clients can call. An attached cluster changes roles and slots
#: by itself.
_CALLABLE_METHODS: Final = (
    *(name for name in faults_of(ATTACHED) if name not in ("failover", "migrate")),
    "heal",
    "resume",
    "free_disk",
    "clear_injected_errors",
)
_NODE_ACTION_PATH_PATTERN: Final = re.compile(r"/nodes/(\d{1,5})/([a-z]+)")
_FAULT_PATH_PATTERN: Final = re.compile(r"/faults/(\d{1,9})/(undo|check)")


# --- request types --------------------------------------------------------------------------------


@frozen
class Failover:
    """Promote a replica, or one of a primary's replicas, without waiting for the result."""

    node_number: int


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


Action = Failover | MoveSlots | AddNode | SetShape | Reset | SetContinuousProbing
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
        return _parse_call(name, body)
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
    if path == "/requests":
        _reject_unknown_fields(body, "on")
        if not isinstance(body.get("on"), bool):
            raise HttpError(400, "'on' must be true or false", 'for example {"on": true}')
        return SetContinuousProbing(body["on"] is True)
    found = _NODE_ACTION_PATH_PATTERN.fullmatch(path)
    verbs = (*_NODE_METHODS, "failover")
    if found is None or found[2] not in verbs:
        others = "/call/METHOD, /nodes, /slots/move, /shape, /reset or /requests"
        hint = f"POST to /nodes/N/VERB ({', '.join(verbs)}), {others}"
        raise HttpError(404, f"unknown path {path[:100]}", hint)
    number = int(found[1])
    verb = found[2]
    if verb == "failover":
        _reject_unknown_fields(body)
        return Failover(number)
    return _parse_call(verb, {**body, "a" if verb == "heal" else "node": number})


def _parse_call(name: str, body: Mapping[str, object]) -> CallMethod:
    if "server" in body:
        # This argument of `restart()` would let a client run any program.
        raise HttpError(400, "a node's server cannot be changed", "use 'clustrio up --server'")
    return CallMethod(name, body)


def _reject_unknown_fields(body: Mapping[str, object], *known: str) -> None:
    """Reject unknown fields, so that typos aren't silently ignored."""
    for name in body:
        if name not in known:
            hint = f"use {', '.join(known)}" if known else "send {}"
            raise HttpError(400, f"unknown field {name[:50]!r}", hint)


def _parse_integer_field(
    body: Mapping[str, object], name: str, maximum: int = 99_999, minimum: int = 1
) -> int:
    value = body.get(name)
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
