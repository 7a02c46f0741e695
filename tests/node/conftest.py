"""The default `node` fixture, which a test module can override."""

import pytest

from ..support.memory_node import MemoryNode


@pytest.fixture
def node() -> MemoryNode:
    return MemoryNode()
