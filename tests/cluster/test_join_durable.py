"""Durable shards with `cluster-join` follow changes of shape, and lose no acknowledged write."""

from contextlib import closing, suppress
from itertools import count
from pathlib import Path

import pytest

from ..support.raw import RawClient
from ..support.waiting import wait_for
from .test_join import Fleet, started
from .threads import Threads

pytestmark = pytest.mark.slow


class Writer(Threads):
    """Offers each new key to all nodes, and notes it if one accepts it."""

    def __init__(self, fleet: Fleet) -> None:
        super().__init__(1)
        self._fleet = fleet
        self.keys: list[str] = []

    def _work(self, number: int) -> None:
        for key in map(str, count()):
            for server in self._fleet.servers:
                address = server.host, self._fleet.port
                with suppress(OSError, EOFError), closing(RawClient(*address)) as client:
                    if client.call("SET", key, key).kind == b"+":
                        self.keys.append(key)
            if self._is_over.wait(0.02):
                return


def test_durable_shards_shrink_heal_and_grow(tmp_path: Path) -> None:
    words = "--cluster-durable", "yes", "--appendonly", "yes", "--cluster-shards", "2"
    with started(tmp_path, 4, *words) as fleet:
        fleet.settle()
        with Writer(fleet) as writer:
            wait_for(lambda: len(writer.keys) > 10)
            fleet.command("shape", "--shards", 1, "--replicas", 2, "--wait").must()
            fleet.settle()
            fleet.assert_shape(1, 3)
            assert fleet.servers[3].client.dbsize() == 0
            wait_for(lambda: fleet.command("check").code == 0)
            primary = fleet.shards()[0][0]
            primary.lose_disk()
            primary.start()
            fleet.settle()
            assert fleet.shards()[0][0].client.info()["durable_members"] == 3
            fleet.command("shape", "--shards", 2, "--replicas", 1, "--wait").must()
            fleet.settle()
        for first, _ in fleet.shards():
            info = first.client.info()
            assert (info["durable_members"], info["durable_witness"]) == (2, 1)
        with fleet.client() as client:
            assert client.mget_nonatomic(writer.keys) == [key.encode() for key in writer.keys]
