"""The tests that `test_isolation.py` runs in a project of their own.

Each test first checks that it can't tell what earlier tests have done, and then changes one kind of
state. A probe runs before the first of these tests and after each of them. It always fails, and its
report must always be the same.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pprint import pformat
from random import Random
from typing import Any, Final

import pytest

from clustrio import LocalCluster, LocalSentinel, Server
from clustrio.node.dispatch.registry import Flag, declared_commands, walk_specs
from clustrio.tools.common.wire import CallError, LocalConnection
from clustrio.tools.dev.server_process import CLUSTRIO_SERVER_COMMAND
from clustrio.tools.local import fault_kinds
from clustrio.tools.local.cluster import supervisor_of
from clustrio.tools.local.resetting import is_undone_by_reset

from ...support.generation.extremes import RULES
from ...support.generation.grammars import GRAMMARS

_LIBRARY: Final = "#!lua name=library\nredis.register_function('one', function() return 1 end)"
_SCRIPT_SHA: Final = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db"
#: Requests for the kinds of state that random requests don't reach.
_REQUESTS: Final[dict[str, list[list[str]]]] = {
    "function": [["FUNCTION", "LOAD", _LIBRARY]],
    "config": [["CONFIG", "SET", "maxmemory", "1"]],
    "hidden-config": [["CONFIG", "SET", "maxmemory", "1"], ["CONFIG", "RESETSTAT"]],
    "user": [["ACL", "SETUSER", "ann", "on"]],
    "password": [["ACL", "SETUSER", "default", ">secret"]],
    "client-pause": [["CLIENT", "PAUSE", "900000", "WRITE"]],
    "flush": [["FLUSHALL"]],
}
#: The arguments of the faults, apart from the node.
_FAULT_ARGUMENTS: Final[dict[str, dict[str, Any]]] = {
    "advance_clock": {"duration": "30d"},
    "inject_error": {"reply": "LOADING", "command": "TIME", "times": 99},
    "lose_reply": {"command": "TIME", "times": 99},
    "slow": {"latency_ms": 60_000},
}
#: What can be done to a cluster apart from the declared faults.
_CLUSTER_CHANGES: Final[dict[str, Callable[[LocalCluster], object]]] = {
    "outage": lambda cluster: cluster.disconnect(),
    "add-node": lambda cluster: cluster.add_node(),
    "open-slot": lambda cluster: cluster.open_slot(0, to=2),
    "slow-clients": lambda cluster: cluster.slow(1, 60_000, peers="clients"),
    "slow-bus": lambda cluster: (
        cluster.slow(1, 60_000, peers=2),
        cluster.node(1).call("PUBLISH", "news", "delayed"),
    ),
    "other-server": lambda cluster: cluster.restart(
        3, server=CLUSTRIO_SERVER_COMMAND if cluster.mode == "processes" else None
    ),
}
_STATE_QUERIES: Final = (
    "CONFIG GET *",
    "ACL LIST",
    "FUNCTION LIST",
    "PUBSUB CHANNELS",
    "INFO keyspace",
)
#: These aren't reset while the servers hold the data of a fixture.
_DATA_QUERIES: Final = (
    f"SCRIPT EXISTS {_SCRIPT_SHA}",
    "ACL LOG",
    "INFO errorstats",
)

_initial_states: dict[bool, object] = {}
_abandoned_connections: list[LocalConnection] = []


def _ports(servers: Any) -> list[int]:
    return [servers.port] if isinstance(servers, Server) else [node.port for node in servers.nodes]


def _connections(servers: Any) -> Iterator[LocalConnection]:
    for port in _ports(servers):
        with closing(LocalConnection(port, 30)) as connection:
            yield connection


def _observe(servers: Any, *, shares_data: bool) -> list[object]:
    state: list[object] = []
    for connection in _connections(servers):
        call: Callable[..., Any] = connection.call
        assert abs(int(call("TIME")[0]) - time.time()) < 3600
        queries = _STATE_QUERIES + (() if shares_data else _DATA_QUERIES)
        state += [call(*query.split()) for query in queries]
        state += [call("ROLE")[0], b"paused_actions:none" in call("INFO", "clients")]
        if isinstance(servers, LocalCluster):
            state.append([(*slots[:2], slots[2][1]) for slots in call("CLUSTER", "SLOTS")])
            assert b"->-" not in call("CLUSTER", "NODES")
    # Nodes notice a full disk only when they write to it.
    if isinstance(servers, Server):
        assert not servers._has_full_disk
    elif isinstance(servers, LocalCluster):
        faults = supervisor_of(servers).faults
        assert not any(faults.find(node.index, "fill_disk", "throttle") for node in servers)
    return state


def _send_harmless_commands(servers: Any) -> None:
    """Send random requests for every command that is supposed not to require a restart."""
    specs = {spec.full_name: spec for spec in walk_specs(declared_commands())}
    rules = {
        rule.full_name: rule
        for each in (GRAMMARS, RULES)
        for group in each.values()
        for rule in group
    }
    random = Random(1)
    for name, spec in specs.items():
        if not is_undone_by_reset(name, spec.categories, has_keys=bool(spec.key_specs)):
            continue
        if Flag.BLOCKING in spec.flags or name in ("psync", "client|reply", "wait", "waitaof"):
            continue
        request = rules[name].draw(random) if name in rules else name.split("|")
        for connection in _connections(servers):
            with suppress(CallError):
                connection.call(*request)
    for port in _ports(servers):
        for text in ("SCRIPT LOAD return\t1", "AUTH nobody wrong", "SUBSCRIBE news"):
            _abandoned_connections.append(LocalConnection(port, 30))
            with suppress(CallError):
                _abandoned_connections[-1].call(
                    *(each.replace("\t", " ") for each in text.split(" "))
                )


def _inject(servers: Any, name: str) -> None:
    arguments = _FAULT_ARGUMENTS.get(name, {})
    if isinstance(servers, Server) or name in ("advance_clock", "lose_reply"):
        getattr(servers, name)(**arguments)
    elif isinstance(servers, LocalSentinel):
        getattr(servers, name)(servers.nodes[0])
    elif name == "migrate":
        servers.migrate(range(2), to=2)
    elif name == "partition":
        servers.partition(1, [2, "clients"])
    elif name == "failover":
        servers.failover("replica:1", "TAKEOVER")
    else:
        getattr(servers, name)(node="primary:1", **arguments)


def changes_of(kind: str) -> list[str]:
    """Return the names of the changes for "server", "cluster" or "sentinel"."""
    interface = fault_kinds.SERVER if kind == "server" else fault_kinds.CLUSTER
    faults = [*fault_kinds.faults_of(interface)]
    if kind == "sentinel":
        faults = [name for name in faults if hasattr(LocalSentinel, name)]
    return ["commands", *_REQUESTS, *faults, *(_CLUSTER_CHANGES if kind == "cluster" else ())]


def check_and_change(servers: Any, loaded_keys: list[str], change: str) -> None:
    """Check that the servers are as the fixtures have left them, and then change them."""
    state = _observe(servers, shares_data=bool(loaded_keys))
    assert state == _initial_states.setdefault(bool(loaded_keys), state)
    with servers.client() as client:
        assert client.exists("item") == len(loaded_keys)
        assert client.set("written", 1, nx=True)
        assert client.append("item", "!") == (5 if loaded_keys else 1)
    if change == "commands":
        _send_harmless_commands(servers)
    elif change in _CLUSTER_CHANGES:
        _CLUSTER_CHANGES[change](servers)
    elif change in _REQUESTS:
        for connection in _connections(servers):
            for request in _REQUESTS[change]:
                # Replicas reject writes.
                with suppress(CallError):
                    connection.call(*request)
    else:
        _inject(servers, change)


def probe(servers: Any, loaded_keys: list[str]) -> None:
    """Use the servers and their faults, and then fail with everything that was observed."""
    seen = _observe(servers, shares_data=bool(loaded_keys))
    ports = _ports(servers)
    with closing(LocalConnection(ports[:2][-1], 30)) as subscriber, servers.client() as client:
        subscriber.call("SUBSCRIBE", "probe")
        with closing(LocalConnection(ports[0], 30)) as publisher:
            publisher.call("PUBLISH", "probe", "hello")
        seen += [subscriber.read(), client.get("item"), client.incr("written")]
        if not isinstance(servers, LocalSentinel):
            with servers.lose_reply(command="INCRBY"):
                seen.append(client.incr("written"))
            client.expire("written", 3600)
            servers.advance_clock("1h")
            seen.append(client.exists("written"))
    if isinstance(servers, LocalCluster):
        seen += [(node.node_id, node.is_clustrio) for node in servers]
        servers.migrate(0, to=2)
        servers.failover("replica:2", "TAKEOVER")
        servers.wait_for_ok()
        # The new ID must only depend on the seed, or the report's seed couldn't repeat a failure.
        seen.append(servers.wipe(3).node_id)
    elif isinstance(servers, LocalSentinel):
        seen += [servers.primary.name, servers.sentinels[0].call("SENTINEL", "CONFIG", "GET", "*")]
    pytest.fail(f"the probe has finished\n{pformat(seen)}", pytrace=False)
