"""Decide whether a node can be reset with commands, which is much faster than restarting it.

A node's command statistics show everything that its clients have done since the last reset. Only
commands that are known to be harmless are accepted, so that a new command causes a restart instead
of leaking state into the next test. This works for Redis and Valkey nodes too.
"""

import contextlib
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, Final, NamedTuple

from ...node.cluster_client.nodes import parse_info_fields, parse_nodes
from ..common.wire import CallError, LocalConnection
from .shape import NodePlan
from .system_load import timeout_scale_factor

SCRIPT_RESET_REQUESTS: Final = ("SCRIPT FLUSH SYNC", "FUNCTION FLUSH SYNC")
STATISTICS_RESET_REQUESTS: Final = (
    "SLOWLOG RESET",
    "LATENCY RESET",
    "ACL LOG RESET",
    "CONFIG RESETSTAT",
)
#: Follows our own CONFIG RESETSTAT. If it is missing, a client has erased the statistics.
_MARKER_COMMAND: Final = "slowlog|help"
#: Commands in these ACL categories only affect keys, scripts and their own connection.
_HARMLESS_CATEGORIES: Final = (
    "connection",
    "keyspace",
    "pubsub",
    "read",
    "scripting",
    "transaction",
)
#: Other commands that change nothing that a reset wouldn't undo, with all their subcommands.
_HARMLESS_COMMANDS: Final = frozenset(
    """
    info time role lastsave memory slowlog latency psync replconf config|get client|list client|kill
    acl|cat acl|getuser acl|list acl|log acl|users acl|whoami module|list hello keys
    cluster|countkeysinslot cluster|getkeysinslot cluster|info cluster|keyslot cluster|links
    cluster|myid cluster|myshardid cluster|nodes cluster|replicas cluster|shards cluster|slots
    ft.aggregate ft.info ft.search ft._list
    ping select wait client|id command|info
    """.split()  # noqa: SIM905
)
#: A reset undoes these commands, but restoring the keys doesn't.
_DESTRUCTIVE_COMMANDS: Final = (
    "flushall",
    "flushdb",
    "swapdb",
    "script|flush",
    "function|delete",
    "function|flush",
    "function|load",
    "function|restore",
)
_LOADING_COMMANDS: Final = ("script|load", "function|load", "function|restore")
#: These fields of INFO count data that a node has deleted by itself, as when a test freezes time.
_LOST_DATA_FIELDS: Final = ("expired_keys", "expired_subkeys", "evicted_keys")
#: A node that takes longer to reply is restarted. It may be in CLIENT PAUSE, for example.
_REPLY_TIMEOUT_S: Final = 2.0

Call = Callable[..., Any]


class Changes(NamedTuple):
    """What has happened to some nodes. The values only have a meaning when they are compared."""

    #: Increases when clients write keys or load scripts.
    data: int
    #: Increases after any other change by a client, such as CONFIG SET.
    other: int
    #: Differs after a change through the Python API, such as a restart.
    own: object
    #: Whether clients have left nothing behind that a reset would remove.
    is_empty: bool
    #: How to reach the nodes.
    ports: Sequence[int]
    password: str | None


def is_undone_by_reset(name: str, categories: Collection[str], *, has_keys: bool) -> bool:
    """Return whether a reset without a restart is certain to undo all effects of a command."""
    if name in _HARMLESS_COMMANDS or name.partition("|")[0] in _HARMLESS_COMMANDS:
        return True
    if "admin" in categories or name.startswith("ft."):
        return False
    return has_keys or any(each in categories for each in _HARMLESS_CATEGORIES)


def _connect(port: int, password: str | None) -> contextlib.closing[LocalConnection]:
    timeout_s = _REPLY_TIMEOUT_S * timeout_scale_factor()
    return contextlib.closing(LocalConnection(port, timeout_s, password))


def _call_all(connections: Sequence[LocalConnection], *requests: str) -> list[list[Any]]:
    """Send requests to several nodes in one round trip, and return the replies of each node."""
    for connection in connections:
        connection.send(*(request.split() for request in requests))
    return [[connection.read() for _ in requests] for connection in connections]


def _executed_commands(call: Call, stats: bytes) -> Iterator[tuple[str, int, list[str], bool]]:
    """Yield the name, calls and categories of each relevant command, and whether it is undone."""
    calls = {
        name.removeprefix("cmdstat_"): int(fields.partition(",")[0].removeprefix("calls="))
        for name, fields in parse_info_fields(stats.decode()).items()
    }
    if calls.pop(_MARKER_COMMAND, 0):
        calls.pop("config|resetstat", None)
    names = [name for name in calls if calls[name] and name not in _HARMLESS_COMMANDS]
    for name, info in zip(names, call("COMMAND", "INFO", *names) if names else (), strict=True):
        categories = [each.decode().lstrip("@") for each in info[6]] if info else ["admin"]
        has_keys = bool(info) and (info[3] > 0 or b"movablekeys" in info[2])
        yield name, calls[name], categories, is_undone_by_reset(name, categories, has_keys=has_keys)


def count_changes(ports: Sequence[int], password: str | None, own: object) -> Changes:
    """Count the commands that have changed some nodes. `own` stands for the caller's changes."""
    data_count = 0
    other_count = 0
    is_empty = True
    try:
        for port in ports:
            with _connect(port, password) as connection:
                call: Call = connection.call
                command_stats = call("INFO", "commandstats")
                for name, calls, categories, is_undone in _executed_commands(call, command_stats):
                    if not is_undone or name in _DESTRUCTIVE_COMMANDS:
                        other_count += calls
                    elif "write" in categories or name == "script|load":
                        data_count += calls
                    is_empty &= is_undone and name not in _LOADING_COMMANDS
                info = call("INFO", "stats", "keyspace").decode()
                stats = parse_info_fields(info)
                other_count += sum(int(stats.get(name, 0)) for name in _LOST_DATA_FIELDS)
                is_empty &= ":keys=" not in info
    except OSError, CallError:
        own = object()  # Makes the result unequal to any other.
        is_empty = False
    return Changes(data_count, other_count, own, is_empty, ports, password)


def reset_with_commands(
    ports: Sequence[int],
    password: str | None,
    *,
    keeps_idle_clients: bool = True,
    plans: Sequence[NodePlan] = (),
) -> bool:
    """Remove the clients, data and statistics of some nodes. Return False if they must restart.

    plans: for the nodes of a cluster, the roles and slots that they must still have.
    """
    try:
        with contextlib.ExitStack() as stack:
            connections = [stack.enter_context(_connect(port, password)) for port in ports]
            calls = [each.call for each in connections]
            clients = _call_all(connections, "CLIENT ID", "CLIENT LIST")
            for call, (own_id, client_list) in zip(calls, clients, strict=True):
                for each in client_ids(client_list, only_busy=keeps_idle_clients) - {own_id}:
                    call("CLIENT", "KILL", "ID", each)
            cluster_requests = ("CLUSTER INFO", "CLUSTER NODES") if plans else ()
            states = _call_all(
                connections, "INFO commandstats", "INFO keyspace", "ROLE", *cluster_requests
            )
            for plan, (*_, info, nodes) in zip(plans, states, strict=False):
                if not _is_as_planned(plan, plans, info, nodes):
                    return False
            for call, (stats, keyspace, role, *_) in zip(calls, states, strict=True):
                if not _delete_data(call, stats, keyspace, role):
                    return False
            _call_all(connections, *STATISTICS_RESET_REQUESTS, _MARKER_COMMAND.replace("|", " "))
    except OSError, CallError:
        return False
    return True


def _is_as_planned(plan: NodePlan, plans: Sequence[NodePlan], info: bytes, nodes: bytes) -> bool:
    """Return whether CLUSTER INFO and CLUSTER NODES show a healthy node in its original role."""
    lines = parse_nodes(nodes.decode())
    if b"cluster_state:ok" not in info or lines.keys() != {each.node_id for each in plans}:
        return False
    own = lines[plan.node_id]
    primary_id = None if plan.primary_index is None else plans[plan.primary_index].node_id
    is_resharding = own.migrating or own.importing
    return own.primary_id == primary_id and own.slots == plan.slot_set and not is_resharding


def client_ids(client_list: bytes, *, only_busy: bool) -> set[int]:
    """Return the IDs in a reply to CLIENT LIST, except those of replication and of sentinels.

    A busy client could affect the next test: it is blocked, subscribed, in a transaction or in the
    middle of a request. Idle clients should stay connected, because not all of them reconnect.
    """
    ids = set()
    for line in client_list.splitlines():
        client = dict(field.partition(b"=")[::2] for field in line.split())
        is_node = set(client[b"flags"]) & set(b"MS") or client[b"name"].startswith(b"sentinel-")
        is_busy = set(client[b"flags"]) - set(b"NUreT") or any(
            int(client.get(name, 0)) for name in (b"watch", b"qbuf", b"omem")
        )
        if not is_node and (is_busy or not only_busy):
            ids.add(int(client[b"id"]))
    return ids


def _delete_data(call: Call, stats: bytes, keyspace: bytes, role: list[Any]) -> bool:
    """Delete a node's keys and scripts. Return False if it must restart instead."""
    used_categories = set()
    for _, _, categories, is_undone in _executed_commands(call, stats):
        if not is_undone:
            return False
        used_categories.update(categories)
    has_scripts = "scripting" in used_categories
    if role[0] != b"master":
        # Scripts aren't replicated.
        if has_scripts:
            call("SCRIPT", "FLUSH", "SYNC")
        return bool(role[3] == b"connected")
    # After a write, a replica may still have a key that the primary has already deleted.
    if not (has_scripts or "write" in used_categories or b":keys=" in keyspace):
        return True
    for request in ("FLUSHALL SYNC", *(SCRIPT_RESET_REQUESTS if has_scripts else ())):
        call(*request.split())
    return bool(call("WAIT", len(role[2]), int(_REPLY_TIMEOUT_S * 500)) >= len(role[2]))
