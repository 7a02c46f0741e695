"""Clusters that are started as the documentation says, with all other directives at their defaults.

`LocalCluster` and `start_clustrio` set directives that make tests fast, which can hide defects.
Nothing here may use them.
"""

import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from clustrio.tools.local.ports import reserve_port

from ..support.admin_commands import Result, run_admin
from ..support.forked import fork_server
from ..support.waiting import wait_for

pytestmark = pytest.mark.slow

DOCS_PAGE: Final = Path(__file__).resolve().parents[2] / "docs/pages/operate/by-hand.md"
PASSWORD: Final = "CHANGE-ME"
HOST: Final = "127.0.0.1"
#: Shorter than `repl-diskless-sync-delay`, like most custom node timeouts.
NODE_TIMEOUT_MS: Final = 2000
_NO_RETRY: Final = Retry(NoBackoff(), 0)


class Server:
    """`clustrio-server node.conf`, with a port and a directory of its own."""

    def __init__(self, conf: Path, port: int) -> None:
        self.port = port
        self.address = f"{HOST}:{port}"
        self.client = redis.Redis(HOST, port, password=PASSWORD, retry=_NO_RETRY, socket_timeout=60)
        self._conf = conf
        self._directory = conf.parent / str(port)
        self._directory.mkdir()
        self.start()

    def start(self) -> None:
        args = [str(self._conf), "--port", str(self.port), "--bind", HOST]
        with (self._directory / "log").open("ab") as log:
            self._process = fork_server(args, self._directory, log)

    def kill(self) -> None:
        self.client.close()
        if self._process.poll() is None:
            self._process.kill()
            self._process.wait()

    def stop(self) -> None:
        self._process.terminate()
        assert self._process.wait() == 0

    @property
    def role(self) -> str:
        """The replication role, or an empty string if the node is unreachable."""
        try:
            return str(self.client.info("replication")["role"])
        except redis.ConnectionError:
            return ""


def cluster_command(*args: object) -> Result:
    return run_admin(*args, extra={"REDISCLI_AUTH": PASSWORD})


@contextmanager
def documented_cluster(
    directory: Path, directives: str, primaries: int, replicas: int
) -> Iterator[list[Server]]:
    found = re.search(r"^# node\.conf\n[^`]+", DOCS_PAGE.read_text(encoding="utf-8"), re.MULTILINE)
    assert found is not None
    conf = directory / "node.conf"
    text = found[0].replace("CHANGE-ME-TO-RANDOM-TEXT", "a-secret-that-was-changed")
    conf.write_text(f"{text}{directives}\n")
    with ExitStack() as stack:
        servers = []
        for _ in range(primaries * (1 + replicas)):
            reserved = reserve_port()
            stack.callback(reserved.release)
            servers.append(Server(conf, reserved.port))
            stack.callback(servers[-1].kill)
        wait_for(lambda: all(server.role for server in servers))
        addresses = [server.address for server in servers]
        cluster_command("create", *addresses, "--replicas", replicas, "--yes").assert_exit_code()
        yield servers


def connect(server: Server, *, is_cluster_aware: bool) -> redis.Redis | redis.RedisCluster:
    kind = redis.RedisCluster if is_cluster_aware else redis.Redis
    return kind(host=HOST, port=server.port, password=PASSWORD, socket_timeout=60)


def test_documented_config_only_gets_advice_to_use_several_machines(tmp_path: Path) -> None:
    with documented_cluster(tmp_path, "", primaries=3, replicas=1) as servers:
        report = cluster_command("check", servers[0].address, "--json").assert_exit_code().document
    assert [warning["kind"] for warning in report["warnings"]] == ["one-machine"]


@pytest.mark.ci_cases("plain", "durable")
@pytest.mark.parametrize(
    ("directive", "primaries", "replicas"),
    [
        pytest.param("", 3, 1, id="plain"),
        pytest.param("cluster-forward yes", 3, 1, id="forwarding"),
        pytest.param("cluster-durable yes", 1, 2, id="durable"),
        pytest.param("cluster-durable yes", 2, 1, id="durable-with-witnesses"),
    ],
)
def test_default_config_cluster_keeps_data_across_failover_and_restart(
    tmp_path: Path, directive: str, primaries: int, replicas: int
) -> None:
    is_durable = "durable" in directive
    is_cluster_aware = "forward" not in directive
    written: dict[str, bytes] = {}

    def check_and_write(prefix: str) -> None:
        with connect(servers[-1], is_cluster_aware=is_cluster_aware) as client:
            assert {key: client.get(key) for key in written} == written
            for number in range(30):
                client.set(f"{prefix}:{number}", number)
                written[f"{prefix}:{number}"] = b"%d" % number

    def wait_until_in_order() -> None:
        wait_for(lambda: cluster_command("check", servers[-1].address).code == 0)

    directives = f"cluster-node-timeout {NODE_TIMEOUT_MS}\n{directive}"
    with documented_cluster(tmp_path, directives, primaries, replicas) as servers:
        first = servers[0]
        shards = (
            cluster_command("check", first.address, "--json").assert_exit_code().document["durable"]
        )
        assert [shard["members"] for shard in shards] == [1 + replicas] * primaries * is_durable
        if is_durable and replicas == 1:
            wait_for(lambda: all(server.client.info()["durable_witness"] for server in servers))
        check_and_write("before")
        if not is_durable:
            sent = first.client.info("replication")["master_repl_offset"]
            wait_for(lambda: first.client.info("replication")["slave0"]["offset"] >= sent)
        first.kill()
        wait_for(lambda: sum(server.role == "master" for server in servers[1:]) == primaries)
        first.start()
        wait_for(lambda: first.role == "slave")
        wait_until_in_order()
        check_and_write("after")

        # Replicas first, so that no primary waits for them, or hands over to them.
        for server in sorted(servers, key=lambda server: server.role == "master"):
            server.stop()
        for server in servers:
            server.start()
        wait_until_in_order()
        check_and_write("restarted")
