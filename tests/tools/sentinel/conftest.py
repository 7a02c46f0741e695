"""A fixture that registers the Sentinel commands in this process for the duration of a test."""

from collections.abc import Iterator

import pytest

from clustrio.node.commands import load_families
from clustrio.node.dispatch.acl.catalog import catalog
from clustrio.node.dispatch.registry import declared_commands, replace_command_table
from clustrio.tools.sentinel.server import install_sentinel_commands


@pytest.fixture
def sentinel_commands() -> Iterator[None]:
    load_families()
    before = dict(declared_commands())
    assert "SENTINEL" not in before
    install_sentinel_commands()
    catalog.cache_clear()
    yield
    replace_command_table(before)
    catalog.cache_clear()
