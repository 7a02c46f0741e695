"""Creates the Lua states: one for scripts, one for function libraries."""

from functools import cached_property, partial
from typing import TYPE_CHECKING

from ..core import Loop
from ..dispatch.acl.accounts import Accounts
from ..dispatch.context import NodeContext
from ..dispatch.debug_switches import DebugSwitches
from ..dispatch.gate import Gate
from ..memory.eviction import Eviction
from .running import RunningScript

if TYPE_CHECKING:
    from .calls import ScriptCommandRunner
    from .interpreter import Interpreter


class LuaStateFactory:
    """Factory for a node's Lua states. Only one script can run at a time across all of them."""

    def __init__(
        self,
        context: NodeContext,
        gate: Gate,
        accounts: Accounts,
        switches: DebugSwitches,
        memory: Eviction,
        running: RunningScript,
        loop: Loop,
    ) -> None:
        self.running_script = running
        self._context = context
        self.request_loop = loop
        self._script_call_dependencies = (context, gate, accounts, switches, memory, running)

    def make(self, *, for_functions: bool) -> Interpreter:
        """Create a Lua state."""
        # Import lazily, since loading Lua would slow down startup for nodes that don't use scripts.
        from .calls import ScriptCommandRunner
        from .interpreter import Interpreter

        calls = partial(ScriptCommandRunner, *self._script_call_dependencies)
        return Interpreter(
            self._context,
            self.running_script,
            self.request_loop,
            calls,
            for_functions=for_functions,
        )

    @cached_property
    def python_function_calls(self) -> ScriptCommandRunner:
        """The command runner for functions that are written in Python."""
        from .calls import ScriptCommandRunner

        return ScriptCommandRunner(*self._script_call_dependencies, lambda size_bytes: True)
