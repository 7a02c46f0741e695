"""Cluster and server fixtures for the tests of third-party clients.

With `CLUSTRIO_SUBJECT=redis-server`, the tests run against Redis, which validates the tests
themselves.
"""

import os
from collections.abc import Iterator
from contextlib import AbstractContextManager

import pytest

from clustrio.tools.dev.bootstrap import running_node_processes
from clustrio.tools.local.node import Node

from ..support.servers import SERVER_COMMAND_VARIABLE, ServerProcess, start_clustrio


def start_three_nodes(*, formed: bool = True) -> AbstractContextManager[list[Node]]:
    is_redis = bool(os.environ.get(SERVER_COMMAND_VARIABLE))
    return running_node_processes(*((0, 3) if is_redis else (3, 0)), formed=formed)


@pytest.fixture(scope="module")
def nodes() -> Iterator[list[Node]]:
    with start_three_nodes() as started:
        yield started


@pytest.fixture(scope="module")
def server() -> Iterator[ServerProcess]:
    with start_clustrio() as started:
        yield started
