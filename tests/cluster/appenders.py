"""The checked workload for tests in which nodes fail."""

from collections.abc import Sequence
from functools import partial
from typing import Final

from clustrio.tools.dev.workloads.checked import CheckedWorkload, SharedListsModel
from clustrio.tools.dev.workloads.clients import NonRetryingClient
from clustrio.tools.local.node import Node

_TIMEOUT_S: Final = 2.0


def list_append_workload(
    nodes: Sequence[Node], threads: int = 16, key_count: int = 24
) -> CheckedWorkload:
    """Return a workload whose requests may fail, but whose acknowledged writes must survive."""
    connect = partial(NonRetryingClient, nodes, _TIMEOUT_S)
    return CheckedWorkload(
        SharedListsModel(key_count), connect, threads=threads, allows_failed_requests=True
    )
