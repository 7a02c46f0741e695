"""Servers that all start with the same command, with `cluster-join`, and run themselves.

Only what tells two machines apart differs: the address, the host name and the zone.
"""

import shutil
import signal
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from clustrio.tools.local.ports import reserve_port

from ..admin.shell import Result, admin
from ..support.forked import fork_server
from ..support.waiting import wait_for

pytestmark = pytest.mark.slow

SECRET: Final = "0123456789abcdef"
KEYS: Final = {f"key:{number}": b"%d" % number for number in range(500)}
_NEVER: Final = Retry(NoBackoff(), 0)


class Server:
    """`clustrio-server` on a machine of its own."""

    def __init__(self, fleet: "Fleet", number: int) -> None:
        self.fleet, self.number = fleet, number
        self.folder = fleet.folder / str(number)
        self.zone = "abc"[number % 3]

    def start(self) -> None:
        fleet = self.fleet
        self.host = fleet.host(self.number)
        own = ["--bind", self.host, "--bind-source-addr", self.host]
        own += ["--cluster-announce-human-nodename", f"cache-{self.number}"]
        own += ["--availability-zone", self.zone, "--cluster-machine", f"machine-{self.number}"]
        # In place of a name that has the addresses of the first nodes.
        names = [fleet.host(number) for number in range(fleet.named_count)]
        words = ["--cluster-join", *names, "--cluster-secret", SECRET, *fleet.words]
        self.folder.mkdir(exist_ok=True)
        with (fleet.folder / f"{self.number}.log").open("ab") as log:
            self.process = fork_server([*words, *own], self.folder, log)
        self.client: Any = redis.Redis(
            self.host, fleet.port, retry=_NEVER, socket_timeout=60, decode_responses=True
        )

    def kill(self) -> None:
        self.client.close()
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait()

    def lose_disk(self) -> None:
        self.kill()
        shutil.rmtree(self.folder)

    @property
    def plan(self) -> dict[str, Any]:
        with suppress(redis.ConnectionError):
            reply = self.client.execute_command("CLUSTER", "PLAN")
            return reply if isinstance(reply, dict) else dict(zip(*[iter(reply)] * 2, strict=True))
        return {"state": "down"}

    @property
    def lines(self) -> list[list[str]]:
        return [
            line.split() for line in self.client.execute_command("CLUSTER", "NODES").splitlines()
        ]

    @property
    def shard_id(self) -> str:
        """The id of its primary."""
        line = next(line for line in self.lines if "myself" in line[2])
        return line[0] if line[3] == "-" else line[3]

    @property
    def has_slots(self) -> bool:
        return any("myself" in line[2] and len(line) > 8 for line in self.lines)

    @property
    def is_ready(self) -> bool:
        try:
            urlopen(f"http://{self.host}:{self.fleet.http_port}/ready").close()
        except HTTPError as refusal:
            refusal.close()
            return False
        return True


def _have_equal_sizes(servers: list[Server]) -> bool:
    return len({server.client.dbsize() for server in servers}) == 1


class Fleet:
    """Servers on the same port, at different addresses."""

    def __init__(self, folder: Path, ports: list[int], count: int, words: tuple[str, ...]) -> None:
        self.folder, (self.port, self.http_port), self.named_count = folder, ports, count
        self.words = ["--port", str(self.port), "--http-port", str(self.http_port), *words]
        self.words += ["--cluster-node-timeout", "1000"]
        self.first_address = 10
        self.servers: list[Server] = []

    def host(self, number: int) -> str:
        return f"127.0.0.{self.first_address + number}"

    def add(self, count: int) -> None:
        for _ in range(count):
            self.servers.append(Server(self, len(self.servers)))
            self.servers[-1].start()

    def kill(self) -> None:
        for server in self.servers:
            server.kill()

    def command(self, name: str, *words: object) -> Result:
        return admin(name, f"{self.servers[0].host}:{self.port}", *words)

    def settle(self, state: str = "done") -> None:
        """Wait until all are in that state, and know each other and no other node."""
        servers = self.servers

        def is_settled() -> bool:
            plans = [server.plan for server in servers]
            if any(
                (plan["state"], plan.get("version")) != (state, plans[0].get("version"))
                for plan in plans
            ):
                return False
            return all(len(server.lines) == len(servers) for server in servers)

        try:
            wait_for(is_settled)
        except AssertionError:
            pytest.fail("\n".join(str(server.plan) for server in servers))

    def shards(self) -> list[list[Server]]:
        """The shards with slots, each with its primary first."""
        owners = [server for server in self.servers if server.has_slots]
        replicas = [server for server in self.servers if server not in owners]
        return [[own, *(r for r in replicas if r.shard_id == own.shard_id)] for own in owners]

    def assert_shape(self, shard_count: int, copies: int) -> None:
        zones = [len({server.zone for server in shard}) for shard in self.shards()]
        assert zones == [copies] * shard_count
        assert sum(map(len, self.shards())) == copies * shard_count

    @contextmanager
    def client(self) -> Iterator[redis.RedisCluster]:
        wait_for(lambda: self.command("check").code == 0)
        with closing(redis.RedisCluster(self.servers[0].host, self.port)) as client:
            yield client

    def write(self) -> None:
        with self.client() as client:
            client.mset_nonatomic(KEYS)
        for shard in self.shards():
            wait_for(partial(_have_equal_sizes, shard))

    def keys(self) -> dict[str, bytes]:
        with self.client() as client:
            values = client.mget_nonatomic(list(KEYS))
        return {key: value for key, value in zip(KEYS, values, strict=True) if value is not None}


@contextmanager
def started(folder: Path, count: int, *words: str) -> Iterator[Fleet]:
    with ExitStack() as stack:
        reserved = [reserve_port(), reserve_port()]
        for each in reserved:
            stack.callback(each.release)
        fleet = Fleet(folder, [each.port for each in reserved], count, words)
        stack.callback(fleet.kill)
        fleet.add(count)
        yield fleet


def test_six_servers_form_a_cluster_heal_it_and_change_its_shape(tmp_path: Path) -> None:
    with started(tmp_path, 6) as fleet:
        fleet.settle()
        fleet.assert_shape(3, 2)
        assert {shard[0].zone for shard in fleet.shards()} == set("abc")
        fleet.write()

        # Two primaries lose their disks, so that no election is possible.
        lost = [shard[0] for shard in fleet.shards()[:2]]
        for server in lost:
            server.process.send_signal(signal.SIGSTOP)
        for server in lost:
            server.lose_disk()
            server.start()
        fleet.settle()
        assert any("takes over from" in log.read_text() for log in tmp_path.glob("*.log"))
        fleet.assert_shape(3, 2)
        assert fleet.keys() == KEYS

        # All return at new addresses, some of them at those of others.
        for server in fleet.servers:
            server.client.save()
            server.kill()
        fleet.first_address += 4
        for server in fleet.servers:
            server.start()
        fleet.settle()
        assert fleet.keys() == KEYS

        told = fleet.command("shape", "--shards", 4, "--wait").must().out
        assert "the shape takes 8 nodes, but there are 6" in told
        assert "plan: needs-nodes" in fleet.command("check").must(1).out
        fleet.add(2)
        fleet.settle()
        fleet.assert_shape(4, 2)
        assert fleet.keys() == KEYS

        report = fleet.command("shape", "--shards", 3, "--wait", "--json").must().document
        assert (report["state"], len(report["spares"])) == ("done", 2)
        assert all(server.is_ready for server in fleet.servers)
        for server in (fleet.servers.pop(), fleet.servers.pop()):
            keys_left = server.client.dbsize()
            server.kill()
            assert keys_left == 0
        fleet.settle()
        fleet.assert_shape(3, 2)
        assert fleet.keys() == KEYS


def test_a_shard_that_has_lost_all_disks_goes_on_without_its_keys(tmp_path: Path) -> None:
    with started(tmp_path, 2, "--cluster-shards", "2", "--cluster-replicas", "0") as fleet:
        fleet.settle()
        fleet.write()
        survivor, lost = fleet.servers
        kept_count = survivor.client.dbsize()
        lost.lose_disk()
        lost.start()
        fleet.settle()
        assert 0 < len(fleet.keys()) == kept_count < len(KEYS)
        info = lost.client.info("cluster")
        assert (info["cluster_plan_given_up_slots"], info["cluster_plan_pending"]) == (8192, 0)
