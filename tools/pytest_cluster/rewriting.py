"""Keeps pytest from rewriting the assertions of the server.

pytest does that to all modules of a package that has a plugin, and ignores the bytecode that pip
has compiled. In a new environment, the first start of a server would take three seconds.
"""

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

_PACKAGES: Final = tuple(
    f"clustrio.{name}." for name in ("extension", "gossip", "node", "slots", "tools")
)
_SKIPPED: Final = (__name__, "_pytest.assertion.rewrite")


class PlainFinder:
    """Finds our modules as if pytest were not there; it must be first in `sys.meta_path`."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """None leaves a module to the other finders."""
        if not f"{name}.".startswith(_PACKAGES):
            return None
        others = (each for each in sys.meta_path if type(each).__module__ not in _SKIPPED)
        return next(filter(None, (each.find_spec(name, path, target) for each in others)), None)
