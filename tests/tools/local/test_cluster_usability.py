"""Tests for the usability of LocalCluster: documentation, addresses, repr and error messages."""

import pydoc
import sys
from collections.abc import Iterator

import pytest

import clustrio
from clustrio.tools.local.cluster import LocalCluster, with_internal_options
from clustrio.tools.local.errors import LocalServerError
from clustrio.tools.local.internal_options import InternalOptions

from .clusters import new_cluster

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with new_cluster("threads", 2, 1) as cluster:
        yield cluster


def test_dir_and_pydoc_of_package_show_local_cluster() -> None:
    assert "LocalCluster" in dir(clustrio)
    text = pydoc.plain(pydoc.render_doc(clustrio))
    assert "class LocalCluster" in text
    assert "with clustrio.LocalCluster() as cluster:" in text


def test_local_cluster_addresses_are_host_port_strings(cluster: LocalCluster) -> None:
    node = cluster.nodes[0]
    assert cluster.addresses[0] == node.address == f"{node.host}:{node.port}"
    with node.client() as client:
        assert client.ping()


def test_local_cluster_errors_explain_invalid_arguments(cluster: LocalCluster) -> None:
    with pytest.raises(LocalServerError, match="no node 0: the nodes are 1 to 4"):
        cluster.kill(0)
    with pytest.raises(LocalServerError, match="key must be str or bytes, not 5"):
        cluster.primary_of(5)  # type: ignore[arg-type]
    with pytest.raises(LocalServerError, match="Did you mean 'TRYAGAIN'"):
        cluster.inject_error("TRYAGIN", key="a")
    with pytest.raises(LocalServerError, match="'redis-serverx' is not on the PATH"):
        LocalCluster(server="redis-serverx")
    with pytest.raises(LocalServerError, match="not running"):
        LocalCluster().kill(1)


def test_local_cluster_client_suggests_installing_missing_redis_py(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "redis.cluster", None)
    with pytest.raises(LocalServerError, match="pip install redis"):
        cluster.client()


def test_local_cluster_repr_shows_role_and_state_of_each_node(cluster: LocalCluster) -> None:
    assert repr(LocalCluster()) == "<LocalCluster: not running>"
    cluster.reset()
    assert "1 serves 0-8191, 2 serves 8192-16383, 3 replicates 1, 4 replicates 2" in repr(cluster)
    cluster.nodes[2].kill()
    cluster.nodes[3].pause()
    assert "3 is down, 4 is paused" in repr(cluster)
    cluster.nodes[2].restart()
    cluster.nodes[3].resume()
    cluster.wait_for_ok()
    assert "3 replicates 1, 4 replicates 2" in repr(cluster)


@pytest.mark.nightly
def test_local_cluster_increases_default_node_timeout_that_is_too_short_to_form(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """No node can answer within a millisecond, so no primary would ever get its lease."""
    monkeypatch.setattr("clustrio.tools.local.cluster_lifecycle._STARTUP_STALL_TIMEOUT_S", 0.3)
    with with_internal_options(
        LocalCluster(3, 0, like_redis=False), InternalOptions(default_node_timeout_ms=1)
    ) as cluster:
        assert cluster.node_timeout_ms > 1
        reply = cluster.nodes[2].call("CONFIG", "GET", "cluster-node-timeout")
        assert reply == [b"cluster-node-timeout", b"%d" % cluster.node_timeout_ms]
