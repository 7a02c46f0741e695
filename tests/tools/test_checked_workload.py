"""The checked workload detects lost and duplicated writes, and failed requests."""

from collections.abc import Callable
from typing import cast

import pytest

from clustrio.tools.common.wire import Argument, Reply
from clustrio.tools.dev.workloads.checked import (
    CheckedWorkload,
    NewKeyPerWriteModel,
    PerThreadStringsModel,
    SharedListsModel,
    WorkloadModel,
)
from clustrio.tools.dev.workloads.clients import RequestFailedError

from ..support.memory_node import MemoryNode


class MemoryNodeClient:
    """A client that pushes each element `push_count` times, and fails its first requests."""

    def __init__(self, node: MemoryNode, *, push_count: int = 1, failure_count: int = 0) -> None:
        self._node = node
        self._push_count = push_count
        self._failure_count = failure_count

    def execute(self, name: str, key: str, *args: Argument) -> Reply:
        if self._failure_count:
            self._failure_count -= 1
            raise RequestFailedError("CLUSTERDOWN")
        args *= self._push_count if name == "RPUSH" else 1
        reply = self._node.call(name, key, *args)
        return cast("Reply", reply.encode() if isinstance(reply, str) else reply)

    def close(self) -> None:
        pass


def run_workload(
    model: WorkloadModel, client: MemoryNodeClient, *, allows_failed_requests: bool = False
) -> CheckedWorkload:
    with CheckedWorkload(
        model, lambda: client, threads=1, allows_failed_requests=allows_failed_requests
    ) as workload:
        workload.wait_for_more_steps()
    return workload


@pytest.mark.parametrize(
    "make_model", [PerThreadStringsModel, SharedListsModel, NewKeyPerWriteModel]
)
def test_workload_fails_verification_after_one_key_is_lost(
    make_model: Callable[[], WorkloadModel],
) -> None:
    node = MemoryNode()
    workload = run_workload(make_model(), MemoryNodeClient(node))
    assert workload.verify() > 0
    key = node.call("RANDOMKEY")
    assert isinstance(key, bytes)
    node.call("DEL", key)
    assert len(workload.find_differences()) == 1
    with pytest.raises(AssertionError):
        workload.verify()


def test_workload_fails_verification_if_list_elements_are_duplicated() -> None:
    workload = run_workload(SharedListsModel(), MemoryNodeClient(MemoryNode(), push_count=2))
    with pytest.raises(AssertionError, match="duplicate"):
        workload.verify()


@pytest.mark.parametrize("is_allowed", [False, True])
def test_workload_records_failed_request_unless_failures_are_allowed(is_allowed: bool) -> None:
    client = MemoryNodeClient(MemoryNode(), failure_count=1)
    workload = run_workload(SharedListsModel(), client, allows_failed_requests=is_allowed)
    assert workload.failures == ([] if is_allowed else ["CLUSTERDOWN"])


class ForgetfulClient(MemoryNodeClient):
    """A client whose reads never find the key."""

    def execute(self, name: str, key: str, *args: Argument) -> Reply:
        return 0 if name == "STRLEN" else super().execute(name, key, *args)


@pytest.mark.parametrize("is_allowed", [False, True])
def test_read_that_misses_its_write_fails_unless_lost_writes_are_allowed(is_allowed: bool) -> None:
    model = NewKeyPerWriteModel(allows_lost_writes=is_allowed)
    workload = run_workload(model, ForgetfulClient(MemoryNode()))
    assert bool(workload.failures) != is_allowed
