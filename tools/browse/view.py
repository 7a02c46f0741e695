"""Request handling and the read-only lock for the "Data" view.

This module handles the URLs under `/data/`. The caller must check the access token before calling
`handle_request()`. The view is read-only until it is unlocked, and locks itself again after a
timeout. The lock is enforced here, so the page can't bypass it. The password is only ever sent to
the nodes.
"""

import time
from collections.abc import Mapping, Sequence
from typing import Final

from ...node.http.conversation import HttpError, Response
from ...slots.address import Address
from ..admin.connection import ConnectionOptions
from ..admin.failures import AdminError
from ..admin.screen import Json
from ..common.web import json_response
from .activity import ActivityMonitor
from .console import Console, ReadOnlyViewError, commands_for_autocomplete
from .deletion import PatternDeletion
from .keys import search_keys
from .memory import MemorySample
from .names import unescape_bytes
from .nodes import NodePool
from .values import read_key

#: How long to wait for a node before showing the results without it.
NODE_TIMEOUT_S: Final = 2.0
_WRITE_UNLOCK_DURATION_S: Final = 15 * 60
#: How long to sample per request. The page keeps polling, which gradually refines the estimate.
_SAMPLING_TIME_PER_REQUEST_S: Final = 0.8

_RequestBody = Mapping[str, object]


class DataView:
    """Handles the page's requests for one server or cluster. Can be called from any thread."""

    def __init__(
        self,
        seeds: Sequence[Address],
        access: ConnectionOptions,
        database: int = 0,
        *,
        may_unlock: bool = True,
        has_ring: bool = False,
    ) -> None:
        """Create the view. It doesn't connect until the first request.

        has_ring: Whether the cluster ring view is served as well.
        """
        self._serves_cluster_ring_page = has_ring
        self._may_unlock_writes = may_unlock
        self._use_node_pool(NodePool(seeds, access, database))

    def _use_node_pool(self, nodes: NodePool) -> None:
        self._unlocked_until_s = 0.0
        self.nodes = nodes
        self.sample = MemorySample(nodes)
        self.activity = ActivityMonitor(nodes)
        self._console = Console(nodes, self._are_writes_allowed)
        #: The most recent preview of a deletion.
        self._deletion: PatternDeletion | None = None

    def close(self) -> None:
        self.nodes.close()

    def _are_writes_allowed(self) -> bool:
        return self._remaining_unlocked_s() > 0

    def _remaining_unlocked_s(self) -> float:
        # Use the wall clock, because the monotonic clock stops while a laptop is asleep.
        return max(0.0, self._unlocked_until_s - time.time())

    def handle_request(self, name: str, body: _RequestBody) -> Response:
        """Handle `POST /data/NAME`. Raise HttpError if the request is malformed."""
        try:
            return json_response(200, self._dispatch(name, body))
        except AdminError as failure:
            # Return 200, because the request itself was valid, and browsers log other status codes
            # as page errors.
            is_locked = isinstance(failure, ReadOnlyViewError)
            error = {"error": failure.text, "next": failure.hint, "is_locked": is_locked}
            return json_response(200, error)

    def _dispatch(self, name: str, body: _RequestBody) -> Json:
        match name, body:
            case "activity", _:
                return {
                    **self.activity.current_activity(),
                    **self._read_only_state_json(),
                    "has_ring": self._serves_cluster_ring_page,
                }
            case "memory", _:
                if body.get("again"):
                    self.sample.restart()
                if body.get("more"):
                    self.sample.increase_target_key_count()
                return self.sample.overview(
                    _SAMPLING_TIME_PER_REQUEST_S, self.activity.hot_or_slow_keys
                )
            case "pattern", {"pattern": str(pattern)}:
                return self.sample.pattern_details(pattern)
            case "related", {"key": str(key)}:
                return self.sample.keys_with_same_pattern(unescape_bytes(key))
            case "search", {"pattern": str(pattern), "cursors": None | dict() as cursors}:
                return search_keys(self.nodes, pattern, cursors and _parse_cursors(cursors))
            case "key", {"key": str(key), "cursor": str(cursor)} if cursor.isascii():
                return read_key(self.nodes, unescape_bytes(key), self.sample.access_metric, cursor)
            case "commands", _:
                return commands_for_autocomplete()
            case "console", {"line": str(line)}:
                return self._console.run(line)
            case "change", {"command": [_, _, *_] as args, "if": [*read], "version": str(version)}:
                self._console.apply_edit(_unescape_args(args), _unescape_args(read), version)
                return {}
            case "preview", {"pattern": str(pattern)}:
                deletion = PatternDeletion(self.nodes, pattern, self._are_writes_allowed)
                self._deletion = deletion
                return deletion.preview(_SAMPLING_TIME_PER_REQUEST_S)
            case "preview", {"ticket": str(ticket)}:
                return self._find_deletion(ticket).preview(_SAMPLING_TIME_PER_REQUEST_S)
            case "delete", {"ticket": str(ticket)}:
                return self._find_deletion(ticket).delete(_SAMPLING_TIME_PER_REQUEST_S)
            case "lock", {"unlock": bool(is_unlocking)}:
                if is_unlocking and not self._may_unlock_writes:
                    raise AdminError("this page cannot be unlocked", "start it without --read-only")
                self._unlocked_until_s = (
                    time.time() + _WRITE_UNLOCK_DURATION_S if is_unlocking else 0
                )
                return self._read_only_state_json()
            case "database", {"number": int(number)} if number >= 0:
                old = self.nodes
                new = NodePool(old.seeds, old.connection_options, int(number))
                new.refresh()
                self._use_node_pool(new)
                old.close()
                return {}
        raise HttpError(
            400, f"/data/{name[:50]} does not accept this request", "use the page itself"
        )

    def _find_deletion(self, ticket: str) -> PatternDeletion:
        deletion = self._deletion
        if deletion is None or deletion.preview_id != ticket:
            raise AdminError("this preview is out of date", "close it and start again")
        return deletion

    def _read_only_state_json(self) -> dict[str, Json]:
        return {
            "unlocked_s": round(self._remaining_unlocked_s()),
            "may_unlock": self._may_unlock_writes,
        }


def _unescape_args(texts: Sequence[object]) -> list[bytes]:
    return [unescape_bytes(str(text)) for text in texts]


def _parse_cursors(cursors: Mapping[str, object]) -> dict[str, str]:
    if not all(isinstance(each, str) and each.isascii() for each in cursors.values()):
        raise HttpError(400, "invalid cursors", "send the cursors from the previous response")
    return {number: str(cursor) for number, cursor in cursors.items()}
