"""Inject a known bug into a core for the duration of a run.

The cores contain no deliberately broken code. Instead, a bug is a function that monkeypatches small
functions of a core, which pinpoints the decision that it breaks:

    def vote_twice(replace: PatchFunction) -> None:
        replace(voting.has_voted, lambda state: False)

    with inject_bugs(vote_twice):
        ...  # every node of this process votes twice
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from types import ModuleType
from typing import Any, Final, Protocol, TypeAlias

from clustrio.gossip.model.turn import GossipTurn
from clustrio.node.durable.raft.turn import MemberTurn

#: The subpackages of `gossip` call each other, so they count as one package.
_GOSSIP_PREFIX: Final = "clustrio.gossip."


class PatchFunction(Protocol):
    """The patching callback that is passed to a bug."""

    def __call__(
        self,
        original: Callable[..., Any],
        replacement: Callable[..., Any],
        *,
        only_in: ModuleType | type | None = None,
    ) -> None:
        """Replace a function throughout its package, or only in one module or class."""


Bug: TypeAlias = Callable[[PatchFunction], None]


@contextmanager
def inject_bugs(*bugs: Bug) -> Iterator[None]:
    """Apply bugs to all cores in this process until the block exits."""
    with ExitStack() as stack:

        def replace(
            original: Callable[..., Any],
            replacement: Callable[..., Any],
            *,
            only_in: ModuleType | type | None = None,
        ) -> None:
            name = original.__name__
            for module in [only_in] if only_in else _modules_in_same_package(original):
                if vars(module).get(name) is original:
                    setattr(module, name, replacement)
                    stack.callback(setattr, module, name, original)

        for bug in bugs:
            bug(replace)
        yield


def disable_core_assertions(replace: PatchFunction) -> None:
    """Disable the cores' own assertions, so that a planted bug reaches a simulator's checkers."""
    for turn in (GossipTurn, MemberTurn):
        replace(turn.assert_rule, always_true, only_in=turn)


def _modules_in_same_package(function: Callable[..., Any]) -> list[ModuleType]:
    """Return the modules in a function's package, any of which may have imported it by name."""
    package = function.__module__.rpartition(".")[0] + "."
    if package.startswith(_GOSSIP_PREFIX):
        package = _GOSSIP_PREFIX
    return [module for name, module in sys.modules.items() if name.startswith(package)]


def do_nothing(*arguments: object) -> None:
    """Do nothing. Use this to replace an action that a bug omits."""


def always_false(*arguments: object) -> bool:
    """Return False. Use this to replace a condition that a bug never detects."""
    return False


def always_true(*arguments: object) -> bool:
    """Return True. Use this to replace a check that a bug always passes."""
    return True
