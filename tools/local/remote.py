"""Control a cluster in another process, with the same actions and events as the live page.

    cluster = LocalCluster.attach()     # the one that `clustrio up` started
    cluster.kill(1)
    cluster.wait_for("elected")

This is the client for the cluster's control port. All calls are blocking, and nodes are identified
by their number, starting at 1.
"""

import json
import time
from collections.abc import Iterator, Mapping
from http.client import HTTPConnection, HTTPException, HTTPResponse
from urllib.parse import urlsplit

from ..common.urls import format_url, redact_credentials
from .control_address import ControlAddress, find_control_address
from .errors import LocalServerError, WaitTimeoutError
from .node_names import is_id_prefix

Event = Mapping[str, object]


class RemoteCluster:
    """A cluster started by another process. Actions return their event's sequence number."""

    def __init__(self, address: ControlAddress, timeout_s: float = 60.0) -> None:
        self.address = address
        self._timeout_s = timeout_s
        #: The sequence number of the last action's event.
        self._last_sequence_number = 0

    @classmethod
    def find(cls, name: str | None = None) -> "RemoteCluster":
        """Return the named cluster or the only running one, or raise LocalServerError."""
        return cls(find_control_address(name))

    # --- topology ---------------------------------------------------------------------------------

    def describe(self) -> Event:
        """Return a description of the cluster's nodes and slots."""
        with self._send_http_request("GET", "/cluster", None, self._timeout_s) as response:
            event: Event = json.load(response)
        return event

    @property
    def addresses(self) -> list[str]:
        """The `host:port` addresses of all nodes."""
        nodes = self.describe()["nodes"]
        assert isinstance(nodes, list)
        return [str(node["addr"]) for node in nodes]

    @property
    def url(self) -> str:
        """The URL of the first node."""
        return format_url(self.addresses[0], self.address.password)

    def node_number(self, name: str) -> int:
        """Return the number of the node that has an address, an ID or a number."""
        nodes = self.describe()["nodes"]
        assert isinstance(nodes, list)
        address = name.removeprefix("redis://").replace("localhost:", "127.0.0.1:")
        found: list[int] = [
            node["n"]
            for node in nodes
            if name == str(node["n"]) or address == node["addr"] or is_id_prefix(name, node["id"])
        ]
        if len(found) != 1:
            problem = "there is more than one node" if found else "there is no node"
            raise LocalServerError(
                f"{problem} {redact_credentials(name)}: the nodes are 1 to {len(nodes)}; "
                "see 'clustrio status'"
            )
        return found[0]

    # --- actions ----------------------------------------------------------------------------------

    def kill(self, node: int) -> int:
        """Kill a node to simulate a crash."""
        return self.send_action(f"/nodes/{node}/kill")

    def pause(self, node: int) -> int:
        """Freeze a node."""
        return self.send_action(f"/nodes/{node}/pause")

    def isolate(self, node: int) -> int:
        """Partition a node from the other nodes. Clients can still reach it."""
        return self.send_action(f"/nodes/{node}/isolate")

    def throttle(self, node: int, ms: int = 200) -> int:
        """Slow down a node by freezing it repeatedly, for `ms` milliseconds at a time."""
        return self.send_action(f"/nodes/{node}/throttle", ms=ms)

    def heal(self, node: int) -> int:
        """Remove all injected faults from a node."""
        return self.send_action(f"/nodes/{node}/heal")

    def restart(self, node: int) -> int:
        """Kill a node and restart it."""
        return self.send_action(f"/nodes/{node}/restart")

    def wipe(self, node: int) -> int:
        """Delete a node's data and restart it empty. Requires `clustrio up --join`."""
        return self.send_action(f"/nodes/{node}/wipe")

    def failover(self, node: int) -> int:
        """Promote a replica. If `node` is a primary, promote its first replica."""
        return self.send_action(f"/nodes/{node}/failover")

    def move_slots(self, source: int, target: int, count: int) -> int:
        """Move slots from one primary to another."""
        return self.send_action("/slots/move", **{"from": source, "to": target, "count": count})

    def add_node(self, replica_of: int | None = None) -> int:
        """Add a replica of `replica_of` or, by default, a primary with a share of the slots."""
        return self.send_action("/nodes", replica_of=replica_of)

    def inject_error(
        self, reply: str, *, key: str, command: str | None = None, times: int = 1
    ) -> int:
        """Answer the next requests for a key with TRYAGAIN, CLUSTERDOWN or a custom error."""
        return self.send_action("/inject-error", key=key, reply=reply, times=times, command=command)

    def send_action(self, path: str, **body: object) -> int:
        """Send an action to the control port, raising LocalServerError if it fails."""
        with self._send_http_request("POST", path, body, self._timeout_s) as response:
            self._last_sequence_number = int(json.load(response)["seq"])
        return self._last_sequence_number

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
        for event in self.events(self._last_sequence_number, timeout_s):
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
        raise LocalServerError(f"{problem['error']} ({problem['next']})")
