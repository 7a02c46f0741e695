"""Every directive and ACL rule is either rejected, or unchanged after a save and a restart.

`tests/tools/sentinel/test_config_file.py` checks the same for sentinels.
"""

from pathlib import Path
from random import Random

import pytest

from clustrio.node.config import Config
from clustrio.node.config.declarations import AllDirectives
from clustrio.node.config.directive import AnyDirective
from clustrio.node.config.kinds import AutoComputedSize, EnumKind, FlagsKind, IntegerKind
from clustrio.node.dispatch.acl.access import READ_WRITE
from clustrio.tools.dev.server_process import CLUSTRIO_SERVER_COMMAND, ServerProcess

from ..support.engines import NEWEST_ENGINES, Engine
from ..support.generation.odd_values import EXTREME_NUMBERS, ODD_STRINGS
from ..support.memory_node import MemoryAclFile, MemoryConfigFile, MemoryNode, reply_to_python
from ..support.servers import client_of

pytestmark = pytest.mark.slow

#: Values for the directives that have their own syntax.
_SPECIAL_VALUES = b"yes|no|auto|10%|1 1|1 1 1 1|0 1 2|AKEn|pubsub 1 2 3|0123456789abcdef".split(
    b"|"
)
_VALUES = (*ODD_STRINGS, *EXTREME_NUMBERS, *_SPECIAL_VALUES)


def _start(text: str) -> tuple[MemoryNode, MemoryConfigFile]:
    config = Config()
    config.load(text)
    node = MemoryNode(config)
    file = MemoryConfigFile(text)
    node.process.config_file = file
    return node, file


# --- directives -----------------------------------------------------------------------------------


def _declared_values(directive: AnyDirective) -> list[str]:
    """Return a directive's default value, and its choices or the ends of its range."""
    kind = directive.value_kind
    values = [kind.format_for_config_get(directive.default)]
    if isinstance(kind, IntegerKind):
        values += map(kind.format_for_config_get, (kind.minimum, kind.maximum))
    if isinstance(kind, EnumKind | FlagsKind):
        values += kind.choices
    return values


def _directive_values(config: Config) -> dict[str, object]:
    values = {each.name: getattr(config, each.attribute_name) for each in config.directives()}
    return {
        name: "auto" if isinstance(value, AutoComputedSize) else value
        for name, value in values.items()
    }


def _assert_directives_survive(node: MemoryNode, file: MemoryConfigFile) -> None:
    node.machine.clock.monotonic_ms += 1000
    node.tick()
    assert node.call("CONFIG", "REWRITE") == "OK"
    restarted, _ = _start(file.text)
    assert _directive_values(restarted.machine.config) == _directive_values(node.machine.config)


@pytest.mark.parametrize("mode", ["", "cluster-join seed", "maxmemory auto"])
def test_accepted_directives_survive_config_rewrite(mode: str, seed: int) -> None:
    """Try each value for all directives, and then mix in the values from their declarations."""
    rng = Random(seed)
    text = f"enable-protected-configs yes\n{mode}\n"
    for value in [*_VALUES, *[None] * 15]:
        node, file = _start(text)
        node.call("CLIENT", "NO-EVICT", "on")
        for directive in AllDirectives.directives():
            chosen = rng.choice(_declared_values(directive)) if value is None else value
            old = node.machine.config.format_value(directive.name)
            if node.call("CONFIG", "SET", directive.name, chosen) != "OK":
                assert node.machine.config.format_value(directive.name) == old
        _assert_directives_survive(node, file)


@pytest.mark.parametrize("host", ODD_STRINGS)
def test_replicaof_survives_config_rewrite(host: bytes) -> None:
    node, file = _start("")
    assert node.call("REPLICAOF", host, 1) == "OK"
    _assert_directives_survive(node, file)


#: These would lock the test out or stall it, or the test's command line overrides them.
_FIXED_DIRECTIVES = {
    "appendonly", "bind", "client-output-buffer-limit", "dir", "key-load-delay", "maxclients",
    "maxmemory-clients", "oom-score-adj", "port", "rdb-key-save-delay", "requirepass", "save",
    "timeout", "tls-port", "watchdog-period",
}  # fmt: skip


@pytest.mark.ci_cases("9223372036854775807-yes", "18446744073709551615-no", "*xff-no")
@pytest.mark.parametrize("cluster_enabled", ["no", "yes"])
@pytest.mark.parametrize("value", _VALUES)
def test_server_restarts_with_accepted_directives(
    value: bytes, cluster_enabled: str, tmp_path: Path
) -> None:
    """Unlike a node in memory, a process passes the values to the core and the system."""
    path = tmp_path / "server.conf"
    path.write_text(f"cluster-enabled {cluster_enabled}\n")
    names = sorted({each.name for each in AllDirectives.directives()} - _FIXED_DIRECTIVES)
    with ServerProcess([*CLUSTRIO_SERVER_COMMAND, str(path)]) as server:
        with client_of(server) as client:
            client.call("CLUSTER", "ADDSLOTSRANGE", "0", "16383")
            for name in names:
                assert "internal error" not in str(client.call("CONFIG", "SET", name, value)), name
            before = client.call("CONFIG", "GET", *names)
            assert reply_to_python(client.call("CONFIG", "REWRITE")) == "OK"
        server.restart()
        with client_of(server) as client:
            assert client.call("CONFIG", "GET", *names) == before


# --- users ----------------------------------------------------------------------------------------

_SELECTOR_RULES = b"""
    ~a ~* %R~* %W~* %RW~* %R~a resetkeys &a &* resetchannels +@all -@all +get -get +select|0 -select
    +config|get -config +@read -@read +@admin -@connection
""".split()
_USER_RULES = b"on off nopass >p resetpass reset clearselectors ()".split()


def _draw_selector_rule(rng: Random) -> bytes:
    odd = rng.choice((b"~", b"%W~", b"&", b"+select|")) + rng.choice(ODD_STRINGS)
    return rng.choice((*rng.choices(_SELECTOR_RULES, k=2), odd))


def _draw_rule(rng: Random) -> bytes:
    rules = [_draw_selector_rule(rng) for _ in range(3)]
    quoted = (b'"%b"' % b"".join(b"\\x%02x" % byte for byte in rule) for rule in rules)
    return rng.choice((*rules, rng.choice(_USER_RULES), b"(%b)" % b" ".join(quoted)))


def _add_users(node: MemoryNode, rng: Random) -> None:
    for name in (*ODD_STRINGS, *(b"u%d" % number for number in range(100))):
        for _ in range(10):
            node.call("ACL", "SETUSER", name, _draw_rule(rng))


def _permissions(node: MemoryNode) -> dict[bytes, object]:
    """Return the users' effective permissions, rather than the text that is saved."""
    return {
        user.name: [user.flags, user.password_hashes]
        + [
            (
                each.allowed_commands,
                each.allowed_first_args,
                {b"*": READ_WRITE} if each.has_all_keys else each.key_patterns,
                each.has_all_channels or each.channels,
            )
            for each in user.selectors
        ]
        for user in node.machine.accounts.sorted_users()
    }


@pytest.mark.parametrize("channels", ["allchannels", "resetchannels"])
def test_accepted_users_survive_config_rewrite_and_acl_save(channels: str, seed: int) -> None:
    node, file = _start(f"acl-pubsub-default {channels}\n")
    _add_users(node, Random(seed))
    before = _permissions(node)
    assert node.call("CONFIG", "REWRITE") == "OK"
    assert _permissions(_start(file.text)[0]) == before
    node.machine.accounts.acl_file = MemoryAclFile()
    assert node.send(("ACL", "SAVE"), ("ACL", "LOAD")) == ["OK", "OK"]
    assert _permissions(node) == before


@pytest.mark.redis_model
@pytest.mark.parametrize("engine", NEWEST_ENGINES, ids=lambda engine: engine.name)
def test_redis_and_valkey_load_saved_users(engine: Engine, seed: int, tmp_path: Path) -> None:
    node, file = _start("")
    _add_users(node, Random(seed))
    acl_file = MemoryAclFile()
    node.machine.accounts.acl_file = acl_file
    assert node.send(("CONFIG", "REWRITE"), ("ACL", "SAVE")) == ["OK", "OK"]
    (tmp_path / "users.conf").write_text(file.text, encoding="utf-8")
    (tmp_path / "users.acl").write_bytes(acl_file.text)
    for directive, name in (("--include", "users.conf"), ("--aclfile", "users.acl")):
        with engine.start(directive, str(tmp_path / name)) as server, client_of(server) as client:
            assert reply_to_python(client.call("ACL", "USERS")) == node.call("ACL", "USERS")
