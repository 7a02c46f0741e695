"""Rate-limited access to the nodes of a server or cluster.

Each node has a single connection, which threads share under a lock. Every reply has a size limit
and a timeout. After a node fails to respond, it is skipped briefly so that it doesn't delay other
requests. Where the server supports CLIENT NO-TOUCH, reading a key doesn't count as an access.
"""

import re
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import hiredis

from ...node.cluster_client.channel import Command
from ...node.cluster_client.cluster_request import ClusterRequest, Done, Send
from ...node.cluster_client.nodes import ClusterNodesLine, myself_line, parse_info_fields
from ...node.cluster_client.script_refusals import confirms_refusal, maybe_probe
from ...node.cluster_client.topology import Topology
from ...slots.address import Address
from ...slots.hashing import key_slot
from ...slots.slotset import SlotSet
from ..admin.connection import Connection, ConnectionOptions
from ..admin.failures import AdminError, ReplyError, UnreachableError
from ..admin.topology import read_cluster_nodes
from ..common.wire import Reply, RespConnection
from .pacing import BatchPacer

#: The client name of our connections, used to filter our own commands out of the slow log.
CLIENT_NAME: Final = b"clustrio-browse"
_REPLY_BYTES_MAX: Final = 4_000_000
_OVERSIZED_REPLY_HEAD_BYTES: Final = 64
#: Matches a SCAN reply up to its cursor, skipping any preceding replies to PING and ASKING.
_SCAN_CURSOR_PATTERN: Final = re.compile(rb"(?:\+\w+\r\n)*\*2\r\n\$\d+\r\n(\d+)\r\n\*")
_RETRY_AFTER_FAILURE_S: Final = 2.0
_TOPOLOGY_TTL_S: Final = 2.0
_REDIRECTS_MAX: Final = 4


class ReplyTooLargeError(AdminError):
    """A reply was aborted because it was too large. `head` contains its first bytes."""

    def __init__(self, head: bytes) -> None:
        text = f"the reply contains more than {_REPLY_BYTES_MAX // 10**6} MB"
        super().__init__(text, "use 'clustrio cli'")
        found = _SCAN_CURSOR_PATTERN.match(head)
        #: The cursor to continue from, if this was a reply to SCAN or a similar command.
        self.next_scan_cursor = None if found is None else found[1].decode()


class _SizeLimitedConnection(RespConnection):
    """A `RespConnection` that aborts replies that exceed the size limit."""

    remaining_bytes = _REPLY_BYTES_MAX
    reply_prefix = b""

    def send(self, *commands: Command) -> None:
        self.remaining_bytes = _REPLY_BYTES_MAX
        self.reply_prefix = b""
        super().send(*commands)

    def receive_bytes(self) -> bytes:
        data = super().receive_bytes()
        self.reply_prefix += data[: _OVERSIZED_REPLY_HEAD_BYTES - len(self.reply_prefix)]
        self.remaining_bytes -= len(data)
        if self.remaining_bytes < 0:
            raise ReplyTooLargeError(self.reply_prefix)
        return data


class Node(Connection):
    """A connection to a node, along with the node's last known position in the cluster."""

    def __init__(self, address: Address, nodes: NodePool, number: int) -> None:
        super().__init__(address, nodes.connection_options, nodes.database)
        self._pool = nodes
        #: A stable number for this node, starting at 1.
        self.display_number = number
        self.slots = SlotSet()
        #: The zero-based index of the node's shard, in slot order.
        self.shard_index = 0
        #: The error from the last request, or None if it succeeded.
        self.last_error: AdminError | None = None
        #: Whether reading a key counts as an access, as it does before Redis 7.2.
        self.reads_count_as_access = False
        #: The number of commands that we have sent, by command name.
        self.sent_command_counts = Counter[str]()
        #: Hold this lock to use the connection for more than one pipeline.
        self.lock = threading.RLock()
        self._rate_limit_lock = threading.Lock()
        self._pacer = BatchPacer()
        self._retry_at_s = 0.0
        self._next_batch_at_s = 0.0
        self._round_trip_s = 0.0

    def call_pipeline(self, commands: Sequence[Command]) -> list[Reply]:
        with self.lock:
            if self.last_error is not None and time.monotonic() < self._retry_at_s:
                raise UnreachableError(self.last_error.text, self.last_error.hint)
            try:
                found = super().call_pipeline(commands)
            except (UnreachableError, ReplyError) as failure:
                self.last_error = failure
                self._retry_at_s = time.monotonic() + _RETRY_AFTER_FAILURE_S
                raise
            self.last_error = None
            self.sent_command_counts.update(as_text(args[0]).lower() for args in commands)
            return found

    def rate_limited_pipeline(self, commands: Sequence[Command]) -> list[Reply]:
        """Like `call_pipeline()`, but batches run one at a time, with a delay after each."""
        with self._rate_limit_lock:
            time.sleep(max(0, self._next_batch_at_s - time.monotonic()))
            with self.lock:
                # Connect first, so that the connection time isn't included in the measurement.
                self.call_pipeline([])
                started_s = time.monotonic()
                found = self.call_pipeline(commands)
            ended_s = time.monotonic()
            self._pacer.record_batch(ended_s - started_s - self._round_trip_s)
            if self._pacer.is_load_check_due(ended_s):
                self._pacer.record_load(ended_s, self._count_commands_of_other_clients())
            self._next_batch_at_s = ended_s + self._pacer.delay_s
            return found

    def _count_commands_of_other_clients(self) -> int | None:
        """Return how many commands the node has processed apart from ours, or None if unknown."""
        with self.lock:
            (reply,) = self.call_pipeline([("INFO", "stats")])
            total = parse_info_fields(as_text(reply)).get("total_commands_processed", "")
            return int(total) - self.sent_command_counts.total() if total.isdecimal() else None

    def _connect(self) -> RespConnection:
        # A request may still be in progress when the view is closed.
        if self._pool.is_closed:
            raise ConnectionError("the data browser has been closed")
        wire = _SizeLimitedConnection(super()._connect().socket)
        try:
            trips_s = []
            for args in (("CLIENT", "SETNAME", CLIENT_NAME), ("CLIENT", "NO-TOUCH", "ON")):
                started_s = time.monotonic()
                wire.send(args)
                self.reads_count_as_access = isinstance(wire.read(), hiredis.ReplyError)
                trips_s.append(time.monotonic() - started_s)
        except BaseException:
            wire.close()
            raise
        self._round_trip_s = min(trips_s)
        self.sent_command_counts.update(client=2, readwrite=1)
        return wire


class NodePool:
    """All nodes of the seeds' cluster, or just the first seed if cluster mode is disabled."""

    def __init__(
        self, seeds: Sequence[Address], access: ConnectionOptions, database: int = 0
    ) -> None:
        """Create a node for each seed.

        Multiple seeds are numbered in the given order. With a single seed, primaries are numbered
        first, in slot order.
        """
        self.seeds = seeds
        self.connection_options = access
        self.database = database
        self.is_cluster = False
        self.is_closed = False
        self.members: list[Node] = []
        self.primaries: list[Node] = []
        self._nodes_by_address: dict[Address, Node] = {}
        self._lock = threading.RLock()
        self._topology_expires_at_s = 0.0
        for seed in seeds:
            self._get_or_create_node(seed)

    def close(self) -> None:
        self.is_closed = True
        for node in list(self._nodes_by_address.values()):
            with node.lock:
                node.close()

    def _get_or_create_node(self, address: Address) -> Node:
        with self._lock:
            if address not in self._nodes_by_address:
                number = len(self._nodes_by_address) + 1
                self._nodes_by_address[address] = Node(address, self, number)
            return self._nodes_by_address[address]

    def refresh(self, *, is_urgent: bool = False) -> None:
        """Refresh the slot map. Raise AdminError if no node has ever responded."""
        with self._lock:
            if not is_urgent and time.monotonic() < self._topology_expires_at_s:
                return
            failures = []
            for node in sorted(
                self._nodes_by_address.values(), key=lambda node: node.last_error is not None
            ):
                try:
                    self._read_topology_from(node)
                except AdminError as failure:
                    failures.append(failure)
                    continue
                break
            if not self.members:
                raise failures[0]
            self._topology_expires_at_s = time.monotonic() + _TOPOLOGY_TTL_S

    def _read_topology_from(self, asked: Node) -> None:
        try:
            lines = read_cluster_nodes(asked)
        except ReplyError as refusal:
            is_login_failure = asked.last_error is not None or refusal.error_code == "NOAUTH"
            if is_login_failure or self.is_cluster:
                raise
            # Cluster mode is disabled, or this user may not run CLUSTER NODES.
            self.members = [asked]
            self.primaries = self.members
            return
        if self.seeds[1:] and len(lines) == 1 and not myself_line(lines).slots:
            raise AdminError(f"{asked.address} is not in the cluster", "see 'clustrio status'")
        # A node may report a different address from the one that was used to reach it.
        own_id = myself_line(lines).node_id
        lines_by_address = {
            asked.address if line.node_id == own_id else line.address: line
            for line in lines.values()
            if not line.flags & {"noaddr", "handshake"}
        }
        self._update_members(lines_by_address)

    def _update_members(self, lines_by_address: Mapping[Address, ClusterNodesLine]) -> None:
        shard_of = _shard_indexes(lines_by_address)
        is_first_topology = not self.is_cluster
        if is_first_topology and len(self.seeds) == 1:
            ordered = sorted(
                lines_by_address, key=lambda it: (not lines_by_address[it].slots, shard_of[it], it)
            )
            for number, address in enumerate(ordered, 1):
                self._get_or_create_node(address).display_number = number
        for address, line in lines_by_address.items():
            node = self._get_or_create_node(address)
            node.slots = line.slots
            node.shard_index = shard_of[address]
        self.is_cluster = True
        self.members = sorted(
            map(self._get_or_create_node, lines_by_address), key=lambda node: node.display_number
        )
        self.primaries = [node for node in self.members if node.slots]

    def owner_of(self, key: bytes | None) -> Node:
        """Return the primary that owns a key. If `key` is None, prefer any responsive node."""
        if key is None or not self.is_cluster:
            return min(self.primaries or self.members, key=lambda node: node.last_error is not None)
        slot = key_slot(key)
        for node in self.primaries:
            if slot in node.slots:
                return node
        raise AdminError(f"no node serves slot {slot}", "run 'clustrio cluster check'")

    def send_to_owner(
        self, key: bytes | None, commands: Sequence[Command], *, may_retry: bool = True
    ) -> tuple[Node, list[Reply]]:
        """Send commands to the node that owns a key, following redirects.

        may_retry: whether to send them again if the owner is unreachable and has been replaced.
        """
        self.refresh()
        node = self.owner_of(key)
        exchange = _start_exchange(node, commands)
        for _ in range(_REDIRECTS_MAX):
            send = exchange.next_step
            assert isinstance(send, Send)
            # A redirect can name any address. Only connect to known members, so that the password
            # isn't sent anywhere else.
            node = self._nodes_by_address.get(send.address) or self.owner_of(key)
            try:
                _run_step(exchange, node, send.commands)
            except UnreachableError:
                self.refresh(is_urgent=True)
                owner = self.owner_of(key)
                if not may_retry or owner is node:
                    raise
                exchange = _start_exchange(owner, commands)
                continue
            if isinstance(exchange.next_step, Done):
                return node, exchange.next_step.replies
            self.refresh(is_urgent=True)
        raise AdminError(
            f"{node.address} does not serve this key (gave up after {_REDIRECTS_MAX} attempts)",
            "try again; in a cluster, the user needs permission to run CLUSTER NODES",
        )


def _shard_indexes(lines_by_address: Mapping[Address, ClusterNodesLine]) -> dict[Address, int]:
    """Return the index of each node's shard, in slot order. Shards without slots share the last."""
    owners = [line for line in lines_by_address.values() if line.slots]
    owners.sort(key=lambda line: line.slots.minimum())
    index_by_owner_id = {line.node_id: index for index, line in enumerate(owners)}
    return {
        address: index_by_owner_id.get(line.primary_id or line.node_id, len(owners))
        for address, line in lines_by_address.items()
    }


def _start_exchange(node: Node, commands: Sequence[Command]) -> ClusterRequest:
    return ClusterRequest(Topology([node.address]), None, *commands, retries_only_redirects=True)


def _run_step(exchange: ClusterRequest, node: Node, commands: Sequence[Command]) -> None:
    """Send the commands of an exchange. A redirect that a script made up is its final reply."""
    replies = node.call_pipeline(commands)
    is_made_up = False
    if probe := maybe_probe(commands, replies[-1]):
        *_, probe_reply = node.call_pipeline(probe)
        is_made_up = not confirms_refusal(probe_reply, replies[-1])
        if not is_made_up:
            replies[-1] = probe_reply
    exchange.on_replies(replies, is_last=is_made_up)


def run_on_each_node[Result](
    nodes: Sequence[Node], work: Callable[[Node], Result], notes: list[str]
) -> Iterator[tuple[Node, Result]]:
    """Run `work` on the nodes concurrently. Failed nodes are skipped and added to `notes`."""
    with ThreadPoolExecutor(16) as pool:
        futures = [pool.submit(work, node) for node in nodes]
    for node, future in zip(nodes, futures, strict=True):
        try:
            yield node, future.result()
        except AdminError as failure:
            notes.append(f"Node {node.display_number} was skipped: {failure.text.rstrip('.')}.")


def as_text(argument: object) -> str:
    return argument.decode(errors="replace") if isinstance(argument, bytes) else str(argument)


def int_or_none(reply: Reply) -> int | None:
    return reply if isinstance(reply, int) else None


def require_list(node: Node, command: Command, reply: Reply) -> list[Reply]:
    """Return the reply if it is an array, and raise ReplyError otherwise."""
    if isinstance(reply, list):
        return reply
    raise node.reply_error(command, reply if isinstance(reply, Exception) else ValueError(reply))
