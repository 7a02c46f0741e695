"""Cluster clients for `CheckedWorkload`, which differ in the requests that they retry."""

import random
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, Protocol

from clustrio.node.cluster_client.channel import Command
from clustrio.node.cluster_client.cluster_request import ClusterRequest, Done, Send
from clustrio.node.cluster_client.topology import Topology
from clustrio.slots.address import Address
from clustrio.slots.hashing import key_slot
from clustrio.tools.admin.connection import Connection, ConnectionOptions, close_all
from clustrio.tools.admin.failures import AdminError
from clustrio.tools.common.wire import Argument, Reply, RespConnection, connect
from clustrio.tools.local.node import Node
from clustrio.tools.local.shape import HOST

_TIMEOUT_S: Final = 60.0
_RETRY_DELAY_S: Final = 0.02


class RequestFailedError(Exception):
    """A request got an error or no reply. It may have been executed."""


class Client(Protocol):
    """A cluster client that sends one request at a time."""

    def execute(self, name: str, key: str, *args: Argument) -> Reply:
        """Run a command on the node that serves the key, or raise RequestFailedError."""

    def close(self) -> None:
        """Close all connections."""


class NonRetryingClient:
    """A client with little overhead that follows redirects, but never retries a failed request.

    After a failure it starts over at a random node, so requests also reach a replaced primary.
    """

    def __init__(self, nodes: Sequence[Node], timeout_s: float) -> None:
        self._seeds = [Address(HOST, node.port) for node in nodes]
        self._timeout_s = timeout_s
        self._topology = Topology([random.choice(self._seeds)])
        self._connections: dict[Address, RespConnection] = {}

    def close(self) -> None:
        while self._connections:
            self._connections.popitem()[1].close()

    def execute(self, name: str, key: str, *args: Argument) -> Reply:
        reply: Reply | OSError
        try:
            reply = self._follow_redirects(key, [name, key, *args])
        except OSError as failure:
            reply = failure
        if isinstance(reply, Exception):
            self.close()
            self._topology = Topology([random.choice(self._seeds)])
            raise RequestFailedError(f"{name} {key} failed: {reply}")
        return reply

    def _follow_redirects(self, key: str, command: Command) -> Reply:
        deadline_s = time.monotonic() + self._timeout_s
        exchange = ClusterRequest(
            self._topology, key_slot(key.encode()), command, retries_only_redirects=True
        )
        while isinstance(send := exchange.next_step, Send):
            if send.address not in self._connections:
                opened = connect(*send.address, self._timeout_s)
                self._connections[send.address] = RespConnection(opened)
            connection = self._connections[send.address]
            connection.send(*send.commands)
            replies = [connection.read() for _ in send.commands]
            exchange.on_replies(replies, is_last=time.monotonic() > deadline_s)
        assert isinstance(exchange.next_step, Done)
        return exchange.next_step.replies[0]


class RetryingClient:
    """A client that follows redirects, retries on broken connections and records error replies."""

    def __init__(self, seeds: Callable[[], Sequence[Address]], access: ConnectionOptions) -> None:
        """`seeds` returns the current addresses of the nodes, like a DNS name would."""
        self._get_seed_addresses = seeds
        self._connection_options = access
        self._topology = Topology(seeds())
        self._connections: dict[Address, Connection] = {}
        self.errors = Counter[str]()
        #: When a request last failed, by the wall clock.
        self.failed_at = 0.0

    def close(self) -> None:
        close_all(self._connections.values())

    def execute(self, name: str, key: str, *args: Argument) -> Reply:
        (reply,) = self.call_pipeline_until_ok(key, [name, key, *args])
        if isinstance(reply, Exception):
            raise RequestFailedError(f"{name} {key} failed: {reply}")
        return reply

    def call_pipeline_until_ok(self, key: str, *commands: Command) -> list[Reply]:
        """Run commands on the slot of a key, until none of them gets an error."""
        deadline_s = time.monotonic() + _TIMEOUT_S
        exchange = ClusterRequest(self._topology, key_slot(key.encode()), *commands)
        while isinstance(send := exchange.next_step, Send):
            if time.monotonic() > deadline_s:
                raise TimeoutError(f"no node responded for key {key}: {dict(self.errors)}")
            time.sleep(send.delay_ms / 1000)
            with suppress(AdminError):
                replies = self._send_commands(send.address, send.commands)
                texts = [str(reply) for reply in replies if isinstance(reply, Exception)]
                self.errors.update(text for text in texts if not text.startswith("MOVED"))
                if not any(text.startswith("CLUSTERDOWN") for text in texts):
                    exchange.on_replies(replies)
                    continue
            self.failed_at = time.time()
            self._refresh_slot_map(send.address)
            time.sleep(_RETRY_DELAY_S)
            exchange = ClusterRequest(self._topology, exchange.slot, *commands)
        assert isinstance(exchange.next_step, Done)
        return exchange.next_step.replies

    def _send_commands(self, address: Address, commands: Sequence[Command]) -> list[Reply]:
        if address not in self._connections:
            self._connections[address] = Connection(address, self._connection_options)
        return self._connections[address].call_pipeline(commands)

    def _refresh_slot_map(self, suspect: Address) -> None:
        """Refresh the slot map from a node other than `suspect`."""
        others = [address for address in self._get_seed_addresses() if address != suspect]
        for address in random.sample(others, len(others)):
            with suppress(AdminError):
                (slots,) = self._send_commands(address, [["CLUSTER", "SLOTS"]])
                self._topology = Topology([address])
                self._topology.update_from_cluster_slots(slots, address.host)
                return
