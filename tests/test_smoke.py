"""One short test of each main feature, for platforms on which the whole suite is too slow.

`make test-windows` runs this under Wine. It avoids the tests' shortcuts, such as the fork server.
"""

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import pytest
import redis
import trustme

from clustrio import LocalCluster, Server
from clustrio.node.core import IS_COMPILED
from clustrio.tools.local.ports import reserve_port

from .support.waiting import GENEROUS_TIMEOUT_S, wait_for

pytestmark = pytest.mark.slow

#: Includes line endings and Ctrl-Z, which a file in text mode would change.
_BINARY_VALUE: Final = bytes(range(256)) * 4
_CLUSTRIO_COMMAND: Final = (sys.executable, "-m", "clustrio")


def _output_of(*command: str, directory: Path) -> str:
    # A separate state directory hides the clusters of other tests and of the developer.
    state = str(directory / "state")
    environment = os.environ | dict.fromkeys(("XDG_STATE_HOME", "LOCALAPPDATA"), state)
    done = subprocess.run(
        command,
        cwd=directory,
        env=environment,
        input="",
        capture_output=True,
        text=True,
        timeout=2 * GENEROUS_TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_embedded_server_handles_binary_values_expiry_and_json() -> None:
    with Server() as server:
        client = server.client(socket_timeout=GENEROUS_TIMEOUT_S)
        assert (client.info("server")["clustrio_core"] == "compiled") == IS_COMPILED
        client.set("code", _BINARY_VALUE, ex=600)
        assert client.get("code") == _BINARY_VALUE
        server.advance_clock(600)
        assert client.get("code") is None
        client.json().set("document", "$", {"list": [1, 2]})
        assert client.json().arrlen("document", "$.list") == [2]


def test_increments_and_lua_support_64_bit_numbers() -> None:
    with Server() as server:
        client = server.client(socket_timeout=GENEROUS_TIMEOUT_S)
        client.set("float", "10.5")
        assert client.incrbyfloat("float", 0.1) == 10.6
        assert client.incrby("integer", 1 << 40) == 1 << 40
        assert client.eval("return string.format('%d', 1700000000000)", 0) == b"1700000000000"
        assert client.eval("return tonumber('1ffffffff', 16)", 0) == 0x1FFFFFFFF


@pytest.mark.parametrize("command", ["BGSAVE", "BGREWRITEAOF"])
def test_data_survives_crash_after_bgsave_or_aof_rewrite(command: str, tmp_path: Path) -> None:
    options = {"appendonly": "yes" if command == "BGREWRITEAOF" else "no"}
    with Server(tmp_path, options=options) as server:
        client = server.client(socket_timeout=GENEROUS_TIMEOUT_S)

        def is_idle() -> bool:
            state = client.info("persistence")
            return not (state["rdb_bgsave_in_progress"] or state["aof_rewrite_in_progress"])

        # The second round replaces the files of the first.
        for key in ("first", "second"):
            client.set(key, _BINARY_VALUE)
            wait_for(is_idle)
            (client.bgsave if command == "BGSAVE" else client.bgrewriteaof)()
            wait_for(is_idle)
        server.kill()
        server.restart()
        assert client.mget("first", "second") == [_BINARY_VALUE] * 2


def test_large_value_round_trips_over_tls(tmp_path: Path) -> None:
    authority = trustme.CA()
    identity = tmp_path / "server.pem"
    trusted = tmp_path / "ca.pem"
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(str(identity))
    authority.cert_pem.write_to_path(str(trusted))
    reserved = reserve_port()
    options = {"tls-port": str(reserved.port), "tls-auth-clients": "no"}
    options |= dict.fromkeys(("tls-cert-file", "tls-key-file"), str(identity))
    with ExitStack() as stack:
        stack.callback(reserved.release)
        stack.enter_context(Server(options=options))
        url = f"rediss://127.0.0.1:{reserved.port}"
        client = redis.from_url(url, ssl_ca_certs=str(trusted), socket_timeout=GENEROUS_TIMEOUT_S)
        stack.enter_context(client)
        client.set("key", _BINARY_VALUE * 1000)
        assert client.get("key") == _BINARY_VALUE * 1000


@pytest.mark.parametrize("mode", ["threads", "processes"])
def test_local_cluster_fails_over_and_old_primary_rejoins(mode: str) -> None:
    # With this node timeout, a slow machine doesn't cause failovers of its own.
    with LocalCluster(mode=mode, node_timeout_ms=6000) as cluster:
        primary = cluster.primary_of("key")
        primary.call("SET", "key", _BINARY_VALUE)
        wait_for(lambda: primary.call("WAIT", 1, 1000) == 1)
        cluster.wait_for_failover(primary.kill(), GENEROUS_TIMEOUT_S)
        assert cluster.primary_of("key").call("GET", "key") == _BINARY_VALUE
        primary.restart()
        wait_for(lambda: primary.info("replication").get("master_link_status") == "up")


def test_pytest_plugin_provides_redis_client_fixture(tmp_path: Path) -> None:
    source = "def test_it(redis_client):\n    assert redis_client.incr('count') == 1\n"
    (tmp_path / "test_it.py").write_text(source)
    pytest_only = ("-m", "pytest", "--disable-plugin-autoload", "-p", "clustrio")
    assert "1 passed" in _output_of(sys.executable, *pytest_only, directory=tmp_path)


def test_clustrio_cli_reaches_server_started_by_clustrio_run(tmp_path: Path) -> None:
    command = (*_CLUSTRIO_COMMAND, "run", "--port", "0", "--", *_CLUSTRIO_COMMAND, "cli", "PING")
    assert _output_of(*command, directory=tmp_path) == "PONG\n"


def test_clustrio_up_starts_cluster_and_down_stops_it(tmp_path: Path) -> None:
    start = ("up", "--primaries", "1", "--replicas", "0", "--detach", "--no-page")
    try:
        _output_of(*_CLUSTRIO_COMMAND, *start, directory=tmp_path)
        assert _output_of(*_CLUSTRIO_COMMAND, "cli", "PING", directory=tmp_path) == "PONG\n"
    finally:
        _output_of(*_CLUSTRIO_COMMAND, "down", directory=tmp_path)
