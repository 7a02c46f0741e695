"""The client for the control port of a cluster that `clustrio up` runs.

All calls are blocking, and nodes are identified by their number, starting at 1. Users get
`attached.py` instead.
"""

import json
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from http.client import HTTPConnection, HTTPException, HTTPResponse
from typing import Any, Final
from urllib.parse import urlsplit

from ..common.urls import AddressError, parse_address, redact_credentials
from .control_address import ControlAddress, find_control_address
from .errors import LocalServerError, NodeDownError, WaitTimeoutError
from .node_names import TARGET_FORMS, is_id_prefix

Event = Mapping[str, object]
#: The HTTP status that stands for NodeDownError.
NODE_DOWN_STATUS: Final = 503


class RemoteCluster:
    """A cluster started by another process. Actions return their event's sequence number."""

    def __init__(self, address: ControlAddress, timeout_s: float = 60.0) -> None:
        self.address = address
        self._timeout_s = timeout_s
        #: The sequence number of the last action's event.
        self.last_sequence_number = 0

    @classmethod
    def find(cls, name: str | None = None) -> RemoteCluster:
        """Return the named cluster or the only running one, or raise LocalServerError."""
        return cls(find_control_address(name))

    # --- topology ---------------------------------------------------------------------------------

    def describe(self) -> Event:
        """Return a description of the cluster's nodes and slots."""
        event: Event = self.get("/cluster")
        return event

    @property
    def addresses(self) -> list[str]:
        """The `host:port` addresses of all nodes."""
        nodes = self.describe()["nodes"]
        assert isinstance(nodes, list)
        return [str(node["addr"]) for node in nodes]

    def node_number(self, name: str) -> int:
        """Return the number of the node that has an address, a port, an ID or a number."""
        nodes = self.describe()["nodes"]
        assert isinstance(nodes, list)
        address = name
        # Other text with a colon may be a mistyped target, so it gets the list of all forms.
        with suppress(AddressError):
            address = str(parse_address(name)).replace("localhost:", "127.0.0.1:")
        found: list[int] = [
            node["n"]
            for node in nodes
            if address in (str(node["n"]), node["addr"], node["addr"].rpartition(":")[2])
            or is_id_prefix(name, node["id"])
        ]
        if len(found) != 1:
            problem = "there is more than one node" if found else "there is no node"
            raise LocalServerError(
                f"{problem} {redact_credentials(name)}: the nodes are 1 to {len(nodes)}; you can "
                f"also use a node's port, HOST:PORT or ID, {TARGET_FORMS}"
            )
        return found[0]

    # --- actions ----------------------------------------------------------------------------------

    def node_action(self, verb: str, node: int, **body: object) -> int:
        """Apply an action such as "kill" or "heal" to a node."""
        return self.send_action(f"/nodes/{node}/{verb}", **body)

    def send_action(self, path: str, **body: object) -> int:
        """Send an action to the control port, raising LocalServerError if it fails."""
        return int(self.post(path, body)["seq"])

    def post(self, path: str, body: Mapping[str, object]) -> Any:
        """Like `send_action()`, but return the whole response."""
        with self._send_http_request("POST", path, body, self._timeout_s) as response:
            reply = json.load(response)
        self.last_sequence_number = reply["seq"]
        return reply

    def get(self, path: str) -> Any:
        """Return the response to a query."""
        with self._send_http_request("GET", path, None, self._timeout_s) as response:
            return json.load(response)

    # --- events -----------------------------------------------------------------------------------

    def events(
        self, after: int = 0, timeout_s: float | None = None, *, is_quiet: bool = False
    ) -> Iterator[Event]:
        """Yield past and future events whose sequence number is greater than `after`.

        Iteration stops when no event arrives for `timeout_s` seconds. `is_quiet` disables the probe
        requests that measure availability as clients experience it.
        """
        path = f"/events?after={after}&quiet={int(is_quiet)}"
        with self._send_http_request("GET", path, None, timeout_s) as response:
            try:
                for line in response:
                    yield json.loads(line)
            except TimeoutError:
                return

    def wait_for(self, kind: str, timeout_s: float = 30.0) -> Event:
        """Return the first event of a kind since the last action, or raise WaitTimeoutError."""
        deadline_s = time.monotonic() + timeout_s
        seen = []
        for event in self.events(self.last_sequence_number, timeout_s):
            if event["what"] == kind:
                return event
            if event["what"] != "load":
                seen.append(json.dumps(event))
            if time.monotonic() > deadline_s:
                break
        happened = "\n".join(seen) or "nothing"
        raise WaitTimeoutError(f"no {kind!r} event within {timeout_s} s; received:\n{happened}")

    def _send_http_request(
        self, method: str, path: str, body: object, timeout_s: float | None
    ) -> HTTPResponse:
        parts = urlsplit(self.address.url)
        connection = HTTPConnection(parts.hostname or "", parts.port, timeout=timeout_s)
        headers = {
            "Authorization": f"Bearer {self.address.token}",
            "Content-Type": "application/json",
            # This makes the response own the socket and close it.
            "Connection": "close",
        }
        try:
            connection.request(method, path, json.dumps(body), headers)
            response = connection.getresponse()
            if response.status < 400:
                return response
            with response:
                problem = json.load(response)
        except (OSError, HTTPException, ValueError) as failure:
            raise LocalServerError(f"cannot reach the cluster: {failure}") from None
        error = NodeDownError if response.status == NODE_DOWN_STATUS else LocalServerError
        raise error(f"{problem['error']} ({problem['next']})")
