"""Local clusters that require a password."""

import pytest
import redis
import trio

from clustrio.slots.hashing import key_slot
from clustrio.tools.local.cluster import LocalCluster

from ...support.waiting import LONG_NODE_TIMEOUT_MS

pytestmark = pytest.mark.slow


def test_local_cluster_with_password_replicates_migrates_and_logs_its_clients_in() -> None:
    options = {"requirepass": "p@ss/word"}
    with LocalCluster(2, 1, options=options, node_timeout_ms=LONG_NODE_TIMEOUT_MS) as cluster:
        with (
            cluster.node(1).client(password=None) as anonymous,
            pytest.raises(redis.AuthenticationError),
        ):
            anonymous.ping()
        cluster.client().set("key", "value")
        assert cluster.migrate(key_slot(b"key"), to=1) == 1
        cluster.wait_for_ok()
        cluster.wait_for(lambda: cluster.node(3).call("DBSIZE"))
        with redis.Redis.from_url(cluster.url) as client:
            assert client.get("key") == b"value"

        async def read() -> object:
            async with cluster.trio_client() as client:
                return await client.get("key")

        assert trio.run(read) == b"value"
