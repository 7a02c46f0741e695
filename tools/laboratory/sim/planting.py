"""Puts a known bug into a core for the length of a run.

The cores contain no wrong code. A bug is a function that replaces small functions of a core, and so
names the one decision that it gets wrong:

    def vote_twice(replace: Replace) -> None:
        replace(voting.has_voted, lambda state: False)

    with planted(vote_twice):
        ...  # every node of this process votes twice
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from types import ModuleType
from typing import Any, Protocol, TypeAlias


class Replace(Protocol):
    """What a bug is given to do its work with."""

    def __call__(
        self,
        original: Callable[..., Any],
        replacement: Callable[..., Any],
        *,
        only_in: ModuleType | type | None = None,
    ) -> None:
        """Replace a function in its whole package, or only in one module or class."""


Bug: TypeAlias = Callable[[Replace], None]


@contextmanager
def planted(*bugs: Bug) -> Iterator[None]:
    """Plant bugs until the end of the block; they apply to all cores of this process."""
    with ExitStack() as stack:

        def replace(
            original: Callable[..., Any],
            replacement: Callable[..., Any],
            *,
            only_in: ModuleType | type | None = None,
        ) -> None:
            name = original.__name__
            for module in [only_in] if only_in else _neighbours(original):
                if vars(module).get(name) is original:
                    setattr(module, name, replacement)
                    stack.callback(setattr, module, name, original)

        for bug in bugs:
            bug(replace)
        yield


def _neighbours(function: Callable[..., Any]) -> list[ModuleType]:
    """The modules of a function's package, each of which may have imported it by name."""
    package = function.__module__.rpartition(".")[0] + "."
    return [module for name, module in sys.modules.items() if name.startswith(package)]


def nothing(*arguments: object) -> None:
    """Stands for something that is forgotten."""


def no(*arguments: object) -> bool:
    """Stands for a check that finds nothing."""
    return False


def yes(*arguments: object) -> bool:
    """Stands for a check that is always passed."""
    return True
