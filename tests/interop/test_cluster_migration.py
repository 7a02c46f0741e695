"""CLUSTER MIGRATION between real processes, compared with Redis 8.8."""

import os
import re
from collections.abc import Iterator, Sequence

import pytest

from clustrio.tools.common.wire import CallError
from clustrio.tools.dev.bootstrap import running_node_processes, wait_for_agreement
from clustrio.tools.dev.workloads.redis_py import redis_py_workload
from clustrio.tools.local.node import Node

from ..support.engines import REDIS_8_8
from ..support.servers import client_of
from ..support.slot_moves import (
    check_filled_keys,
    fill_with_keys,
    import_like_redis_cli,
    migration_tasks,
    wait_for_task,
)
from ..support.waiting import wait_for

pytestmark = pytest.mark.slow

MIGRATION = ("CLUSTER", "MIGRATION")
#: For the second of two primaries, which owns the slots from 8192 on. None of them starts a task.
REQUESTS = (
    "IMPORT",
    "IMPORT 1",
    "IMPORT 1 2 3",
    "IMPORT 2 1",
    "IMPORT a 1",
    "IMPORT 0 16384",
    "IMPORT -1 2",
    "IMPORT 0 10 5 20",
    "IMPORT 7 7 7 7",
    "IMPORT 5 20 0 10 30 29",
    "IMPORT 9000 9001",
    "import 8000 9000",
    "IMPORT 0 1 9000 9001",
    "IMPORT" + " 1 1" * 16384,
    *(
        f"{action} {rest}"
        for action in ("STATUS", "cancel", "OTHER")
        for rest in ("", "all", "ALL x", "ID", "id x", "ID x y", "x", "x y", "x y z")
    ),
)


@pytest.fixture
def redis_8_8(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(REDIS_8_8.directory), prepend=os.pathsep)


def migration_reply_or_error(node: Node, *args: str) -> object:
    try:
        return node.call(*MIGRATION, *args)
    except CallError as failure:
        return str(failure)


def collect_migration_replies(nodes: Sequence[Node]) -> Iterator[object]:
    """Yield the replies of two primaries and a replica."""
    source, target, replica = nodes[:3]
    yield from (migration_reply_or_error(target, *request.split()) for request in REQUESTS)
    yield migration_reply_or_error(replica, "IMPORT", "9000", "9000")
    target.call("CLUSTER", "SETSLOT", 5, "IMPORTING", source.node_id)
    yield migration_reply_or_error(target, "IMPORT", "0", "0")
    target.call("CLUSTER", "SETSLOT", 5, "STABLE")

    # The transaction keeps the task from starting.
    steps = ["IMPORT 0 9", "IMPORT 9 12", "IMPORT 20 30", "STATUS ALL", "CANCEL ID x"]
    steps += ["CANCEL ALL", "CANCEL ALL", "STATUS ALL"]
    with client_of(target) as client:
        client.call("HELLO", 3)
        client.call("MULTI")
        for step in steps:
            client.call(*MIGRATION, *step.split())
        yield from client.call("EXEC").items

    task_id = import_like_redis_cli(source, target, 20, 29, 0, 9, 10, 12)
    for node in (source, target):
        yield migration_reply_or_error(node, "CANCEL", "ID", task_id)
        for task in migration_tasks(node, "ALL"):
            assert task.pop("source") == source.node_id
            assert task.pop("dest") == target.node_id
            assert (task["id"] == task_id) == (task["state"] == "completed")
            yield list((task | {"write_pause_ms": int(task["write_pause_ms"]) >= 0}).items())


def without_ids_and_times(reply: object) -> str:
    return re.sub(r"\b\d{13}\b", "TIME", re.sub(r"\b[0-9a-f]{40}\b", "ID", repr(reply)))


@pytest.mark.redis_model
@pytest.mark.usefixtures("redis_8_8")
def test_cluster_migration_replies_match_redis() -> None:
    replies = []
    for ours, theirs in ((4, 0), (0, 4)):
        with running_node_processes(ours, theirs, replicas=1) as nodes:
            replies.append(
                [without_ids_and_times(reply) for reply in collect_migration_replies(nodes)]
            )
    assert replies[0] == replies[1]


def test_redis_cli_8_10_reshard_sequence_succeeds_under_load() -> None:
    """Replay the commands that redis/redis#15338 describes, while clients read and write."""
    with running_node_processes(clustrio_count=3) as nodes:
        target = nodes[2]
        fill_with_keys(target, 2000)
        for node in nodes:
            version = tuple(map(int, node.info("server")["redis_version"].split(".")))
            assert version >= (8, 4, 0)
        with redis_py_workload(target.port) as load:
            for source, slot_bounds in ((nodes[0], (0, 499, 1000, 1499)), (nodes[1], (6000, 6999))):
                load.wait_for_more_steps()
                import_like_redis_cli(source, target, *slot_bounds)
                assert all(target.serves(slot) and not source.serves(slot) for slot in slot_bounds)
            load.wait_for_more_steps()
        wait_for_agreement(nodes)
        check_filled_keys(target, 2000)
        load.verify()

        # The target reports why the source refuses, and retries until the obstacle is gone.
        source = nodes[0]
        source.call("CLUSTER", "SETSLOT", 4000, "MIGRATING", nodes[1].node_id)
        task_id = target.call_str(*MIGRATION, "IMPORT", 500, 999)
        wait_for(
            lambda: "must be STABLE" in str(migration_tasks(target, "ID", task_id)[0]["last_error"])
        )
        source.call("CLUSTER", "SETSLOT", 4000, "STABLE")
        wait_for_task([target, source], task_id, "completed")
        assert migration_tasks(target, "ID", task_id)[0]["retries"]
        check_filled_keys(target, 2000)


@pytest.mark.redis_model
@pytest.mark.usefixtures("redis_8_8")
def test_cluster_migration_import_from_redis_is_canceled_with_hint() -> None:
    with running_node_processes(clustrio_count=1, redis_count=1) as (ours, _):
        task_id = ours.call_str(*MIGRATION, "IMPORT", 9000, 9000)
        wait_for_task([ours], task_id, "canceled")
        assert "reported-redis-version" in str(migration_tasks(ours, "ALL")[0]["last_error"])
