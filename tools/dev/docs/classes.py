"""Generates the Python API reference from docstrings."""

import json
from collections.abc import Iterator
from typing import Final

from .... import _MODULE_BY_EXPORT, extension

#: For each page: its title, the module prefix of its classes, and the classes that they return.
_API_PAGE_SPECS: Final = {
    "server": ("Embedded server API", "clustrio.tools.local.server", ()),
    "clusters": ("Local cluster API", "clustrio.tools.local.", ("tools.local.node.Node",)),
    "caches": (
        "Cache API",
        "clustrio.tools.cache.",
        (
            "tools.cache.function.Cached",
            "tools.cache.policy.AdvancedCacheOptions",
            "tools.cache.leaderboards.Counter",
            "tools.cache.leaderboards.Leaderboard",
            "tools.cache.rate_limits.RateLimit",
        ),
    ),
}
_EXTENSION_API_INTRO: Final = """# Extension API

This page documents the public API of `clustrio.extension`. If you're new to extensions, start with
[Your first command](../learn/first-command.md), and then read the
[extensions guide](../develop/extensions.md)."""
#: The docstring phrase that marks a method as internal.
_INTERNAL_MARKER: Final = "Internal to this package"
#: Extensions receive instances of these classes, but never create them.
_CLASSES_WITH_HIDDEN_INIT: Final = frozenset({"Call", "Key"})


def pages() -> Iterator[tuple[str, str]]:
    """Yield the name and text of each page."""
    remaining = dict(_MODULE_BY_EXPORT)
    for name, (title, module_prefix, results) in _API_PAGE_SPECS.items():
        exported = [each for each, module in remaining.items() if module.startswith(module_prefix)]
        remaining = {each: module for each, module in remaining.items() if each not in exported}
        blocks = [f"::: clustrio.{each}" for each in (*exported, *results)]
        yield name, "\n\n".join([f"# {title}", *blocks]) + "\n"
    blocks = [_extension_api_entry(name) for name in sorted(extension.__all__, key=str.lower)]
    yield "extensions", "\n\n".join([_EXTENSION_API_INTRO, *blocks]) + "\n"


def _extension_api_entry(name: str) -> str:
    exported = getattr(extension, name)
    members = vars(exported).items() if isinstance(exported, type) else {}.items()
    hidden = [
        f"!^{each}$" for each, member in members if _INTERNAL_MARKER in (member.__doc__ or "")
    ]
    options = {
        "filters": ["!^_", *hidden],
        "inherited_members": False,
        "merge_init_into_class": name not in _CLASSES_WITH_HIDDEN_INIT,
    }
    return f"::: clustrio.extension.{name}\n    options: {json.dumps(options)}"
