"""Generates the Python API reference from docstrings."""

import json
from collections.abc import Iterator
from typing import Final

from clustrio import _MODULE_BY_EXPORT, extension

from ..interface.python import CLASSES_WITH_PRIVATE_INIT, RETURNED_CLASSES

#: For each page: its title, and the module prefix of its classes.
_API_PAGE_SPECS: Final = {
    "server": ("Embedded server API", "clustrio.tools.local.server"),
    "clusters": ("Local cluster API", "clustrio.tools.local."),
    "caches": ("Cache API", "clustrio.tools.cache."),
}
_EXTENSION_API_INTRO: Final = """# Extension API

This page documents the public API of `clustrio.extension`. If you're new to extensions, start with
[Your first command](../learn/first-command.md), and then read the
[extensions guide](../develop/extensions.md)."""


def pages() -> Iterator[tuple[str, str]]:
    """Yield the name and text of each page."""
    remaining = {f"clustrio.{name}": module for name, module in _MODULE_BY_EXPORT.items()}
    remaining |= {path: path for path in RETURNED_CLASSES}
    for name, (title, module_prefix) in _API_PAGE_SPECS.items():
        paths = [path for path, module in remaining.items() if module.startswith(module_prefix)]
        remaining = {path: module for path, module in remaining.items() if path not in paths}
        yield name, "\n\n".join([f"# {title}", *map(_api_entry, paths)]) + "\n"
    blocks = [
        _api_entry(f"clustrio.extension.{name}", inherited_members=False)
        for name in sorted(extension.__all__, key=str.lower)
    ]
    yield "extensions", "\n\n".join([_EXTENSION_API_INTRO, *blocks]) + "\n"


def _api_entry(path: str, **options: object) -> str:
    """Return the mkdocstrings block for a name, without its private members."""
    name = path.rpartition(".")[2]
    options["filters"] = ["!^_", "^__call__$"]
    options["merge_init_into_class"] = not (
        name in CLASSES_WITH_PRIVATE_INIT or path in RETURNED_CLASSES
    )
    return f"::: {path}\n    options: {json.dumps(options)}"
