"""Prevent pytest from rewriting the assertions in the server's modules.

pytest rewrites every module of a package that provides a plugin, ignoring the bytecode that pip has
compiled. In a new environment, this would make the first server take three seconds to start.
"""

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

_NO_REWRITE_PACKAGE_PREFIXES: Final = tuple(
    f"clustrio.{name}." for name in ("extension", "gossip", "node", "slots", "tools")
)
_SKIPPED_FINDER_MODULES: Final = (__name__, "_pytest.assertion.rewrite")


class NoRewriteFinder:
    """Finds Clustrio's modules, bypassing pytest's hook. Must be first in `sys.meta_path`."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return the spec of a Clustrio module, or None to defer to the other finders."""
        if not f"{name}.".startswith(_NO_REWRITE_PACKAGE_PREFIXES):
            return None
        others = (
            each for each in sys.meta_path if type(each).__module__ not in _SKIPPED_FINDER_MODULES
        )
        return next(filter(None, (each.find_spec(name, path, target) for each in others)), None)
