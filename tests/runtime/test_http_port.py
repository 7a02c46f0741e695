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

from clustrio.tools.local.ports import reserve_port
from clustrio.tools.local.server_process import ServerProcess

from ..support.raw import RawClient, simple
from ..support.servers import client_of, start_clustrio
from ..support.waiting import wait_for

pytestmark = pytest.mark.slow

_ALERTS = Path(__file__).resolve().parents[2] / "tools/deploy/chart/alerts.yml"
#: Their slots are 13555 and 1044.
_HERE, _THERE = "foo5", "foo2"
_DELETE = b"DELETE /cache/foo5 HTTP/1.1\r\nHost: localhost\r\n\r\n"
_HEALTH = b"GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n"
_LONG = b"PUT /cache/k HTTP/1.1\r\nHost: localhost\r\n"


@frozen
class Pair:
    """Two nodes; only the first has an HTTP port."""

    first: ServerProcess
    second: ServerProcess
    port: int


@contextmanager
def _running_pair() -> Iterator[Pair]:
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
        yield Pair(first, second, reserved.port)
    reserved.release()


@pytest.fixture(scope="module")
def pair() -> Iterator[Pair]:
    with _running_pair() as pair:
        yield pair


@pytest.fixture
def http(pair: Pair) -> Iterator[HTTPConnection]:
    with closing(HTTPConnection("127.0.0.1", pair.port, timeout=60)) as client:
        yield client


def _is_healthy(client: RawClient) -> bool:
    return b"cluster_state:ok" in client.call("CLUSTER", "INFO").text


def _ask(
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


def test_any_node_answers_for_any_key(pair: Pair, http: HTTPConnection) -> None:
    for key in (_HERE, _THERE):
        path = f"/cache/{key}"
        assert _ask(http, "DELETE", path)[0] == 200
        value = key.encode() * 100_000
        assert _ask(http, "PUT", path, value) == (200, {"existed": False, "ttl_remaining": None})
        assert _ask(http, "GET", path, None, {"Accept": "application/octet-stream"}) == (200, value)
        assert _ask(http, "PUT", path + "?ttl_seconds=100", key.encode())[1]["existed"]
    body = json.dumps({"keys": [_HERE, _THERE, "none"]}).encode()
    status, batch = _ask(http, "POST", "/cache/batch", body, {"Content-Type": "application/json"})
    assert status == 200
    assert [item["value"] for item in batch["items"]] == [_HERE, _THERE, None]
    with client_of(pair.first) as one, client_of(pair.second) as other:
        assert one.call("GET", _HERE).text == _HERE.encode()
        assert other.call("GET", _THERE).text == _THERE.encode()
    assert _ask(http, "DELETE", f"/cache/{_THERE}") == (200, {"existed": True})
    assert _ask(http, "GET", "/health") == (200, {"status": "ok"})
    status, metrics = _ask(http, "GET", "/metrics")
    assert status == 200
    assert b"redis_cluster_slots_ok 16384\n" in metrics


@pytest.mark.parametrize("key", [_HERE, _THERE])
def test_no_update_is_lost(pair: Pair, http: HTTPConnection, key: str) -> None:
    """Several clients count up one value, which belongs to this node or to another one."""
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
                    status, _ = _ask(client, "PUT", path, b"%d" % (value + 1), version)
                assert status == 200

    assert _ask(http, "PUT", path, b"0")[0] == 200
    with ThreadPoolExecutor(4) as pool:
        for done in [pool.submit(count_up) for _ in range(4)]:
            done.result()
    assert _ask(http, "GET", path)[1]["value"] == "40"


def test_users_have_their_own_rights(pair: Pair, http: HTTPConnection) -> None:
    login = {"Authorization": "Basic YW5uOnB3"}  # ann:pw
    with client_of(pair.first) as one:
        one.call("ACL", "SETUSER", "ann", "on", ">pw", "~f*", "+get", "+pttl")
        try:
            assert _ask(http, "GET", f"/cache/{_HERE}", None, login)[0] == 200
            assert _ask(http, "PUT", f"/cache/{_HERE}", b"v", login)[0] == 403
            # The other node does not know her.
            assert _ask(http, "GET", f"/cache/{_THERE}", None, login)[0] == 401
            # The same connection may speak for another user.
            assert _ask(http, "PUT", f"/cache/{_HERE}", b"v")[0] == 200
            assert (
                _ask(http, "GET", "/metrics", None, {"Authorization": "Basic YW5uOng="})[0] == 401
            )
        finally:
            one.call("ACL", "DELUSER", "ann")


def test_bad_clients_harm_nobody_else(pair: Pair, http: HTTPConnection) -> None:
    idle = [socket.create_connection(("127.0.0.1", pair.port)) for _ in range(20)]
    with socket.create_connection(("127.0.0.1", pair.port), timeout=60) as client:
        client.sendall(b"\x00\xff nonsense\r\n\r\n" * 1000)
        assert client.recv(100).startswith(b"HTTP/1.1 400 Bad Request\r\n")
    with socket.create_connection(("127.0.0.1", pair.port), timeout=60) as client:
        client.sendall(b"PUT /cache/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 99\r\n\r\n")
    # A web page may give our address a name of its own.
    assert _ask(http, "GET", "/health", None, {"Host": "evil.example"})[0] == 403
    assert _ask(http, "PUT", "/cache/k", b"v" * 8_000_000)[0] == 413
    assert _ask(http, "GET", "/cache/k")[0] == 200
    for each in idle:
        each.close()


def test_administrators_see_and_close_http_clients(pair: Pair, http: HTTPConnection) -> None:
    assert _ask(http, "GET", "/cache/k")[0] == 200
    address = "{}:{}".format(*http.sock.getsockname())
    with client_of(pair.first) as one:
        assert f"addr={address} ".encode() in one.call("CLIENT", "LIST").text
        assert one.call("CLIENT", "KILL", "ADDR", address).value == 1
    wait_for(lambda: _try(http) == 200)


def test_a_paused_node_answers_later(pair: Pair, http: HTTPConnection) -> None:
    with client_of(pair.first) as one:
        one.call("CLIENT", "PAUSE", 200)
        assert _ask(http, "PUT", f"/cache/{_HERE}", b"v")[0] == 200


@pytest.fixture
def guarded(pair: Pair) -> Iterator[Pair]:
    """The first node wants a password from new clients."""
    with client_of(pair.first) as one:
        one.call("CONFIG", "SET", "requirepass", "secret")
        yield pair
        one.call("CONFIG", "SET", "requirepass", "")


@pytest.mark.parametrize(
    "data",
    [
        _LONG + b"Content-Length: 6000000\r\n\r\n" + b"v" * 5_000_000,
        _LONG + b"Transfer-Encoding: chunked\r\n\r\n" + b"4c4b40\r\n" + b"v" * 5_000_000,
    ],
    ids=["long", "chunked"],
)
def test_strangers_take_no_memory(guarded: Pair, data: bytes) -> None:
    before = guarded.first.rss_bytes()
    with ExitStack() as stack:
        for _ in range(10):
            stack.enter_context(_connect(guarded)).sendall(data)
        assert guarded.first.rss_bytes() - before < 10_000_000


def test_silent_connections_make_room(guarded: Pair, http: HTTPConnection) -> None:
    login = {"Authorization": "Basic OnNlY3JldA=="}  # :secret
    assert _ask(http, "GET", f"/cache/{_HERE}", None, login)[0] == 200
    known = http.sock
    with ExitStack() as stack:
        for _ in range(300):
            stack.enter_context(_connect(guarded))
        newcomer = stack.enter_context(_connect(guarded))
        newcomer.sendall(_HEALTH)
        assert newcomer.recv(100).startswith(b"HTTP/1.1 200 ")
        assert _ask(http, "GET", f"/cache/{_HERE}", None, login)[0] == 200
        assert http.sock is known


def test_a_busy_node_reports_its_health(pair: Pair) -> None:
    with client_of(pair.first) as one, ExitStack() as stack:
        stack.callback(one.call, "CLIENT", "UNPAUSE")
        one.call("CLIENT", "PAUSE", 100_000, "WRITE")
        crowd = [stack.enter_context(_connect(pair)) for _ in range(128)]
        for each in crowd:
            each.sendall(_DELETE)
        wait_for(lambda: one.call("CLIENT", "LIST").text.count(b" flags=b ") == 128)
        for request, expected in ((_DELETE, b"HTTP/1.1 503 "), (_HEALTH, b"HTTP/1.1 200 ")):
            newcomer = stack.enter_context(_connect(pair))
            newcomer.sendall(request)
            assert newcomer.recv(100).startswith(expected)


def _connect(pair: Pair) -> socket.socket:
    return socket.create_connection(("127.0.0.1", pair.port), timeout=60)


def _try(client: HTTPConnection) -> int:
    try:
        return _ask(client, "GET", "/health")[0]
    except (OSError, HTTPException):
        client.close()
        return 0


def test_a_lost_primary_is_reported(tmp_path: Path) -> None:
    with (
        _running_pair() as pair,
        closing(HTTPConnection("127.0.0.1", pair.port, timeout=60)) as http,
    ):
        before = _ask(http, "GET", "/metrics")[1].decode()
        with client_of(pair.first) as one:
            assert one.call("CONFIG", "SET", "cluster-node-timeout", 500) == simple("OK")
        pair.second.stop()
        wait_for(lambda: _ask(http, "GET", "/health")[0] == 503)
        assert "cluster is down" in _ask(http, "GET", "/health")[1]["reason"]
        assert _ask(http, "GET", f"/cache/{_HERE}")[0] == 503
        assert _ask(http, "PUT", f"/cache/{_HERE}", b"v")[0] == 503
        after = _ask(http, "GET", "/metrics")[1].decode()
    slots = {"redis_cluster_slots_pfail 8192", "redis_cluster_slots_fail 8192"}
    assert len(slots.intersection(after.splitlines())) == 1
    if shutil.which("promtool") is None:
        pytest.skip("promtool is not installed (Debian: prometheus)")
    summary = "8192 hash slots have no reachable primary"
    assert summary in _alerts(tmp_path, before, after)
    assert _alerts(tmp_path, before, before) == ""


def _alerts(directory: Path, *scrapes: str) -> str:
    """What Prometheus says about our alert rule, if it reads each page for a minute."""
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
    path.write_text(json.dumps({"rule_files": [str(_ALERTS)], "tests": [test]}))
    # It fails if there are alerts, and shows them.
    command = ["promtool", "test", "rules", str(path)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return done.stderr if done.returncode else ""
