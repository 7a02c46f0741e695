"""Tests of the server processes that other tests use: they start, reply, and are always cleaned
up.
"""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from clustrio.node.platforms import children
from clustrio.tools.dev.server_process import REDIS_SERVER_COMMAND, ServerProcess, StartError

from ..support.raw import RawClient, array, bulk, error, integer, simple
from ..support.servers import client_of, start_clustrio, start_redis
from ..support.waiting import wait_for

pytestmark = [pytest.mark.redis_server, pytest.mark.slow]


def test_server_process_replies_and_is_cleaned_up_on_exit() -> None:
    with start_redis() as server:
        pid = server.pid
        directory = server.directory
        assert server.port < 32768 - 10000
        assert server.rss_bytes() > 1_000_000
        with client_of(server) as client:
            assert client.call("PING") == simple("PONG")
    assert not children.is_alive(pid)
    assert not directory.exists()


def test_concurrently_started_servers_get_distinct_ports() -> None:
    with ThreadPoolExecutor(4) as pool:
        servers = list(pool.map(lambda _: start_redis(), range(4)))
    try:
        assert len({server.port for server in servers}) == 4
    finally:
        for server in servers:
            server.stop()


def test_redis_start_error_includes_log() -> None:
    with pytest.raises(StartError, match="no-such-directive"):
        ServerProcess(REDIS_SERVER_COMMAND, ["--no-such-directive", "1"])


def test_server_process_exits_when_parent_is_killed() -> None:
    text = (
        "from clustrio.tools.dev.server_process import *; import time;"
        "server = ServerProcess(REDIS_SERVER_COMMAND);"
        "print(server.pid, server.directory, flush=True); time.sleep(60)"
    )
    with subprocess.Popen([sys.executable, "-c", text], stdout=subprocess.PIPE) as parent:
        assert parent.stdout is not None
        number, directory = parent.stdout.readline().decode().split()
        pid = int(number)
        assert children.is_alive(pid)
        parent.kill()
        parent.wait()
    wait_for(lambda: not os.path.exists(directory))
    wait_for(lambda: not children.is_alive(pid))


def test_debug_segfault_logs_python_traceback() -> None:
    with start_clustrio("--enable-debug-command", "yes") as server:
        with client_of(server) as client:
            client.send("DEBUG", "SEGFAULT")
            assert client.read_to_end() == b""
        assert "Segmentation fault" in server.log()
        assert 'debug.py", line' in server.log()


def test_raw_client_preserves_resp_reply_types() -> None:
    with start_redis() as server, client_of(server) as client:
        assert client.call("SET", "k", "OK") == simple("OK")
        assert client.call("GET", "k") == bulk("OK") != simple("OK")
        assert client.call("GET", "none") == bulk(None)
        assert client.call("LPUSH", "list", "a", "b") == integer(2)
        assert client.call("LRANGE", "list", 0, -1) == array(bulk("b"), bulk("a"))
        assert client.call("INCR", "k") == error("ERR value is not an integer or out of range")
        assert client.inline(b"PING there") == bulk("there")
        assert client.call("BLPOP", "none", "0.01").type_byte == b"*"
    with start_redis() as server, client_of(server, protocol=3) as client:
        kinds = {
            name: client.call("DEBUG", "PROTOCOL", name).type_byte
            for name in ("double", "null", "map", "set", "true", "verbatim", "bignum", "attrib")
        }
        assert kinds == {
            "double": b",",
            "null": b"_",
            "map": b"%",
            "set": b"~",
            "true": b"#",
            "verbatim": b"=",
            "bignum": b"(",
            "attrib": b"|",
        }
        assert client.read().type_byte == b"$"


def test_raw_client_pipeline_marks_replies_missing_after_close() -> None:
    with start_redis() as server, RawClient("127.0.0.1", server.port, timeout_s=0.2) as client:
        replies = client.pipeline([[b"PING"], [b"QUIT"], [b"PING"]])
        assert [reply.type_byte for reply in replies] == [b"+", b"+", b"closed"]
