"""GET and SET skip the gate with every setting, except those that the documentation lists."""

import re
from collections.abc import Iterator
from random import Random

import pytest

from clustrio.node.config import Config
from clustrio.node.config.directive import AnyDirective, Trait
from clustrio.node.config.kinds import BooleanKind, EnumKind, IntegerKind, MemoryKind
from clustrio.node.core import IS_COMPILED
from clustrio.node.dispatch.argument_syntax import ArgumentType, parse_arguments
from clustrio.node.dispatch.holds import RequestHolds
from clustrio.node.dispatch.registry import declared_commands
from clustrio.node.replication.replica import LinkState
from clustrio.tools.dev import REPOSITORY_ROOT

from ...support.fake_replicas import attach_replica, make_synced_replica
from ...support.generation.requests import draw_arguments
from ...support.memory_node import (
    DecodedReply,
    MemoryClient,
    MemoryNode,
    info,
    node_without_effect_recording,
)
from ...support.migration_pair import MigrationPair

pytestmark = pytest.mark.skipif(not IS_COMPILED, reason="there is no compiled core")

_PAGES = REPOSITORY_ROOT / "docs" / "pages"
_REFERENCE = (_PAGES / "reference/fast-path.md").read_text("utf-8")
_EXCEPTIONS = {*re.findall(r"^\| `(.+?)`", _REFERENCE, re.M)}
#: Values for directives whose type doesn't suggest any, or with which SET would rightly fail.
_VALUES = {
    "notify-keyspace-events": ["Ex", "KEA", "Em"],
    "min-replicas-to-write": ["1"],
    "maxmemory-clients": ["1gb"],
    "requirepass": ["secret"],
    "save": ["60 1"],
}


def _is_gated(client: MemoryClient, lines: str = "GET b|SET b 1|GET b") -> bool:
    stats = client.session.context.request_stats
    before = stats.gated_requests
    client.send(*map(str.split, lines.split("|")))
    return stats.gated_requests > before


def _replies_without_gate(client: MemoryClient, lines: str) -> list[DecodedReply]:
    stats = client.session.context.request_stats
    before = stats.gated_requests
    replies = client.send(*map(str.split, lines.split("|")))
    assert stats.gated_requests == before
    return replies


def _pair(**settings: str) -> MigrationPair:
    """Return two nodes. A owns the key `b` in slot 3300, and B owns `a` in slot 15495."""
    pair = MigrationPair(**settings)
    pair.a.set_effect_recording(False)
    pair.b.set_effect_recording(False)
    return pair


def _values_to_try(directive: AnyDirective) -> list[str]:
    kind = directive.value_kind
    if directive.name in _VALUES:
        return _VALUES[directive.name]
    if isinstance(kind, BooleanKind):
        return ["no" if directive.default else "yes"]
    if isinstance(kind, IntegerKind):
        numbers = (0, 1 << 30) if isinstance(kind, MemoryKind) else (0, 1, 100, 10_000)
        allowed = {min(max(each, kind.minimum), kind.maximum) for each in numbers}
        return [*map(kind.format_for_config_get, sorted(allowed))]
    return [*kind.choices] if isinstance(kind, EnumKind) else []


def _gating_directives() -> Iterator[str]:
    node = _pair().a
    attach_replica(node)
    for directive in Config.directives():
        name = directive.name
        values = _values_to_try(directive)
        if Trait.IMMUTABLE in directive.traits:
            if values and _is_gated(node_without_effect_recording(**{name: values[-1]})):
                yield name
            continue
        for value in values:
            original = node.call("CONFIG", "GET", name)[1]
            if node.call("CONFIG", "SET", name, value) == "OK":
                if _is_gated(node):
                    yield name
                assert node.call("CONFIG", "SET", name, original) == "OK"


def _client_modes() -> Iterator[tuple[str, tuple[bytes, ...]]]:
    """Yield the name and the arguments of requests that may change a client's mode."""
    rng = Random(0)
    words = {ArgumentType.INTEGER: b"1"}
    for name, spec in declared_commands()["CLIENT"].subcommands.items():
        syntax = parse_arguments(spec.args_syntax)
        drawn = {
            tuple(map(bytes.upper, args))
            for _ in range(0 if name in ("KILL", "LIST") else 60)
            for args in [
                draw_arguments(
                    syntax, lambda arg: lambda _: [words.get(arg.type, b"REDIRECT")], rng, (1,)
                )
            ]
        }
        yield from ((f"CLIENT {name}", args) for args in sorted(drawn))
    yield from [("MONITOR", ()), ("HOTKEYS START", (b"METRICS", b"1", b"CPU")), ("HELLO", (b"3",))]


def _gating_client_modes(node: MemoryNode, lines: str) -> Iterator[str]:
    for name, args in _client_modes():
        client = node.connect()
        if name == "CLIENT CACHING":
            client.call("CLIENT", "TRACKING", "ON", "OPTIN")
        client.send([*name.split(), *args])
        if _is_gated(client, lines):
            yield name
        node.machine.clients.disconnect(client.session)
        node.advance(10)
        node.tick()
        node.call("HOTKEYS", "STOP")


@pytest.mark.slow
def test_only_documented_settings_pass_get_and_set_to_the_gate() -> None:
    replica = node_without_effect_recording()
    make_synced_replica(replica, 0)
    # With NOLOOP, a write that invalidates a key is gated.
    modes = {*_gating_client_modes(_pair().a, "GET b|GET b")}
    modes.update(_gating_client_modes(replica, "GET b"))
    assert {*_gating_client_modes(_pair().a, "SET b 1")} - {"CLIENT TRACKING"} <= modes
    assert {*_gating_directives(), *modes} == _EXCEPTIONS


def test_checklist_and_helm_chart_use_no_setting_that_needs_the_gate() -> None:
    chart = REPOSITORY_ROOT / "tools" / "deploy" / "chart"
    checklist = _PAGES / "operate/production.md"
    for path in (checklist, chart / "values.yaml", *chart.glob("templates/*")):
        assert not [name for name in _EXCEPTIONS if name in path.read_text("utf-8")], path


def test_info_counts_gated_requests_until_reset() -> None:
    node = node_without_effect_recording()
    node.send(["GET"], ["CONFIG", "RESETSTAT"], ["GET", "a"], ["GET"])
    assert info(node, "stats")["total_gated_requests"] == "2"


@pytest.mark.parametrize("rules", ["~app:*", "~x ~a?[p]:*", "(+@all ~app:*)", "~* db=0"])
def test_user_with_key_patterns_skips_the_gate(rules: str) -> None:
    node = node_without_effect_recording()
    assert node.call("ACL", "SETUSER", "default", "resetkeys", *rules.split()) == "OK"
    replies = _replies_without_gate(node, "SET app:1 v|MULTI|MGET app:1 app:2|EXEC")
    assert replies == ["OK", "OK", "QUEUED", [[b"v", None]]]


def test_writes_skip_the_gate_until_the_replica_lags() -> None:
    node = node_without_effect_recording(min_replicas_to_write=1, min_replicas_max_lag=2)
    assert not _is_gated(node, "GET b")
    attach_replica(node)
    node.tick()
    node.advance(2999)
    assert _replies_without_gate(node, "SET b 1") == ["OK"]
    node.advance(1)
    assert node.call("SET", "b", 2).startswith("NOREPLICAS")


def test_full_cluster_replica_serves_and_redirects_without_the_gate() -> None:
    pair = _pair()
    assert pair.a.call("CLUSTER", "FLUSHSLOTS") == "OK"
    pair.a.call("CONFIG", "SET", "cluster-require-full-coverage", "no")
    assert pair.a.call("CLUSTER", "REPLICATE", pair.b.id) == "OK"
    pair.a.machine.replication.on_link_state(LinkState.CONNECTED)
    pair.a.serve()
    moved = "MOVED 15495 127.0.0.1:7000"
    assert _replies_without_gate(pair.a, "GET a|READONLY|SET a 1") == [moved, "OK", moved]
    pair.a.session.db.set(b"a", b"value")
    pair.a.call("CONFIG", "SET", "maxmemory", 1)
    assert _replies_without_gate(pair.a, "GET a") == [b"value"]


def test_open_slots_serve_and_redirect_without_the_gate() -> None:
    pair = _pair()
    pair.a.call("SET", "b", 1)
    assert pair.b.call("CLUSTER", "SETSLOT", 3300, "IMPORTING", pair.a.id) == "OK"
    assert pair.a.call("CLUSTER", "SETSLOT", 3300, "MIGRATING", pair.b.id) == "OK"
    pair.a.machine.parts[RequestHolds].lock_keys([b"other slot"])
    assert _replies_without_gate(pair.a, "INCR b|GET {b}1") == [2, "ASK 3300 127.0.0.1:7000"]
    replies = _replies_without_gate(pair.b, "ASKING|INCR {b}1|GET {b}1")
    assert replies == ["OK", 1, "MOVED 3300 127.0.0.1:6379"]


def test_redirect_for_an_expired_key_leaves_no_undelivered_deletion() -> None:
    pair = _pair()
    pair.a.call("SET", "b", 1, "PX", 5)
    assert pair.a.call("CLUSTER", "SETSLOT", 3300, "MIGRATING", pair.b.id) == "OK"
    attach_replica(pair.a)
    pair.a.advance(6)
    assert pair.a.call("GET", "b") == pair.a.call("SORT", "b") == "ASK 3300 127.0.0.1:7000"
    assert not pair.a.machine.keyspace.effects.has_undelivered_commands


def test_read_only_script_may_not_call_pfcount_in_the_core() -> None:
    node = node_without_effect_recording()
    assert "not allowed" in node.call("EVAL_RO", "return redis.call('PFCOUNT', 'a')", 0)


def test_redirect_follows_the_address_of_the_node_and_the_transport_of_the_client() -> None:
    pair = _pair()
    assert pair.a.call("GET", "a") == "MOVED 15495 127.0.0.1:7000"
    peer = pair.a.cluster.core.state.nodes[pair.b.id]
    peer.port = 7001
    peer.pport = 7002
    pair.a.serve()
    assert pair.a.call("GET", "a") == "MOVED 15495 127.0.0.1:7001"
    pair.a.session.uses_tls = True
    assert pair.a.call("GET", "a") == "MOVED 15495 127.0.0.1:7002"


@pytest.mark.parametrize(
    "lines",
    [
        "WATCH {b}1",
        "BLPOP {b}1 0",
        "CLIENT TRACKING ON|GET {b}1",
        "CLIENT TRACKING ON BCAST PREFIX {b}",
        "CONFIG SET notify-keyspace-events Exe|PSUBSCRIBE *",
    ],
)
def test_write_that_concerns_no_consumer_does_not_call_python(lines: str) -> None:
    node = node_without_effect_recording()
    node.connect_resp3().send(*map(str.split, lines.split("|")))
    assert node.machine.keyspace.effects.wants_events
    node.machine.gate.commands_by_name[b"SET"].function = lambda *_: b"+PYTHON\r\n"
    assert node.call("SET", "b", 1, "EX", 5) == "OK"


def _cache_with_one_key() -> MemoryNode:
    """Return a node that can only evict the key `victim`."""
    node = node_without_effect_recording(maxmemory="1gb", maxmemory_policy="volatile-lru")
    node.call("SET", "victim", "value", "EX", 100)
    return node


def _exceed_limit(node: MemoryNode) -> None:
    budget = node.machine.keyspace.budget
    budget.limit_bytes = budget.used_bytes - 1
    # All nodes in this process share a heap, which earlier tests may have fragmented.
    budget.fragmentation_limit_bytes = 1 << 40


@pytest.mark.parametrize(
    ("lines", "needs_python"),
    [
        ("WATCH other", False),
        ("CONFIG SET notify-keyspace-events Ex", False),
        ("WATCH victim", True),
        ("CONFIG SET notify-keyspace-events Ee", True),
        ("CLIENT TRACKING ON|GET victim", True),
        ("CLIENT TRACKING ON BCAST PREFIX v", True),
    ],
)
def test_core_only_evicts_keys_that_need_no_event(lines: str, needs_python: bool) -> None:
    node = _cache_with_one_key()
    node.connect_resp3().send(*map(str.split, lines.split("|")))
    _exceed_limit(node)
    assert _is_gated(node, "GET b") == needs_python


def test_core_does_not_evict_while_eviction_is_suspended() -> None:
    node = _cache_with_one_key()
    node.machine.parts[RequestHolds].suspend_expiry_and_eviction(True)
    _exceed_limit(node)
    assert node.call("GET", "victim") == b"value"
