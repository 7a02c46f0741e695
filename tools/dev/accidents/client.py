"""The helpers of the accidents. To use an accident in your own tests, copy this file too.

Client libraries retry and reconnect, which hides what a server did. This client does neither.
"""

import socket
import time
import weakref
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

import hiredis

if TYPE_CHECKING:
    from clustrio import LocalCluster
    from clustrio.tools.local.node import Node
    from clustrio.tools.local.sentinel import SentinelNode

#: What a client saw, by description. The values must not depend on timing.
type Observations = dict[str, Any]

#: All keys with the hash tag `{a}` are in this slot, which belongs to the last shard.
SLOT: Final = 15495
KEY: Final = "{a}key"
KEYS: Final = [f"{{a}}{number}" for number in range(100)]
#: A key of the first shard.
OTHER_KEY: Final = "{b}key"
_POLL_INTERVAL_S: Final = 0.05
_REDIRECTS_MAX: Final = 3


class Failure(str):
    """The code of an error reply, such as MOVED. Without a reply, it is CLOSED or TIMEOUT."""

    __slots__ = ()


class Client:
    """A connection to one node, which returns failures instead of raising them."""

    def __init__(self, node: Node | SentinelNode, timeout_s: float = 30.0) -> None:
        self._timeout_s = timeout_s
        self._reader = hiredis.Reader(encoding="utf-8", notEnoughData=...)
        self._socket = socket.socket()
        self._socket.settimeout(timeout_s)
        weakref.finalize(self, self._socket.close)
        # If this fails, so does every request.
        self._socket.connect_ex(("127.0.0.1", node.port))
        #: The complete message of the latest error reply.
        self.last_error = ""

    def __call__(self, *command: str | float) -> Any:
        """Run a command, and return its reply."""
        return self.send(command) or self.read()

    def pipeline(self, *commands: Sequence[str | float]) -> list[Any]:
        """Send all commands, and only then read their replies."""
        self.send(*commands)
        return [self.read() for _ in commands]

    def send(self, *commands: Sequence[str | float]) -> Failure | None:
        """Send commands without waiting for their replies."""
        self._socket.settimeout(self._timeout_s)
        # hiredis declares a tuple of exactly one argument.
        requests: list[Any] = [tuple(each) for each in commands]
        try:
            self._socket.sendall(b"".join(map(hiredis.pack_command, requests)))
        except OSError as error:
            return _describe(error)
        return None

    def read(self, timeout_s: float | None = None) -> Any:
        """Return the next reply or message."""
        self._socket.settimeout(timeout_s or self._timeout_s)
        while (reply := self._reader.gets()) is ...:
            try:
                data = self._socket.recv(1 << 16)
            except OSError as error:
                return _describe(error)
            if not data:
                return Failure("CLOSED")
            self._reader.feed(data)
        if isinstance(reply, hiredis.ReplyError):
            self.last_error = str(reply)
            return Failure(self.last_error.split()[0])
        return reply


def _describe(error: OSError) -> Failure:
    return Failure("TIMEOUT" if isinstance(error, TimeoutError) else "CLOSED")


def route(cluster: LocalCluster, *command: str | float) -> Any:
    """Run a command as a cluster client does, by following redirects."""
    client = Client(next(node for node in cluster if node.is_up))
    reply = client(*command)
    for _ in range(_REDIRECTS_MAX):
        if reply not in ("MOVED", "ASK"):
            break
        address = client.last_error.split()[-1]
        client = Client(next(node for node in cluster if node.address == address))
        if reply == "ASK":
            client("ASKING")
        reply = client(*command)
    return reply


def retry(request: Callable[[], Any], timeout_s: float = 30.0) -> Any:
    """Repeat a request until it succeeds or the time is up, and return its last reply."""
    deadline_s = time.monotonic() + timeout_s
    while isinstance(reply := request(), Failure) and time.monotonic() < deadline_s:
        time.sleep(_POLL_INTERVAL_S)
    return reply


def happens_within(timeout_s: float, condition: Callable[[], object]) -> bool:
    """Return whether a condition becomes true in time."""
    return retry(lambda: bool(condition()) or Failure("TIMEOUT"), timeout_s) is True


def find_shard(cluster: LocalCluster) -> tuple[Node, Node]:
    """Return the primary of `KEY`, and one of its replicas."""
    primary = cluster.primary_of(KEY)
    return primary, cluster.replicas_of(primary)[0]


def write_keys(primary: Node | SentinelNode, keys: Sequence[str] = KEYS, value: str = "1") -> None:
    """Write keys, without waiting for the replicas."""
    replies = Client(primary).pipeline(*(("SET", key, value) for key in keys))
    assert set(replies) == {"OK"}, replies


def replicate_keys(
    primary: Node | SentinelNode, keys: Sequence[str] = KEYS, value: str = "1"
) -> None:
    """Write keys, and wait until the replicas have them."""
    write_keys(primary, keys, value)
    primary.wait_for_replicas()


def count_keys(cluster: LocalCluster, timeout_s: float = 30.0) -> Any:
    """Return how many of `KEYS` exist, as soon as their slot is served."""
    return retry(lambda: route(cluster, "EXISTS", *KEYS), timeout_s)


def start_blocking(node: Node | SentinelNode, *command: str | float) -> Client:
    """Send a blocking command, and return its client once the node has blocked it."""
    client = Client(node)
    client_id = client("CLIENT", "ID")
    client.send(command)
    observer = Client(node)
    assert happens_within(30, lambda: " flags=b" in observer("CLIENT", "LIST", "ID", client_id))
    return client
