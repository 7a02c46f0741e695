"""Tests for the HTTP connections of an in-memory node: ordering, timeouts and permissions."""

import json

import pytest

from clustrio.node.cluster.cluster import Cluster
from clustrio.node.dispatch.session import DRAINING
from clustrio.node.http.conversation import HttpError
from clustrio.node.http.responses import http_error_from_reply
from clustrio.node.replication.replica import LinkState

from ...support.clustered_node import SilentBus, node_serving_slots
from ...support.cycles import collect_young_cycles, collections_disabled
from ...support.fake_replicas import attach_replica
from ...support.http_client import FakeHttpClient
from ...support.memory_node import MemoryNode
from ...support.platforms import short_id

_VALUE = b"v" * 500_000
_WRONG_AUTH_HEADER = b"Authorization: Basic YW5uOm5v\r\n"  # ann:no


def _request(method: bytes = b"GET", extra_headers: bytes = b"", body: bytes = b"") -> bytes:
    length = b"Content-Length: %d\r\n" % len(body) if body else b""
    return b"%b /cache/k HTTP/1.1\r\nHost: localhost\r\n%b%b\r\n%b" % (
        method,
        extra_headers,
        length,
        body,
    )


@pytest.fixture
def client() -> FakeHttpClient:
    return FakeHttpClient(MemoryNode())


def test_pipelined_http_requests_are_answered_in_one_pass(client: FakeHttpClient) -> None:
    requests = _request(b"PUT", body=b"v") + _request() + _request(b"DELETE") + _request()
    bodies = [part for part in client.send(requests).split(b"\r\n") if part.startswith(b"{")]
    assert bodies == [
        b'{"existed": false, "ttl_remaining": null}\nHTTP/1.1 200 OK',
        b'{"hit": true, "value": "v", "ttl_remaining": null}\nHTTP/1.1 200 OK',
        b'{"existed": true}\nHTTP/1.1 200 OK',
        b'{"hit": false, "value": null, "ttl_remaining": null}\n',
    ]


def test_put_succeeds_for_user_who_can_only_set(client: FakeHttpClient) -> None:
    client.node.call("ACL", "SETUSER", "ann", "on", ">pw", "~*", "+exists")
    put = _request(b"PUT", b"Authorization: Basic YW5uOnB3\r\n", b"v")  # ann:pw
    assert client.send(put).startswith(b"HTTP/1.1 403 ")
    assert client.node.call("GET", "k") is None
    client.node.call("ACL", "SETUSER", "ann", "-exists", "+set")
    response = client.send(put)
    assert response.startswith(b"HTTP/1.1 200 ")
    assert response.endswith(b'{"existed": null, "ttl_remaining": null}\n')
    assert client.node.call("GET", "k") == b"v"


def test_refused_connection_gets_only_one_response_to_invalid_requests() -> None:
    client = FakeHttpClient(MemoryNode(), http_error_from_reply("DENIED protected mode"))
    invalid = _request(extra_headers=b"Origin: http://other.example\r\n")
    assert client.send(invalid * 10).count(b"HTTP/1.1 ") == 1


def test_every_cross_origin_request_on_connection_gets_403(client: FakeHttpClient) -> None:
    assert client.send(_request()).startswith(b"HTTP/1.1 200 ")
    for _ in range(3):
        refused = client.send(_request(extra_headers=b"Origin: http://other.example\r\n"))
        assert refused.startswith(b"HTTP/1.1 403 ")


@pytest.mark.parametrize(
    ("data", "refusal"),
    [
        pytest.param(b"junk\r\n", None, id="not HTTP"),
        pytest.param(b"GET /" + b"x" * 100_000, None, id="long head"),
        pytest.param(_request(extra_headers=b"Host: other\r\n"), None, id="invalid header"),
        pytest.param(_request(b"PUT", _WRONG_AUTH_HEADER, _VALUE), None, id="wrong password"),
        pytest.param(_request(b"PUT", body=_VALUE), "BUSY too many", id="refused connection"),
    ],
)
def test_rejected_http_request_leaves_no_reference_cycle(data: bytes, refusal: str | None) -> None:
    """A server never frees a cycle that was still in use at an earlier collection."""
    node = MemoryNode()
    with collections_disabled():
        client = FakeHttpClient(node, http_error_from_reply(refusal) if refusal else None)
        assert client.send(data).startswith((b"HTTP/1.1 4", b"HTTP/1.1 503"))
        client.connection.disconnect_client(client.session)
        del client.connection  # The fake client forms a cycle of its own.
        assert not {name for name in collect_young_cycles() if name.startswith("clustrio.node")}


def test_http_responses_pause_while_client_is_not_reading(client: FakeHttpClient) -> None:
    client.node.call("SET", "k", _VALUE)
    sent = client.send(_request() * 20)
    assert len(_VALUE) < len(sent) < 2 * len(_VALUE)
    client.session.buffered_output_bytes = 1  # The system has accepted all but one byte.
    assert client.proceed() == client.send(_request()) == b""
    client.session.buffered_output_bytes = 0
    count = sent.count(b"HTTP/1.1 200")
    while sent := client.proceed():
        count += sent.count(b"HTTP/1.1 200")
    assert count == 21


def test_paused_http_request_delays_later_pipelined_requests(client: FakeHttpClient) -> None:
    node = client.node
    node.call("SET", "k", "v")
    node.call("CLIENT", "PAUSE", 1000)
    assert client.send(_request() + _request()) == b""
    assert client.send(_request()) == client.proceed() == b""
    client.wait(1001)
    node.tick()
    assert client.proceed().count(b'"value": "v"') == 3


def test_paused_http_request_times_out_with_503(client: FakeHttpClient) -> None:
    client.node.call("CLIENT", "PAUSE", 100_000)
    assert client.send(_request() + _request()) == b""
    assert client.wait(9_000)
    assert client.proceed() == b""
    assert client.wait(2_000)
    assert client.proceed().startswith(b"HTTP/1.1 503 ")
    assert client.send(_request()) == b""


def test_http_client_that_pipelines_too_much_input_is_disconnected(client: FakeHttpClient) -> None:
    client.node.call("CLIENT", "PAUSE", 100_000)
    client.send(_request())
    for _ in range(30):
        client.send(_request(b"PUT", body=_VALUE))
    assert client.session.is_closing_now


def test_partial_http_request_counts_toward_maxmemory_clients(client: FakeHttpClient) -> None:
    client.node.call("CONFIG", "SET", "maxmemory-clients", 400_000)
    client.send(_request(b"PUT", body=_VALUE)[:300_000])
    assert not client.session.is_closing_now
    client.send(_VALUE[:100_000])
    assert client.session.is_closing_now


def test_unauthenticated_http_client_has_smaller_pipelining_limit(client: FakeHttpClient) -> None:
    client.node.call("CONFIG", "SET", "requirepass", "secret")
    unauthenticated = FakeHttpClient(client.node)
    for each in (client, unauthenticated):
        each.session.buffered_output_bytes = 1  # It doesn't read.
        for _ in range(20):
            assert each.send(_request() * 30) == b""
    assert unauthenticated.session.is_closing_now
    assert not client.session.is_closing_now


def test_large_http_request_gets_early_401_unless_authenticated(client: FakeHttpClient) -> None:
    client.node.call("CONFIG", "SET", "requirepass", "secret")
    login = b"Authorization: Basic OnNlY3JldA==\r\n"  # :secret
    authenticated = FakeHttpClient(client.node)
    assert authenticated.send(_request(b"PUT", login, _VALUE)).startswith(b"HTTP/1.1 200 ")
    for more in (b"", _WRONG_AUTH_HEADER):
        unauthenticated = FakeHttpClient(client.node)
        start = _request(b"PUT", more, _VALUE)[:200]
        assert unauthenticated.send(start).startswith(b"HTTP/1.1 401 ")
        assert unauthenticated.send(_VALUE) == b""
    assert client.node.call("ACL", "LOG")[0][7] == b"AUTH"


def test_health_endpoint_fails_on_stale_replica_or_cluster_down() -> None:
    def ask(node: MemoryNode) -> bytes:
        return FakeHttpClient(node).send(_request().replace(b"/cache/k", b"/health"))

    node = MemoryNode()
    assert b'"ok"' in ask(node)
    node.call("REPLICAOF", "127.0.0.1", 1)
    assert b'"ok"' in ask(node)
    node.call("CONFIG", "SET", "replica-serve-stale-data", "no")
    assert b"lost its primary" in ask(node)
    assert b'"ok"' in ask(node_serving_slots(range(16384)))
    unconfigured = MemoryNode(cluster_enabled="yes")
    unconfigured.machine.enable_cluster_mode(SilentBus(), None)
    assert b"cluster is down" in ask(unconfigured)


@pytest.mark.parametrize(
    "start", [b"", _request()[:10], _request(b"PUT", body=_VALUE)[:-9]], ids=short_id
)
def test_idle_and_slow_http_clients_are_disconnected(client: FakeHttpClient, start: bytes) -> None:
    assert client.wait(20_000)
    client.send(_request())
    client.send(start)
    for _ in range(3):
        assert client.wait(9_000)
        client.send(b"G" if start else b"")
    assert not client.wait(9_000)


def test_http_connection_lingers_after_error_response_before_closing(
    client: FakeHttpClient,
) -> None:
    """Closing a socket with unread input would discard what the client hasn't read yet."""
    assert client.send(b"nonsense\r\n\r\n").startswith(b"HTTP/1.1 400 ")
    for _ in range(5):
        assert client.wait(900)
        assert client.send(b"more nonsense") == b""
    assert client.wait(900)
    assert not client.wait(900)


def test_connection_close_header_closes_connection_after_response(client: FakeHttpClient) -> None:
    response = client.send(_request(extra_headers=b"Connection: close\r\n"))
    assert b"\r\nConnection: close\r\n" in response
    assert client.session.closes_after_reply


def test_http_request_with_wrong_password_gets_401_and_has_no_effect(
    client: FakeHttpClient,
) -> None:
    client.node.call("ACL", "SETUSER", "ann", "on", ">yes", "~k", "+get", "+pttl")
    login = b"Authorization: Basic YW5uOnllcw==\r\n"  # ann:yes
    assert client.send(_request(extra_headers=login)).startswith(b"HTTP/1.1 200 ")
    assert client.send(_request(b"PUT", login, b"v")).startswith(b"HTTP/1.1 403 ")
    for _ in range(2):
        refused = client.send(_request(b"PUT", _WRONG_AUTH_HEADER, b"v"))
        assert refused.startswith(b"HTTP/1.1 401 ")
    assert client.node.call("EXISTS", "k") == 0
    assert client.send(_request(b"PUT", body=b"v")).startswith(b"HTTP/1.1 200 ")


@pytest.mark.parametrize("method", [b"GET", b"PUT"])
@pytest.mark.parametrize(
    ("login", "revocation"),
    [
        (b"Authorization: Basic YW5uOnllcw==\r\n", "ann <yes >other"),
        (b"Authorization: Basic YW5uOnllcw==\r\n", "ann off"),
        (b"", "default >password"),
    ],
)
def test_open_http_connection_rejects_revoked_credentials(
    client: FakeHttpClient, method: bytes, login: bytes, revocation: str
) -> None:
    client.node.call("ACL", "SETUSER", "ann", "on", ">yes", "~*", "+@all")
    request = _request(method, login, b"v" if method == b"PUT" else b"")
    for _ in range(2):
        assert client.send(request).startswith(b"HTTP/1.1 200 ")
    client.node.call("ACL", "SETUSER", *revocation.split())
    assert client.send(request).startswith(b"HTTP/1.1 401 ")


def test_http_without_password_rejects_non_local_host_header(client: FakeHttpClient) -> None:
    request = _request().replace(b"localhost", b"evil.example")
    assert client.send(request).startswith(b"HTTP/1.1 403 ")
    client.node.call("CONFIG", "SET", "requirepass", "secret")
    assert FakeHttpClient(client.node).send(request).startswith(b"HTTP/1.1 401 ")


def test_rejected_http_connection_gets_one_error_response() -> None:
    client = FakeHttpClient(MemoryNode(), HttpError(503, "BUSY", "wait"))
    assert client.send(_request() * 2).count(b"HTTP/1.1 503 ") == 1
    client.connection.disconnect_client(client.session)
    assert client.has_ended
    assert client.session.id not in client.node.machine.clients.sessions


def _not_ready_reason(node: MemoryNode) -> str:
    response = FakeHttpClient(node).send(_request().replace(b"/cache/k", b"/ready"))
    reason: str = json.loads(response.partition(b"\r\n\r\n")[2]).get("reason", "")
    assert response.startswith(b"HTTP/1.1 503 " if reason else b"HTTP/1.1 200 ")
    return reason


def test_server_that_cannot_save_is_neither_ready_nor_healthy() -> None:
    node = MemoryNode()
    node.call("CONFIG", "SET", "save", "3600 1")
    node.machine.persistence.rdb_save_stats.record_failure()
    assert "cannot save to disk" in _not_ready_reason(node)
    assert b"cannot save" in FakeHttpClient(node).send(_request().replace(b"/cache/k", b"/health"))


def test_standalone_server_is_ready_unless_loading_or_out_of_sync() -> None:
    node = MemoryNode()
    assert _not_ready_reason(node) == ""
    node.machine.loading.is_active = True
    assert "loading" in _not_ready_reason(node)
    assert (
        FakeHttpClient(node)
        .send(_request().replace(b"/cache/k", b"/live"))
        .startswith(b"HTTP/1.1 200 ")
    )
    node.machine.loading.is_active = False
    replication = node.machine.replication
    replication.replicate_from("127.0.0.1", 1)
    assert "not connected" in _not_ready_reason(node)
    replication.on_link_state(LinkState.SYNC)
    assert "syncing" in _not_ready_reason(node)
    replication.on_link_state(LinkState.CONNECTED)
    assert _not_ready_reason(node) == ""


def test_node_is_not_ready_while_shutting_down() -> None:
    node = MemoryNode()
    attach_replica(node)
    node.call("SET", "k", "v")
    node.connect().send_undecoded(("SHUTDOWN",))
    assert "shutting down" in _not_ready_reason(node)


def test_node_with_slots_is_ready_even_if_cluster_is_down() -> None:
    node = node_serving_slots([1])
    node.call("CONFIG", "SET", "cluster-require-full-coverage", "yes")
    node.machine.parts[Cluster].tick()
    assert b"cluster_state:fail" in node.call("CLUSTER", "INFO")
    assert _not_ready_reason(node) == ""
    assert node.call("CLUSTER", "DELSLOTS", 1) == "OK"
    assert "not belong to a shard with slots" in _not_ready_reason(node)


@pytest.mark.parametrize(("refused", "status"), [(503, 200), (403, 403)])
def test_health_endpoint_succeeds_when_maxclients_is_reached(refused: int, status: int) -> None:
    client = FakeHttpClient(MemoryNode(), HttpError(refused, "DENIED", "wait"))
    response = client.send(_request().replace(b"/cache/k", b"/health"))
    assert response.startswith(b"HTTP/1.1 %d " % status)


def test_http_client_that_reads_response_slowly_stays_connected(client: FakeHttpClient) -> None:
    client.node.call("SET", "k", _VALUE)
    client.session.buffered_output_bytes = len(client.send(_request()))
    for _ in range(3):
        client.session.buffered_output_bytes -= 1000
        client.session.sent_bytes += 1000
        assert client.wait(20_000)
    assert not client.wait(31_000)


def test_body_of_first_http_request_counts_toward_maxmemory_clients(client: FakeHttpClient) -> None:
    client.node.call("CONFIG", "SET", "requirepass", "secret", "maxmemory-clients", "100kb")
    client = FakeHttpClient(client.node)
    login = b"Authorization: Basic OnNlY3JldA==\r\n"  # :secret
    request = _request(b"PUT", login, _VALUE)
    client.send(request[:1000])
    client.send(request[1000:-1])
    assert not client.wait(1000)


@pytest.mark.parametrize("at_once", [1, 7])
def test_last_response_to_unauthenticated_client_has_connection_close(at_once: int) -> None:
    node = MemoryNode()
    node.call("CONFIG", "SET", "requirepass", "secret")
    client = FakeHttpClient(node)
    received = b""
    while len(received) <= 64 << 10:
        assert b"Connection: close" not in received
        received += client.send(b"GET /live HTTP/1.1\r\nHost: h\r\n\r\n" * at_once)
    assert b"Connection: close" in received.rpartition(b"HTTP/1.1 200 ")[2]
    assert client.session.connection_state >= DRAINING


def test_authenticated_http_client_stays_open_after_large_responses(client: FakeHttpClient) -> None:
    client.send(_request(b"PUT", body=_VALUE))
    assert b"Connection: close" not in client.send(_request()) + client.send(_request(b"DELETE"))
