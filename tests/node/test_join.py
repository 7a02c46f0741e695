"""Tests of the `cluster-join` directive, the defaults that it changes, and its startup checks."""

import pytest

from clustrio.node.config import Config, ConfigError
from clustrio.node.config.bus_access import open_bus_error
from clustrio.node.config.kinds import AutoComputedSize


def load_config(text: str) -> Config:
    config = Config()
    config.load(text)
    return config


def test_cluster_join_changes_defaults_but_not_explicit_settings() -> None:
    config = load_config("repl-diskless-sync-delay 3\ncluster-join a b:7000 [::1]:7000@9000")
    assert [(seed.host, seed.bus_port) for seed in config.cluster_join] == [
        ("a", 0),
        ("b", 17_000),
        ("::1", 9_000),
    ]
    assert config.cluster_enabled
    assert config.shutdown_on_sigterm == {"failover"}
    assert isinstance(config.maxmemory, AutoComputedSize)
    assert config.repl_diskless_sync_delay == 3
    assert load_config(config.rewrite("")).cluster_join == config.cluster_join
    assert not load_config('cluster-join ""').cluster_enabled


@pytest.mark.parametrize("rest", ["a:60000", "a:x", "::1", "a\ncluster-enabled no"])
def test_cluster_join_rejects_invalid_address_or_disabled_cluster(rest: str) -> None:
    with pytest.raises(ConfigError):
        load_config(f"cluster-join {rest}")


@pytest.mark.parametrize("line", ["", "bind 127.0.0.1 10.0.0.1", f'cluster-secret {"s" * 16} ""'])
def test_cluster_join_rejects_unprotected_bus(line: str) -> None:
    assert "needs cluster-secret" in str(open_bus_error(load_config(line), "cluster-join"))


@pytest.mark.parametrize(
    "line", ["bind 127.0.0.1 -::1", "tls-cluster yes", f"cluster-secret {'s' * 16}"]
)
def test_cluster_join_accepts_bus_protected_by_loopback_tls_or_secret(line: str) -> None:
    assert open_bus_error(load_config(line), "cluster-join") is None


@pytest.mark.parametrize(
    ("text", "limit_bytes"),
    [
        ("cluster-join a", 25),
        ("cluster-join a\nmaxmemory 64mb", 25),
        ("maxmemory auto", 25),
        ("maxmemory-clients 0\nmaxmemory auto", 0),
        ("maxmemory 64mb", 0),
    ],
)
def test_cluster_join_and_maxmemory_auto_limit_client_buffers_by_default(
    text: str, limit_bytes: int
) -> None:
    assert load_config(text).maxmemory_clients.resolve_to_bytes(100) == limit_bytes
