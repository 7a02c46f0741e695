"""`clustrio proxy`: a client without cluster support can use a Clustrio or Redis cluster like a
standalone server.
"""

import subprocess
from contextlib import closing
from pathlib import Path

import pytest
import trio
import trustme

from clustrio.node.cluster_client.topology import Topology
from clustrio.node.commands import load_families
from clustrio.node.dispatch.registry import Flag, declared_commands, walk_specs
from clustrio.slots.address import Address
from clustrio.slots.hashing import key_slot
from clustrio.tools.local.cluster import LocalCluster
from clustrio.tools.local.ports import reserve_port
from clustrio.tools.proxy.replaced_nodes import ReplacedNodeDetector
from clustrio.tools.proxy.server import is_local_command

from ..support.proxies import PROXY_COMMAND, proxy_environment, running_proxy, start_cluster
from ..support.raw import RawClient, array, bulk, integer, simple
from ..support.servers import client_of, start_clustrio
from ..support.waiting import wait_until
from .test_forwarding import KEYS, REQUESTS, check_script_errors_are_passed_through, parse_requests

OK = simple("OK")
OPTIONS = ()


def test_proxy_executes_no_data_commands_locally() -> None:
    load_families()
    own = [spec for spec in walk_specs(declared_commands()) if is_local_command(spec)]
    assert {"ping", "multi", "client|list"} <= {spec.full_name for spec in own}
    assert not [spec for spec in own if spec.flags & (Flag.READONLY | Flag.WRITE)]


@pytest.mark.slow
def test_proxy_replies_like_standalone_server(client: RawClient, plain: RawClient) -> None:
    requests = parse_requests(REQUESTS)
    expected = plain.pipeline(requests)
    assert client.pipeline(requests) == expected
    assert [client.call(*args) for args in requests] == expected


@pytest.mark.slow
def test_proxy_does_not_follow_or_retry_script_errors(
    client: RawClient, cluster: LocalCluster
) -> None:
    check_script_errors_are_passed_through(client, cluster.nodes[2].port)


@pytest.mark.slow
def test_proxy_follows_genuine_ask_redirect_for_script(
    client: RawClient, cluster: LocalCluster
) -> None:
    source, target = cluster.primary_of("a"), cluster.primary_of("b")
    slot = key_slot(b"a")
    script = "return redis.call('INCR', KEYS[1])"
    assert client.call("EXISTS", "a") == integer(0)
    target.call("CLUSTER", "SETSLOT", slot, "IMPORTING", source.node_id)
    source.call("CLUSTER", "SETSLOT", slot, "MIGRATING", target.node_id)
    try:
        assert client.call("EVAL", script, 1, "a") == integer(1)
        assert client.call("EVAL", "return {err = 'TRYAGAIN x'}", 1, "a").text == b"TRYAGAIN x"
        assert target.call("CLUSTER", "COUNTKEYSINSLOT", slot) == 1
    finally:
        client.call("DEL", "a")
        for node in (source, target):
            node.call("CLUSTER", "SETSLOT", slot, "STABLE")


@pytest.mark.slow
def test_proxy_rejects_node_specific_commands_with_hint(
    client: RawClient, cluster: LocalCluster
) -> None:
    nodes = [b"connect to a node, such as 127.0.0.1:%d" % node.port for node in cluster.nodes]
    for args in parse_requests(
        "SSUBSCRIBE a\nCLIENT TRACKING ON\nMONITOR\nSHUTDOWN\n"
        "CONFIG SET maxmemory 1\nDEBUG SLEEP 0\nREPLICAOF NO ONE\nSAVE"
    ):
        text = client.call(*args).text
        assert any(text.endswith(node) for node in nodes), text
    for args in parse_requests("READONLY\nASKING\nCLUSTER SLOTS"):
        assert b"cluster support disabled" in client.call(*args).text
    assert b"out of range" in client.call("SELECT", 1).text
    assert client.call("SET", "a", 1) == OK


@pytest.mark.slow
def test_proxy_broadcasts_pipelined_script_load_to_all_nodes(client: RawClient) -> None:
    script = "return {KEYS[1], 'pipeline'}"
    client.pipeline([[b"SET", b"a", b"1"], [b"SCRIPT", b"FLUSH"]])
    requests = [
        [b"GET", b"a"],
        [b"SCRIPT", b"LOAD", script.encode()],
        [b"OBJECT", b"ENCODING", b"a"],
    ]
    value, digest, encoding = client.pipeline(requests)
    assert (value, encoding) == (bulk("1"), bulk("int"))
    for key in KEYS:
        assert client.call("EVALSHA", digest.text, 1, key).items[0] == bulk(key)


@pytest.mark.slow
def test_proxy_subscribers_receive_messages_published_on_any_node(cluster: LocalCluster) -> None:
    with (
        running_proxy(f"127.0.0.1:{cluster.nodes[0].port}") as port,
        closing(RawClient("127.0.0.1", port)) as first,
        closing(RawClient("127.0.0.1", port)) as second,
    ):
        second.call("HELLO", 3)
        first.send("SUBSCRIBE", "news", "sport")
        assert [first.read().items[1].text for _ in range(2)] == [b"news", b"sport"]
        assert second.call("PSUBSCRIBE", "s*").items[2] == integer(1)
        for node in cluster.nodes:
            text = str(node.port)
            node.call("PUBLISH", "sport", text)
            assert first.read() == array(*map(bulk, ("message", "sport", text)))
            assert second.read().items == tuple(map(bulk, ("pmessage", "s*", "sport", text)))
        second.call("PUBLISH", "news", "1")
        assert first.read() == array(*map(bulk, ("message", "news", "1")))


@pytest.mark.ci_cases("clustrio")
@pytest.mark.slow
def test_proxy_requests_wait_for_failover_and_succeed(kind: str) -> None:
    with start_cluster(kind, 1, 1000) as cluster:
        first, second = cluster.nodes[:2]
        with (
            running_proxy(f"127.0.0.1:{first.port}", f"127.0.0.1:{second.port}") as port,
            closing(RawClient("127.0.0.1", port, timeout_s=120)) as client,
        ):
            key = next(key for key in KEYS if cluster.primary_of(key) is first)
            assert client.call("SET", key, "value") == OK
            first.wait_for_replicas()
            first.kill()
            assert client.call("GET", key) == bulk("value")
            assert client.call("SET", key, "new") == OK
            assert client.call("DBSIZE") == integer(1)
            with closing(RawClient("127.0.0.1", port, timeout_s=120)) as other:
                assert other.call("GET", key) == bulk("new")


@pytest.mark.slow
def test_proxy_with_user_requires_clients_to_authenticate(cluster: LocalCluster) -> None:
    rules = parse_requests("on >secret ~* &* +@all")[0]
    for node in cluster.nodes:
        node.call("ACL", "SETUSER", "bob", *rules)
    node = cluster.nodes[0]
    with (
        running_proxy("--user", "bob", f"127.0.0.1:{node.port}", REDISCLI_AUTH="secret") as port,
        closing(RawClient("127.0.0.1", port)) as client,
    ):
        assert client.call("GET", "a").text.startswith(b"NOAUTH")
        assert client.call("AUTH", "bob", "wrong").text.startswith(b"WRONGPASS")
        assert client.call("AUTH", "default", "").text.startswith(b"WRONGPASS")
        assert client.call("AUTH", "bob", "secret") == OK
        assert client.call("ACL", "WHOAMI") == bulk("bob")
        assert client.call("MSET", "a", 1, "b", 2, "c", 3) == OK


@pytest.mark.slow
def test_proxy_connects_to_nodes_over_tls(tmp_path: Path) -> None:
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    certificate = authority.issue_cert("localhost").private_key_and_cert_chain_pem
    certificate.write_to_path(tmp_path / "node.pem")
    own = str(tmp_path / "node.pem")
    ca = str(tmp_path / "ca.pem")
    args = ["--tls-cert-file", own, "--tls-key-file", own, "--tls-ca-cert-file", ca]
    reserved = reserve_port()
    with (
        start_clustrio(*args, "--tls-port", str(reserved.port), "--cluster-enabled", "yes") as node,
        closing(client_of(node)) as direct,
    ):
        assert direct.call("CLUSTER", "ADDSLOTSRANGE", 0, 16383) == OK
        address = f"127.0.0.1:{reserved.port}"
        with (
            running_proxy("--tls", "--cacert", ca, "--cert", own, address) as port,
            closing(RawClient("127.0.0.1", port)) as client,
        ):
            assert client.call("SET", "a", 1) == OK
            assert direct.call("GET", "a") == bulk("1")
    reserved.release()


@pytest.mark.slow
async def test_stopped_proxy_closes_the_connections_of_its_node_checks(
    cluster: LocalCluster,
) -> None:
    node = cluster.nodes[0]
    address = Address("127.0.0.1", node.port)
    detector = ReplacedNodeDetector(Topology([address]), lambda: None, ("SETNAME", "checker"))

    def is_connected() -> bool:
        return "name=checker" in str(node.call("CLIENT", "LIST"))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(detector.run)
        detector.is_silent_and_replaced(address)
        await wait_until(is_connected)
        nursery.cancel_scope.cancel()
    await wait_until(lambda: not is_connected())


@pytest.mark.slow
def test_proxy_exits_with_hint_if_no_cluster_is_reachable() -> None:
    reserved = reserve_port()
    with start_clustrio() as single:
        addresses = [f"127.0.0.1:{port}" for port in (reserved.port, single.port)]
        result = subprocess.run(
            [*PROXY_COMMAND, *addresses],
            env=proxy_environment(),
            capture_output=True,
            text=True,
            check=False,
        )
    reserved.release()
    assert (result.returncode, result.stdout) == (1, "")
    assert f"{addresses[0]} does not answer" in result.stderr
    assert f"{addresses[1]} refuses CLUSTER SLOTS" in result.stderr
    assert "'clustrio up' starts a cluster" in result.stderr
