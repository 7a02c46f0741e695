"""Request handling and the read-only lock for the "Data" view.

This module handles the URLs under `/data/`. The caller must check the access token before calling
`answer()`. The view is read-only until it is unlocked, and locks itself again after a timeout. The
lock is enforced here, so the page can't bypass it. The password is only ever sent to the nodes.
"""

import time
from collections.abc import Mapping, Sequence
from typing import Final

from ...node.http.conversation import RefusalError, Response
from ...slots.address import Address
from ..admin.connection import Access
from ..admin.failures import AdminError
from ..admin.screen import Json
from ..common.web import json_response
from .activity import Activity
from .compression import CompressionEstimate
from .console import Console, LockedError, command_list
from .deletion import Deletion
from .keys import search
from .memory import MemorySample
from .names import bytes_of
from .nodes import Nodes
from .values import read_key

#: How long to wait for a node before showing the results without it.
PATIENCE_S: Final = 2.0
_UNLOCKED_S: Final = 15 * 60
#: How long to sample per request. The page keeps polling, which gradually refines the estimate.
_STEP_S: Final = 0.8

_Body = Mapping[str, object]


class DataView:
    """Handles the page's requests for one server or cluster. Can be called from any thread."""

    def __init__(
        self,
        seeds: Sequence[Address],
        access: Access,
        database: int = 0,
        *,
        may_unlock: bool = True,
        has_ring: bool = False,
    ) -> None:
        """Create the view. It doesn't connect until the first request.

        has_ring: Whether the cluster ring view is served as well.
        """
        self._has_ring = has_ring
        self._may_unlock = may_unlock
        self._open(Nodes(seeds, access, database))

    def _open(self, nodes: Nodes) -> None:
        self._unlocked_until_s = 0.0
        self.nodes = nodes
        self.sample = MemorySample(nodes)
        self.activity = Activity(nodes)
        self._console = Console(nodes, self._is_unlocked)
        #: The most recent preview of a deletion.
        self._deletion: Deletion | None = None
        self._estimate: CompressionEstimate | None = None

    def close(self) -> None:
        self.nodes.close()

    def _is_unlocked(self) -> bool:
        return self._unlocked_s() > 0

    def _unlocked_s(self) -> float:
        # Use the wall clock, because the monotonic clock stops while a laptop is asleep.
        return max(0.0, self._unlocked_until_s - time.time())

    def answer(self, name: str, body: _Body) -> Response:
        """Handle `POST /data/NAME`. Raise RefusalError if the request is malformed."""
        try:
            return json_response(200, self._document(name, body))
        except AdminError as failure:
            # Return 200, because the request itself was valid, and browsers log other status codes
            # as page errors.
            is_locked = isinstance(failure, LockedError)
            error = {"error": failure.text, "next": failure.way_out, "is_locked": is_locked}
            return json_response(200, error)

    def _document(self, name: str, body: _Body) -> Json:
        match name, body:
            case "activity", _:
                return {**self.activity.now(), **self._lock_state(), "has_ring": self._has_ring}
            case "memory", _:
                if body.get("again"):
                    self.sample.restart()
                if body.get("more"):
                    self.sample.extend()
                return self.sample.overview(_STEP_S, self.activity.notable_keys)
            case "compression", _:
                estimate = self._estimate
                if estimate is None or body.get("again"):
                    self._estimate = estimate = CompressionEstimate(self.sample)
                return estimate.step(_STEP_S)
            case "pattern", {"pattern": str(pattern)}:
                return self.sample.details(pattern)
            case "neighbours", {"key": str(key)}:
                return self.sample.neighbours(bytes_of(key))
            case "search", {"pattern": str(pattern), "cursors": None | dict() as cursors}:
                return search(self.nodes, pattern, cursors and _cursors(cursors))
            case "key", {"key": str(key), "cursor": str(cursor)} if cursor.isascii():
                return read_key(self.nodes, bytes_of(key), self.sample.usage, cursor)
            case "commands", _:
                return command_list()
            case "console", {"line": str(line)}:
                return self._console.run(line)
            case "change", {"command": [_, _, *_] as words, "if": [*read], "version": str(version)}:
                self._console.change(_words(words), _words(read), version)
                return {}
            case "preview", {"pattern": str(pattern)}:
                self._deletion = deletion = Deletion(self.nodes, pattern, self._is_unlocked)
                return deletion.preview(_STEP_S)
            case "preview", {"ticket": str(ticket)}:
                return self._deletion_of(ticket).preview(_STEP_S)
            case "delete", {"ticket": str(ticket)}:
                return self._deletion_of(ticket).delete(_STEP_S)
            case "lock", {"unlock": bool(is_unlocking)}:
                if is_unlocking and not self._may_unlock:
                    raise AdminError("this page cannot be unlocked", "start it without --read-only")
                self._unlocked_until_s = time.time() + _UNLOCKED_S if is_unlocking else 0
                return self._lock_state()
            case "database", {"number": int(number)} if number >= 0:
                old, new = self.nodes, Nodes(self.nodes.seeds, self.nodes.access, int(number))
                new.refresh()
                self._open(new)
                old.close()
                return {}
        raise RefusalError(
            400, f"/data/{name[:50]} does not accept this request", "use the page itself"
        )

    def _deletion_of(self, ticket: str) -> Deletion:
        deletion = self._deletion
        if deletion is None or deletion.ticket != ticket:
            raise AdminError("this preview is out of date", "close it and start again")
        return deletion

    def _lock_state(self) -> dict[str, Json]:
        return {"unlocked_s": round(self._unlocked_s()), "may_unlock": self._may_unlock}


def _words(texts: Sequence[object]) -> list[bytes]:
    return [bytes_of(str(text)) for text in texts]


def _cursors(cursors: Mapping[str, object]) -> dict[str, str]:
    if not all(isinstance(each, str) and each.isascii() for each in cursors.values()):
        raise RefusalError(400, "invalid cursors", "send the cursors from the previous response")
    return {number: str(cursor) for number, cursor in cursors.items()}
