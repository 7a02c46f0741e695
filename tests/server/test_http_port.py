"""The HTTP port of a real node, in a cluster of two."""

import json
import shutil
import socket
import subprocess
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from types import MappingProxyType
from typing import Any

import pytest
from attrs import frozen

from clustrio.tools.dev.server_process import ServerProcess
from clustrio.tools.local.ports import reserve_port

from ..support.raw import RawClient, simple
from ..support.servers import client_of, start_clustrio
from ..support.waiting import wait_for

pytestmark = pytest.mark.slow

_ALERT_RULES_PATH = Path(__file__).resolve().parents[2] / "tools/deploy/chart/alerts.yml"
_LOCAL_KEY = "foo5"  # slot 13555
_REMOTE_KEY = "foo2"  # slot 1044
_DELETE_REQUEST = b"DELETE /cache/foo5 HTTP/1.1\r\nHost: localhost\r\n\r\n"
_HEALTH_REQUEST = b"GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n"
_PUT_REQUEST_HEAD = b"PUT /cache/k HTTP/1.1\r\nHost: localhost\r\n"


@frozen
class NodePair:
    """Two nodes; only the first has an HTTP port."""

    first: ServerProcess
    second: ServerProcess
    port: int


@contextmanager
def _running_pair() -> Iterator[NodePair]:
    reserved = reserve_port()
    with ThreadPoolExecutor(2) as pool:
        starts = [
            pool.submit(start_clustrio, "--cluster-enabled", "yes", *more)
            for more in (("--http-port", str(reserved.port), "--appendonly", "yes"), ())
        ]
    with starts[0].result() as first, starts[1].result() as second:
        with client_of(first) as one, client_of(second) as other:
            assert one.call("CLUSTER", "ADDSLOTSRANGE", 8192, 16383) == simple("OK")
            assert other.call("CLUSTER", "ADDSLOTSRANGE", 0, 8191) == simple("OK")
            assert one.call("CLUSTER", "MEET", "127.0.0.1", second.port) == simple("OK")
            wait_for(lambda: all(map(_is_healthy, (one, other))))
        yield NodePair(first, second, reserved.port)
    reserved.release()


@pytest.fixture(scope="module")
def pair() -> Iterator[NodePair]:
    with _running_pair() as pair:
        yield pair


@pytest.fixture
def http(pair: NodePair) -> Iterator[HTTPConnection]:
    with closing(HTTPConnection("127.0.0.1", pair.port, timeout=60)) as client:
        yield client


def _is_healthy(client: RawClient) -> bool:
    return b"cluster_state:ok" in client.call("CLUSTER", "INFO").text


def _http_request(
    client: HTTPConnection,
    method: str,
    path: str,
    body: bytes | None = None,
    headers: Mapping[str, str] = MappingProxyType({}),
) -> tuple[int, Any]:
    client.request(method, path, body, headers)
    response = client.getresponse()
    text = response.read()
    is_json = response.headers["Content-Type"] == "application/json"
    return response.status, json.loads(text) if is_json else text


def test_http_port_serves_keys_of_any_node(pair: NodePair, http: HTTPConnection) -> None:
    for key in (_LOCAL_KEY, _REMOTE_KEY):
        path = f"/cache/{key}"
        assert _http_request(http, "DELETE", path)[0] == 200
        value = key.encode() * 100_000
        assert _http_request(http, "PUT", path, value) == (
            200,
            {"existed": False, "ttl_remaining": None},
        )
        assert _http_request(http, "GET", path, None, {"Accept": "application/octet-stream"}) == (
            200,
            value,
        )
        assert _http_request(http, "PUT", path + "?ttl_seconds=100", key.encode())[1]["existed"]
    body = json.dumps({"keys": [_LOCAL_KEY, _REMOTE_KEY, "none"]}).encode()
    status, batch = _http_request(
        http, "POST", "/cache/batch", body, {"Content-Type": "application/json"}
    )
    assert status == 200
    assert [item["value"] for item in batch["items"]] == [_LOCAL_KEY, _REMOTE_KEY, None]
    with client_of(pair.first) as one, client_of(pair.second) as other:
        assert one.call("GET", _LOCAL_KEY).text == _LOCAL_KEY.encode()
        assert other.call("GET", _REMOTE_KEY).text == _REMOTE_KEY.encode()
    assert _http_request(http, "DELETE", f"/cache/{_REMOTE_KEY}") == (200, {"existed": True})
    assert _http_request(http, "GET", "/health") == (200, {"status": "ok"})
    status, metrics = _http_request(http, "GET", "/metrics")
    assert status == 200
    assert b"redis_cluster_slots_ok 16384\n" in metrics


@pytest.mark.parametrize("key", [_LOCAL_KEY, _REMOTE_KEY])
def test_concurrent_http_puts_with_if_match_lose_no_updates(
    pair: NodePair, http: HTTPConnection, key: str
) -> None:
    """Several clients increment one value, which belongs to either this node or the other one."""
    path = f"/cache/{key}"

    def count_up() -> None:
        with closing(HTTPConnection("127.0.0.1", pair.port, timeout=60)) as client:
            for _ in range(10):
                status = 412
                while status == 412:
                    client.request("GET", path)
                    response = client.getresponse()
                    value = int(json.load(response)["value"])
                    version = {"If-Match": response.headers["ETag"]}
                    status, _ = _http_request(client, "PUT", path, b"%d" % (value + 1), version)
                assert status == 200

    assert _http_request(http, "PUT", path, b"0")[0] == 200
    with ThreadPoolExecutor(4) as pool:
        for done in [pool.submit(count_up) for _ in range(4)]:
            done.result()
    assert _http_request(http, "GET", path)[1]["value"] == "40"


def test_http_requests_enforce_acl_of_authenticated_user(
    pair: NodePair, http: HTTPConnection
) -> None:
    login = {"Authorization": "Basic YW5uOnB3"}  # ann:pw
    with client_of(pair.first) as one:
        one.call("ACL", "SETUSER", "ann", "on", ">pw", "~f*", "+get", "+pttl")
        try:
            assert _http_request(http, "GET", f"/cache/{_LOCAL_KEY}", None, login)[0] == 200
            assert _http_request(http, "PUT", f"/cache/{_LOCAL_KEY}", b"v", login)[0] == 403
            # The user doesn't exist on the other node.
            assert _http_request(http, "GET", f"/cache/{_REMOTE_KEY}", None, login)[0] == 401
            # The same connection can send requests as another user.
            assert _http_request(http, "PUT", f"/cache/{_LOCAL_KEY}", b"v")[0] == 200
            assert (
                _http_request(http, "GET", "/metrics", None, {"Authorization": "Basic YW5uOng="})[0]
                == 401
            )
        finally:
            one.call("ACL", "DELUSER", "ann")


def test_malformed_and_idle_http_clients_do_not_affect_others(
    pair: NodePair, http: HTTPConnection
) -> None:
    idle = [socket.create_connection(("127.0.0.1", pair.port)) for _ in range(20)]
    with socket.create_connection(("127.0.0.1", pair.port), timeout=60) as client:
        client.sendall(b"\x00\xff nonsense\r\n\r\n" * 1000)
        assert client.recv(100).startswith(b"HTTP/1.1 400 Bad Request\r\n")
    with socket.create_connection(("127.0.0.1", pair.port), timeout=60) as client:
        client.sendall(b"PUT /cache/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 99\r\n\r\n")
    # With DNS rebinding, a web page can point its own host name at the node's address.
    assert _http_request(http, "GET", "/health", None, {"Host": "evil.example"})[0] == 403
    assert _http_request(http, "PUT", "/cache/k", b"v" * 8_000_000)[0] == 413
    assert _http_request(http, "GET", "/cache/k")[0] == 200
    for each in idle:
        each.close()


def test_client_list_and_client_kill_work_on_http_clients(
    pair: NodePair, http: HTTPConnection
) -> None:
    assert _http_request(http, "GET", "/cache/k")[0] == 200
    address = "{}:{}".format(*http.sock.getsockname())
    with client_of(pair.first) as one:
        assert f"addr={address} ".encode() in one.call("CLIENT", "LIST").text
        assert one.call("CLIENT", "KILL", "ADDR", address).value == 1
    wait_for(lambda: _health_status_or_zero(http) == 200)


def test_http_request_succeeds_after_client_pause_expires(
    pair: NodePair, http: HTTPConnection
) -> None:
    with client_of(pair.first) as one:
        one.call("CLIENT", "PAUSE", 200)
        assert _http_request(http, "PUT", f"/cache/{_LOCAL_KEY}", b"v")[0] == 200


@pytest.fixture
def password_protected_pair(pair: NodePair) -> Iterator[NodePair]:
    """Make the first node require a password from new clients."""
    with client_of(pair.first) as one:
        one.call("CONFIG", "SET", "requirepass", "secret")
        yield pair
        one.call("CONFIG", "SET", "requirepass", "")


@pytest.mark.parametrize(
    "data",
    [
        _PUT_REQUEST_HEAD + b"Content-Length: 6000000\r\n\r\n" + b"v" * 5_000_000,
        _PUT_REQUEST_HEAD
        + b"Transfer-Encoding: chunked\r\n\r\n"
        + b"4c4b40\r\n"
        + b"v" * 5_000_000,
    ],
    ids=["long", "chunked"],
)
def test_unauthenticated_http_request_bodies_are_not_buffered(
    password_protected_pair: NodePair, data: bytes
) -> None:
    before = password_protected_pair.first.rss_bytes()
    with ExitStack() as stack:
        for _ in range(10):
            stack.enter_context(_connect(password_protected_pair)).sendall(data)
        assert password_protected_pair.first.rss_bytes() - before < 10_000_000


def test_batch_without_a_password_runs_no_commands(password_protected_pair: NodePair) -> None:
    body = json.dumps({"keys": ["k"] * 1000}).encode()
    with closing(HTTPConnection("127.0.0.1", password_protected_pair.port, timeout=60)) as http:
        headers = {"Content-Type": "application/json"}
        assert _http_request(http, "POST", "/cache/batch", body, headers)[0] == 401
        with client_of(password_protected_pair.first) as admin:
            admin.call("AUTH", "secret")
            assert b" cmd=pttl " not in admin.call("CLIENT", "LIST").text


def test_idle_unauthenticated_http_connections_are_evicted_for_new_ones(
    password_protected_pair: NodePair, http: HTTPConnection
) -> None:
    login = {"Authorization": "Basic OnNlY3JldA=="}  # :secret
    assert _http_request(http, "GET", f"/cache/{_LOCAL_KEY}", None, login)[0] == 200
    authenticated_socket = http.sock
    with ExitStack() as stack:
        for _ in range(300):
            stack.enter_context(_connect(password_protected_pair))
        newcomer = stack.enter_context(_connect(password_protected_pair))
        newcomer.sendall(_HEALTH_REQUEST)
        assert newcomer.recv(100).startswith(b"HTTP/1.1 200 ")
        assert _http_request(http, "GET", f"/cache/{_LOCAL_KEY}", None, login)[0] == 200
        assert http.sock is authenticated_socket


def test_http_health_check_succeeds_when_other_requests_get_503(pair: NodePair) -> None:
    with client_of(pair.first) as one, ExitStack() as stack:
        stack.callback(one.call, "CLIENT", "UNPAUSE")
        one.call("CLIENT", "PAUSE", 100_000, "WRITE")
        blocked_clients = [stack.enter_context(_connect(pair)) for _ in range(128)]
        for each in blocked_clients:
            each.sendall(_DELETE_REQUEST)
        wait_for(lambda: one.call("CLIENT", "LIST").text.count(b" flags=b ") == 128)
        for request, expected in (
            (_DELETE_REQUEST, b"HTTP/1.1 503 "),
            (_HEALTH_REQUEST, b"HTTP/1.1 200 "),
        ):
            newcomer = stack.enter_context(_connect(pair))
            newcomer.sendall(request)
            assert newcomer.recv(100).startswith(expected)


def _connect(pair: NodePair) -> socket.socket:
    return socket.create_connection(("127.0.0.1", pair.port), timeout=60)


def _health_status_or_zero(client: HTTPConnection) -> int:
    try:
        return _http_request(client, "GET", "/health")[0]
    except OSError, HTTPException:
        client.close()
        return 0


def test_lost_primary_shows_in_http_health_metrics_and_alerts(tmp_path: Path) -> None:
    with (
        _running_pair() as pair,
        closing(HTTPConnection("127.0.0.1", pair.port, timeout=60)) as http,
    ):
        before = _http_request(http, "GET", "/metrics")[1].decode()
        with client_of(pair.first) as one:
            assert one.call("CONFIG", "SET", "cluster-node-timeout", 500) == simple("OK")
        pair.second.stop()
        wait_for(lambda: _http_request(http, "GET", "/health")[0] == 503)
        assert "cluster is down" in _http_request(http, "GET", "/health")[1]["reason"]
        assert _http_request(http, "GET", f"/cache/{_LOCAL_KEY}")[0] == 503
        assert _http_request(http, "PUT", f"/cache/{_LOCAL_KEY}", b"v")[0] == 503
        after = _http_request(http, "GET", "/metrics")[1].decode()
    slots = {"redis_cluster_slots_pfail 8192", "redis_cluster_slots_fail 8192"}
    assert len(slots.intersection(after.splitlines())) == 1
    if shutil.which("promtool") is None:
        pytest.skip("promtool is not installed (Debian: prometheus)")
    summary = "8192 hash slots have no reachable primary"
    assert summary in _fired_alerts(tmp_path, before, after)
    assert _fired_alerts(tmp_path, before, before) == ""


def _fired_alerts(directory: Path, *scrapes: str) -> str:
    """Return promtool's report of the alerts that fire if each scrape lasts a minute, or an empty
    string.
    """
    values: dict[str, list[str]] = {}
    for scrape in scrapes:
        for line in scrape.splitlines():
            if not line.startswith("#"):
                name, _, value = line.rpartition(" ")
                values.setdefault(name, []).append(f"{value}x3")
    series = [
        {"series": name, "values": " ".join(each)}
        for name, each in values.items()
        if len(each) == len(scrapes)
    ]
    minutes = len(scrapes)
    expected = [{"eval_time": f"{minutes}m", "alertname": "ClustrioPrimaryLost", "exp_alerts": []}]
    test = {"interval": "15s", "input_series": series, "alert_rule_test": expected}
    path = directory / "alerts.test.json"
    path.write_text(json.dumps({"rule_files": [str(_ALERT_RULES_PATH)], "tests": [test]}))
    # promtool fails if any alerts fire, and prints them.
    command = ["promtool", "test", "rules", str(path)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return done.stderr if done.returncode else ""
