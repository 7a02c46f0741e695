"""Access to this package's Lua files.

They are loaded via the import system, so this works wherever Python finds the package.
"""

from pkgutil import get_data


def lua_source(name: str) -> bytes:
    """Return the contents of `NAME.lua`."""
    source = get_data(__package__, f"{name}.lua")
    assert source is not None, "the import system can only read modules"
    return source
