"""Real sentinel and server processes: Clustrio's, Redis' and a mix of both."""

import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import redis
import trio

from clustrio.node.config.syntax import quote_arg
from clustrio.node.runtime.system.log import RedisLog
from clustrio.tools.common.wire import CallError
from clustrio.tools.dev.server_process import CLUSTRIO_SERVER_COMMAND, REDIS_SERVER_COMMAND
from clustrio.tools.local.errors import LocalServerError
from clustrio.tools.local.sentinel import SENTINEL_COMMAND, LocalSentinel, SentinelNode, process_of
from clustrio.tools.sentinel.config_file import parse_configuration
from clustrio.tools.sentinel.core.messages import Input
from clustrio.tools.sentinel.server import SentinelServer, now_ms

from ...support.waiting import wait_for

pytestmark = pytest.mark.slow


def assert_failover_works(servers: LocalSentinel) -> None:
    """Kill the primary, and check that data and clients survive and that it rejoins as a
    replica.
    """
    client: Any = servers.client(retry_on_timeout=True)
    client.set("key", "value")
    servers.primary.wait_for_replicas()
    lost = servers.kill()
    new = servers.wait_for_failover(lost, timeout_s=60)
    assert new is not lost
    with contextlib.suppress(redis.ConnectionError):
        client.ping()
    assert client.get("key") == b"value"
    servers.restart(lost)
    servers.wait_until_ready(timeout_s=90)
    assert servers.primary is new
    with pytest.raises(LocalServerError, match="there is no failover to wait for"):
        servers.wait_for_failover(lost)


def test_clustrio_sentinels_fail_over_clustrio_nodes() -> None:
    with LocalSentinel(replicas=1) as servers:
        assert_failover_works(servers)
        servers.reset()
        assert servers.client().get("key") is None


@pytest.mark.nightly
@pytest.mark.redis_server
@pytest.mark.parametrize(
    "server", [REDIS_SERVER_COMMAND, CLUSTRIO_SERVER_COMMAND], ids=["redis", "clustrio"]
)
def test_quorum_of_redis_and_clustrio_sentinels_fails_over(server: Sequence[str]) -> None:
    """The quorum is three, so the Redis and Clustrio sentinels have to interoperate."""
    kinds = [SENTINEL_COMMAND, REDIS_SERVER_COMMAND, SENTINEL_COMMAND]
    # redis-sentinel first pings a new primary after a second. With a shorter down-after time, it
    # considers each new primary down, and may replace it immediately.
    with LocalSentinel(
        2, 3, quorum=3, server=server, sentinel=kinds, down_after_ms=2500
    ) as servers:
        assert_failover_works(servers)


@pytest.mark.redis_server
def test_sentinel_config_file_works_with_redis_sentinel_and_back() -> None:
    with LocalSentinel(1, 1, server=REDIS_SERVER_COMMAND) as servers:
        (ours,) = servers.sentinels
        my_id = ours.call("SENTINEL", "MYID")
        servers.kill(ours)
        config = ours.directory / "sentinel.conf"
        for command in (REDIS_SERVER_COMMAND, SENTINEL_COMMAND):
            args = [*command, str(config), "--sentinel"]
            node = SentinelNode("next", ours.port, ours.directory, args)
            try:
                wait_for(lambda node=node: responds_to_ping(node))  # type: ignore[misc]
                assert node.call("SENTINEL", "MYID") == my_id
                assert len(sentinel_list_reply(node, "REPLICAS")) == 1
            finally:
                process_of(node).kill()


def responds_to_ping(node: SentinelNode) -> bool:
    with contextlib.suppress(OSError, CallError):
        return node.call("PING") == b"PONG"
    return False


def sentinel_list_reply(node: SentinelNode, subcommand: str) -> list[Any]:
    found: Any = node.call("SENTINEL", subcommand, "mymaster")
    return list(found)


@pytest.mark.posix
def test_sentinel_does_not_leak_failed_connections(sentinel_commands: None, tmp_path: Path) -> None:
    """A sentinel reconnects to a primary that is down ten times a second, perhaps for days."""
    text = f"port 0\nunixsocket {tmp_path}/socket\nsentinel monitor shop 127.0.0.1 1 1\n"
    config, state = parse_configuration(text, now_ms())

    class ShortLived(SentinelServer):
        def step(self, event: Input) -> None:
            super().step(event)
            if state.last_connection_id == 5:
                self.request_stop()

    log = RedisLog(str(tmp_path / "log"))
    server = ShortLived(state, config, log, str(tmp_path / "sentinel.conf"))
    server.open_listeners()
    trio.run(server.run)
    assert len(server.instance_connections) < 3


def test_sentinel_saves_state_and_users_despite_problems_with_an_include(tmp_path: Path) -> None:
    included = tmp_path / "users.conf"
    included.write_text("user app on >old")
    with LocalSentinel(1, 1) as servers:
        (node,) = servers.sentinels
        servers.kill(node)
        path = node.directory / "sentinel.conf"
        path.write_text(f"{path.read_text()}include {quote_arg(str(included))}\n")
        servers.restart(node)
        wait_for(lambda: responds_to_ping(node))
        assert node.call("SENTINEL", "FLUSHCONFIG") == b"OK"
        assert node.call("ACL", "SETUSER", "app", ">new") == b"OK"
        with pytest.raises(CallError, match="a restart would change the user 'app'"):
            node.call("SENTINEL", "FLUSHCONFIG")
        included.unlink()
        assert node.call("ACL", "SETUSER", "other", "on") == b"OK"
        assert node.call("SENTINEL", "SET", "mymaster", "parallel-syncs", "7") == b"OK"
        assert "sentinel parallel-syncs mymaster 7" in path.read_text()
        assert "user other on" in path.read_text()
