"""Unregisters the commands that tests declare once this package's tests have finished."""

from collections.abc import Iterator

import pytest

from clustrio.node.commands import load_families
from clustrio.node.dispatch.acl.catalog import catalog
from clustrio.node.dispatch.registry import ACL_CATEGORIES, declared_commands, replace_command_table
from clustrio.node.extensions.declaring import _MODULE_BY_COMMAND, LOADED_EXTENSION_COMMANDS
from clustrio.node.extensions.watching import _BUILTIN_MODULES_PREFIX, _WATCH_CALLBACKS


@pytest.fixture(autouse=True, scope="package")
def _own_commands() -> Iterator[None]:
    load_families()
    commands = dict(declared_commands())
    functions = dict(LOADED_EXTENSION_COMMANDS)
    categories = [*ACL_CATEGORIES]
    catalog.cache_clear()
    yield
    replace_command_table(commands)
    for name in LOADED_EXTENSION_COMMANDS.keys() - functions.keys() - _MODULE_BY_COMMAND.keys():
        del LOADED_EXTENSION_COMMANDS[name]
    ACL_CATEGORIES[:] = categories
    _WATCH_CALLBACKS[:] = [
        each for each in _WATCH_CALLBACKS if each[1].__module__.startswith(_BUILTIN_MODULES_PREFIX)
    ]
    catalog.cache_clear()
