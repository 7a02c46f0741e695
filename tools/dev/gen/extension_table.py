"""Generates the table of the built-in modules' commands, node/extensions/commands.tsv.

Nodes read it, so that they know all commands without importing the code of the modules.
`python -m clustrio.tools.dev.gen.extension_table` updates it. With `--check`, it writes nothing,
and exits with 1 if the table is outdated.
"""

import sys
from collections.abc import Iterator
from importlib import import_module
from pkgutil import iter_modules

from clustrio.node import modules
from clustrio.node.commands import load_families
from clustrio.node.data.module_types import defined_types
from clustrio.node.extensions.declaring import COMMAND_TABLE_FILE, LOADED_EXTENSION_COMMANDS

from .. import REPOSITORY_ROOT
from . import write_or_check

TABLE_PATH = REPOSITORY_ROOT / "node" / "extensions" / COMMAND_TABLE_FILE


def _table_lines() -> Iterator[str]:
    """Yield a line for each module and its types, followed by a line for each command."""
    load_families()
    for module in sorted(iter_modules(modules.__path__), key=lambda each: each.name):
        known = {*LOADED_EXTENSION_COMMANDS}
        name = f"{modules.__name__}.{module.name}"
        import_module(name)
        types = [
            each.type_name()
            for each in defined_types()
            if f"{each.__module__}.".startswith(f"{name}.")
        ]
        yield "\t".join([module.name, *sorted(types)])
        for command, (declaration, _) in LOADED_EXTENSION_COMMANDS.items():
            if command not in known:
                yield "\t" + "\t".join(declaration.tsv_row())


if __name__ == "__main__":
    table_text = "".join(f"{line}\n" for line in _table_lines())
    sys.exit(write_or_check(TABLE_PATH, table_text, sys.argv[1:], __spec__.name))
