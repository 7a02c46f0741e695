"""The source or the target of an import, which is either a single server or a cluster."""

import contextlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

import hiredis
from attrs import frozen

from ....node.cluster_client.channel import Command, Reply
from ....node.cluster_client.cluster_request import ClusterRequest, Done, Send
from ....node.cluster_client.nodes import ClusterNodesLine, parse_info_fields
from ....node.cluster_client.topology import Topology
from ....slots.address import Address
from ....slots.hashing import SLOT_COUNT, key_slot
from ....slots.slotset import SlotSet
from ..connection import ConnectionOptions
from ..failures import ClassifiedAdminError
from .backlog import BATCH_KEYS, batch_by_size
from .errors import (
    COMMAND_UNAVAILABLE_ERRORS,
    TransientImportError,
    error_for_reply,
    format_key,
    unexpected_reply_error,
)
from .link import Link
from .marker import INTERNAL_KEYS
from .parsing import (
    InfoFields,
    TopologyView,
    as_bytes,
    as_list,
    as_map,
    as_text,
    key_counts_by_database,
    parse_scan_reply,
    parse_topology_view,
)

_REDIRECTS_MAX: Final = 5
_MISSING_KEY_EXPIRETIME: Final = -2


class DumpedKey(NamedTuple):
    """A key as DUMP and PEXPIRETIME return it. `payload` is None if the key doesn't exist."""

    key: bytes
    payload: bytes | None
    expires_at_ms: int


@frozen
class Primary:
    run_id: str
    slots: SlotSet
    #: None on a single server.
    topology_view: TopologyView | None
    #: The number of healthy replicas that the cluster lists.
    healthy_replica_count: int


class ImportEndpoint(contextlib.AbstractContextManager["ImportEndpoint"]):
    """Connections to all primaries, valid for one topology.

    A change raises TransientImportError.
    """

    def __init__(self, role: str, seed: Address, access: ConnectionOptions) -> None:
        self.source_or_target = role
        self.seed = seed
        self.primaries: dict[Address, Primary] = {}
        self.was_client_name_accepted = True
        self.connection_options = access.with_seed_tls_hostname(seed)
        self._client_name = ""
        self._on_new_connection: Callable[[], None] = lambda: None
        self._links: dict[tuple[Address, int], Link] = {}
        self._push_links: list[Link] = []
        #: The IDs of the cluster's nodes, which replace the seed if it is down.
        self._node_ids_by_address: dict[Address, str] = {}
        self._topology = Topology([seed])

    # --- connections and topology -----------------------------------------------------------------

    def __exit__(self, *failure: object) -> None:
        self.close()

    def close(self) -> None:
        for link in (*self._links.values(), *self._push_links):
            link.close()
        self._links = {}
        self._push_links = []

    def open(self, name: str, on_new_connection: Callable[[], None] = lambda: None) -> None:
        """Replace all connections, and discover the topology. `name` appears in CLIENT LIST.

        `on_new_connection` is called for each connection that is added later, before it is used.
        """
        self.close()
        self._client_name = name
        self._on_new_connection = on_new_connection
        waiting = self._find_primaries()
        primaries = dict[Address, Primary]()
        while waiting:
            if (address := waiting.pop()) not in primaries:
                link = self._connect(address)
                self._links[address, 0] = link
                primary = self._describe_primary(link, address)
                primaries[address] = primary
                # One node's view may be incomplete, and a missed primary means missed writes.
                waiting += primary.topology_view.primaries if primary.topology_view else ()
        covered = SlotSet()
        for primary in primaries.values():
            covered |= primary.slots
        claimed = sum(len(primary.slots) for primary in primaries.values())
        if not len(covered) == claimed == SLOT_COUNT:
            raise TransientImportError(
                f"some slots of the {self.source_or_target} have no owner, or more than one"
            )
        self.primaries = dict(sorted(primaries.items()))
        self._topology = Topology([*self.primaries])
        rows: list[Reply] = [
            [first, last, [address.host.encode(), address.port]]
            for address, primary in primaries.items()
            for first, last in primary.slots.ranges()
        ]
        self._topology.update_from_cluster_slots(rows, self.seed.host)

    def _find_primaries(self) -> list[Address]:
        failures = []
        for address in dict.fromkeys([self.seed, *self._node_ids_by_address]):
            try:
                with contextlib.closing(self._connect(address)) as link:
                    is_cluster = _read_info(link, "cluster").get("cluster_enabled") == "1"
                    view, lines = _read_topology_view(link, address) if is_cluster else (None, [])
            except TransientImportError as failure:
                failures.append(failure)
                continue
            # The address of a former member may now belong to an unrelated server.
            if address == self.seed or (
                view and view.node_id == self._node_ids_by_address[address]
            ):
                self._node_ids_by_address = {line.address: line.node_id for line in lines}
                return [*view.primaries] if view else [address]
        raise failures[0]

    def _describe_primary(self, link: Link, address: Address) -> Primary:
        info = _read_info(link, "server", "persistence", "replication", "cluster")
        if info.get("loading") == "1":
            raise TransientImportError(f"{link.label} is loading its data")
        _require_primary(link, info)
        if "run_id" not in info:
            raise unexpected_reply_error("INFO has no run_id")
        if info.get("cluster_enabled") != "1":
            return Primary(info["run_id"], SlotSet.full(), None, 0)
        view, lines = _read_topology_view(link, address)
        replicas = sum(line.primary_id == view.node_id for line in lines)
        return Primary(info["run_id"], view.slots, view, replicas)

    def _connect(self, address: Address) -> Link:
        link = Link(self.source_or_target, address, self.connection_options)
        try:
            for command in self.connection_options.login_commands():
                link.call(*command)
            # All three are optional. READWRITE disables `cluster-forward`, with which SCAN would
            # cover the whole cluster. NO-TOUCH keeps the import from affecting eviction.
            link.send(
                [
                    ("CLIENT", "SETNAME", self._client_name),
                    ("READWRITE",),
                    ("CLIENT", "NO-TOUCH", "ON"),
                ]
            )
            self.was_client_name_accepted = link.read_pipeline_replies()[0] == b"OK"
            if self.source_or_target == "target":
                # A large key could otherwise exceed `maxmemory-clients`.
                link.try_call("CLIENT", "NO-EVICT", "ON")
        except BaseException:
            link.close()
            raise
        return link

    def _check_run_id_unchanged(self, link: Link, address: Address) -> None:
        """Check a new connection, so that a server that restarted empty is never read."""
        known = [self.primaries[address]] if address in self.primaries else self.primaries.values()
        if _read_info(link, "server").get("run_id") not in {primary.run_id for primary in known}:
            raise TransientImportError(f"{link.label} has restarted, or is a new primary")

    def get_or_open_link(self, address: Address, database: int = 0) -> Link:
        """Return the connection to a database of a primary, opening it if necessary."""
        if (address, database) not in self._links:
            link = self._connect(address)
            self._links[address, database] = link
            self._check_run_id_unchanged(link, address)
            reply = link.try_call("SELECT", database) if database else None
            if isinstance(reply, hiredis.ReplyError) and not str(reply).startswith("NOPERM"):
                raise ClassifiedAdminError(
                    "database",
                    f"{link.label} has no database {database}: {reply}",
                    f"set 'databases', or 'cluster-databases' in a cluster, to {database + 1} or "
                    "more",
                )
            link.raise_if_error(["SELECT"], reply)
            self._on_new_connection()
        return self._links[address, database]

    def existing_links_to(self, address: Address) -> list[Link]:
        """Return the open connections to a node."""
        return [link for (each, _), link in self._links.items() if each == address]

    def open_push_link(self, address: Address) -> Link:
        """Open a separate connection for push messages."""
        self._push_links.append(link := self._connect(address))
        self._check_run_id_unchanged(link, address)
        return link

    def read_info_and_check_topology(self, *sections: str) -> dict[Address, InfoFields]:
        """Return the INFO of every primary, and check that the topology hasn't changed."""
        commands: list[Command] = [("INFO", "replication", *sections), ("CLUSTER", "NODES")]
        for address, primary in self.primaries.items():
            self.get_or_open_link(address).send(commands if primary.topology_view else commands[:1])
        found: dict[Address, InfoFields] = {}
        for address, primary in self.primaries.items():
            link = self.get_or_open_link(address)
            info, *nodes = (
                as_text(reply)
                for reply in map(
                    link.raise_if_error, commands, link.read_pipeline_replies(), strict=False
                )
            )
            found[address] = parse_info_fields(info)
            _require_primary(link, found[address])
            if nodes and parse_topology_view(nodes[0], address.host)[0] != primary.topology_view:
                raise TransientImportError(
                    f"the topology of the {self.source_or_target} has changed"
                )
        return found

    def check_seed_identity(self) -> str:
        """Raise TransientImportError if the seed now leads to another server or cluster.

        A load balancer or a DNS name can be redirected while the old connections stay open. If a
        single server's address is unreachable, return the reason. A cluster may lose any node.
        """
        node_ids = {
            each.topology_view.node_id for each in self.primaries.values() if each.topology_view
        }
        try:
            with contextlib.closing(self._connect(self.seed)) as link:
                info = _read_info(link, "server", "cluster")
                if node_ids and info.get("cluster_enabled") == "1":
                    is_same = any(
                        line.node_id in node_ids for line in _read_topology_view(link, self.seed)[1]
                    )
                else:
                    is_same = info.get("run_id") in self.run_ids
        except TransientImportError as failure:
            return "" if node_ids else str(failure)
        if not is_same:
            raise TransientImportError(f"the address {self.seed} now leads to another server")
        return ""

    @property
    def is_cluster(self) -> bool:
        return any(primary.topology_view for primary in self.primaries.values())

    @property
    def run_ids(self) -> set[str]:
        return {primary.run_id for primary in self.primaries.values()}

    # --- keys -------------------------------------------------------------------------------------

    def call(self, name: str, key: bytes, *arguments: str | int) -> Reply:
        """Run a command on a key in database 0."""
        return self.run_per_key(0, {key: (name, key, *arguments)})[key]

    def run_per_key(
        self,
        database: int,
        commands: dict[bytes, Command],
        tolerated: tuple[str, ...] = (),
        size: int = 0,
    ) -> dict[bytes, Reply]:
        """Run one command for each key. Errors are raised, unless they start with `tolerated`."""
        groups = self._group_by_owner(database, commands)
        for link, keys in groups:
            link.send([commands[key] for key in keys])
        found: dict[bytes, Reply] = {}
        rejected = []
        for link, keys in groups:
            replies = link.read_pipeline_replies(size)
            found.update(zip(keys, replies, strict=True))
            if hiredis.ReplyError in map(type, replies):
                rejected += [key for key in keys if isinstance(found[key], hiredis.ReplyError)]
        for key in rejected:
            (found[key],) = self._follow_redirects(
                database, key, [commands[key]], [found[key]], tolerated, size
            )
        return found

    def dump_keys(self, database: int, sizes: dict[bytes, int]) -> Iterator[DumpedKey]:
        """Yield keys as they arrive, so that wrong size estimates can't exhaust the memory."""
        size = sum(sizes.values())
        rejected = []
        groups = self._group_by_owner(database, sizes)
        for link, keys in groups:
            link.send(*map(_dump_commands, keys))
        for link, keys in groups:
            for key in keys:
                replies = link.read_pipeline_replies(size)
                if hiredis.ReplyError in map(type, replies):
                    rejected.append(key)
                else:
                    yield _parse_dump_replies(key, replies)
                del replies
            link.release_buffer()
        for key in rejected:
            yield _parse_dump_replies(
                key, self._follow_redirects(database, key, _dump_commands(key), None, (), size)
            )

    def _group_by_owner(
        self, database: int, keys: Iterable[bytes]
    ) -> list[tuple[Link, list[bytes]]]:
        groups = defaultdict[Address, list[bytes]](list)
        if len(self.primaries) == 1:
            groups[self._topology.owner(None)] = [*keys]
        else:
            for key in keys:
                groups[self._topology.owner(key_slot(key))].append(key)
        return [
            (self.get_or_open_link(address, database), own)
            for address, own in groups.items()
            if own
        ]

    def _follow_redirects(
        self,
        database: int,
        key: bytes,
        commands: Sequence[Command],
        replies: list[Reply] | None,
        tolerated: tuple[str, ...],
        size: int,
    ) -> list[Reply]:
        """Follow the redirects for one key, and raise an exception for any other error.

        `replies` are those of the slot's owner, or None if the commands must be sent to it first.
        """
        exchange = ClusterRequest(
            self._topology, key_slot(key), *commands, retries_only_redirects=True
        )
        for attempt in range(_REDIRECTS_MAX + 1):
            if not isinstance(step := exchange.next_step, Send):
                break
            link = self.get_or_open_link(step.address, database)
            if replies is None:
                link.send(step.commands)
                replies = link.read_pipeline_replies(size)
                link.release_buffer()
            exchange.on_replies(replies, is_last=attempt == _REDIRECTS_MAX)
            replies = None
        assert isinstance(exchange.next_step, Done)
        for command, reply in zip(commands, exchange.next_step.replies, strict=True):
            if isinstance(reply, hiredis.ReplyError) and not str(reply).startswith(tolerated):
                request = f"{command[0]!s} of {format_key(key)} in database {database}"
                raise error_for_reply(link.label, request, str(reply))
        return exchange.next_step.replies

    def estimate_key_sizes(self, database: int, keys: Iterable[bytes]) -> dict[bytes, int]:
        """Estimate the sizes of keys. The size is 0 if the key or MEMORY USAGE is missing."""
        replies = self.run_per_key(
            database, {key: ("MEMORY", "USAGE", key) for key in keys}, COMMAND_UNAVAILABLE_ERRORS
        )
        return {key: size if isinstance(size, int) else 0 for key, size in replies.items()}

    def missing_keys(self, database: int, keys: Iterable[bytes]) -> list[bytes]:
        """Return the keys that don't exist."""
        replies = self.run_per_key(database, {key: ("EXISTS", key) for key in keys})
        return [key for key, reply in replies.items() if reply == 0]

    def key_counts(self) -> dict[Address, dict[int, int]]:
        """Return the number of keys in each database of each primary."""
        return {
            address: key_counts_by_database(info)
            for address, info in self.read_info_and_check_topology("keyspace").items()
        }

    def scan(self) -> Iterator[tuple[int, list[bytes]]]:
        """Yield all keys except the import's own, in batches, each with its database.

        A SCAN without keys yields an empty batch, so that the caller can check its deadline.
        """
        for address, databases in self.key_counts().items():
            for database in databases:
                cursor = b""
                while cursor != b"0":
                    link = self.get_or_open_link(address, database)
                    cursor, keys = parse_scan_reply(
                        link.call("SCAN", cursor or b"0", "COUNT", BATCH_KEYS - 32)
                    )
                    for batch in [
                        *batch_by_size((key, 0) for key in keys if key not in INTERNAL_KEYS)
                    ] or [{}]:
                        yield database, [*batch]

    def function_libraries_of(self, address: Address) -> dict[bytes, bytes]:
        """Return the code of a primary's function libraries, by name."""
        link = self.get_or_open_link(address)
        reply = link.try_call("FUNCTION", "LIST", "WITHCODE")
        if isinstance(reply, hiredis.ReplyError) and str(reply).startswith("ERR unknown command"):
            return {}
        rows = map(as_map, as_list(link.raise_if_error(["FUNCTION LIST"], reply)))
        return {
            as_bytes(row.get(b"library_name")): as_bytes(row.get(b"library_code")) for row in rows
        }

    def all_function_libraries(self) -> dict[bytes, bytes]:
        return {
            name: code
            for each in self.primaries
            for name, code in self.function_libraries_of(each).items()
        }


def _read_info(link: Link, *sections: str) -> InfoFields:
    return parse_info_fields(as_text(link.call("INFO", *sections)))


def _read_topology_view(
    link: Link, address: Address
) -> tuple[TopologyView, list[ClusterNodesLine]]:
    return parse_topology_view(as_text(link.call("CLUSTER", "NODES")), address.host)


def _require_primary(link: Link, info: InfoFields) -> None:
    if info.get("role") != "master":
        raise TransientImportError(f"{link.label} is a replica, not a primary")


def _dump_commands(key: bytes) -> Sequence[Command]:
    return ("DUMP", key), ("PEXPIRETIME", key)


def _parse_dump_replies(key: bytes, replies: list[Reply]) -> DumpedKey:
    payload, expires_at_ms = replies
    if payload is None or expires_at_ms == _MISSING_KEY_EXPIRETIME:
        return DumpedKey(key, None, _MISSING_KEY_EXPIRETIME)
    if not (isinstance(payload, bytes) and payload and isinstance(expires_at_ms, int)):
        raise unexpected_reply_error(replies)
    return DumpedKey(key, payload, expires_at_ms)
