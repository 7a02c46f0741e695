"""Helpers that start atomic slot migrations and check their results."""

from collections.abc import Iterable, Sequence
from typing import Final

from clustrio.tools.dev.workloads.redis_py import connect
from clustrio.tools.local.node import Node
from clustrio.tools.local.views import wait_while_pending

from .servers import client_of

FINAL_JOB_STATES: Final = ("success", "failed", "cancelled")
MigrationJob = dict[str, str | int]


def migration_jobs(node: Node) -> list[MigrationJob]:
    """Return the reply to CLUSTER GETSLOTMIGRATIONS, with the latest job first."""
    return _parse_jobs(node.call_list("CLUSTER", "GETSLOTMIGRATIONS"))


def migration_tasks(node: Node, *filters: str) -> list[MigrationJob]:
    """Return the reply to CLUSTER MIGRATION STATUS."""
    return _parse_jobs(node.call_list("CLUSTER", "MIGRATION", "STATUS", *filters))


def wait_for_task(nodes: Sequence[Node], task_id: str, state: str) -> None:
    """Poll the nodes until all of them report this state for the task."""

    def missing() -> str:
        found = [migration_tasks(node, "ID", task_id) for node in nodes]
        return "" if all(tasks and tasks[0]["state"] == state for tasks in found) else str(found)

    wait_while_pending(f"the task is {state}", missing, nodes)


def import_like_redis_cli(source: Node, target: Node, *range_bounds: int) -> str:
    """Move slot ranges with the commands of redis-cli 8.10, and return the ID of the task."""
    task_id = target.call_str("CLUSTER", "MIGRATION", "IMPORT", *range_bounds)
    wait_for_task([target, source], task_id, "completed")
    return task_id


def _parse_jobs(rows: Iterable[object]) -> list[MigrationJob]:
    found: list[MigrationJob] = []
    for row in rows:
        assert isinstance(row, list)
        fields = [field.decode() if isinstance(field, bytes) else field for field in row]
        found.append(dict(zip(fields[::2], fields[1::2], strict=True)))
    return found


def start_slot_migration(source: Node, target: Node, first: int, last: int) -> None:
    args = ("SLOTSRANGE", first, last, "NODE", target.node_id)
    assert source.call("CLUSTER", "MIGRATESLOTS", *args) == b"OK"


def describe_unfinished_jobs(jobs: Iterable[MigrationJob]) -> str:
    return ", ".join(str(job) for job in jobs if job["state"] not in FINAL_JOB_STATES)


def wait_for_migration_end(node: Node) -> MigrationJob:
    """Wait for the node's latest migration job to finish, and return it."""
    wait_while_pending(
        "the job ends", lambda: describe_unfinished_jobs([migration_jobs(node)[0]]), [node]
    )
    return migration_jobs(node)[0]


def migrate_slot_range(source: Node, target: Node, first: int, last: int) -> MigrationJob:
    start_slot_migration(source, target, first, last)
    job = wait_for_migration_end(source)
    assert job["state"] == "success", (job, source.log()[-2000:], target.log()[-2000:])
    return job


def fill_with_keys(node: Node, count: int) -> None:
    client = connect(node.port)
    for start_ in range(0, count, 1000):
        pipeline = client.pipeline()
        for number in range(start_, min(start_ + 1000, count)):
            pipeline.set(f"fill:{number}", f"value {number}")
        pipeline.execute()
    client.close()


def check_filled_keys(node: Node, count: int) -> None:
    client = connect(node.port)
    for start_ in range(0, count, 1000):
        numbers = range(start_, min(start_ + 1000, count))
        pipeline = client.pipeline()
        for number in numbers:
            pipeline.get(f"fill:{number}")
        assert pipeline.execute() == [f"value {number}".encode() for number in numbers]
    client.close()


def key_counts_by_slot(node: Node) -> list[int]:
    with client_of(node) as client:
        requests = [[b"CLUSTER", b"COUNTKEYSINSLOT", b"%d" % slot] for slot in range(16_384)]
        return [reply.number for reply in client.pipeline(requests)]


def describe_duplicated_slots(counts: Iterable[list[int]]) -> str:
    """Return an error message if two nodes have keys in the same slot, given each node's key counts
    by slot.
    """
    duplicated = sum(
        sum(map(bool, counts_per_node)) > 1 for counts_per_node in zip(*counts, strict=True)
    )
    return f"keys on two nodes in {duplicated} slots" if duplicated else ""
