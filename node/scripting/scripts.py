"""The script cache: scripts are compiled once and looked up by the SHA-1 of their source.

Scripts added with SCRIPT LOAD are never evicted. Scripts that were only passed to EVAL are evicted
if they haven't been used recently, because many applications interpolate values into the source and
would otherwise exhaust memory.
"""

import hashlib
from collections import OrderedDict
from typing import TYPE_CHECKING, Final

from ..core import CachedScript, EvalCommand
from ..dispatch.registry import Command
from ..errors import NO_SCRIPT, CommandError
from .functions import Functions
from .lua_states import LuaStateFactory
from .rules import DeclaredScriptFlags, ScriptCommandVariants
from .shebang import parse_script_shebang

if TYPE_CHECKING:
    from .interpreter import Interpreter

#: The approximate memory overhead of a script, excluding its source.
_SCRIPT_OVERHEAD_BYTES = 120
#: Limits on the number of scripts from EVAL (as in Redis 7.4) and on their total source size. A
#: compiled script uses up to ten times as much memory as its source.
CACHED_EVAL_SCRIPTS_MAX: Final = 500
_CACHED_EVAL_SOURCES_MAX_BYTES: Final = 8 * 1024 * 1024


class Script(CachedScript):
    """A compiled script."""

    def __init__(self, text: bytes, lua: Interpreter) -> None:
        self.declared_flags, body = parse_script_shebang(text)
        self.text = text
        self.interpreter = lua
        self.index_in_lua_state = lua.compile(body)
        self.sha = hashlib.sha1(text, usedforsecurity=False).hexdigest().encode()
        self.permissions = self.declared_flags.to_permissions(read_only=False)
        self.read_only_permissions = self.declared_flags.to_permissions(read_only=True)
        self.has_no_flags = self.declared_flags.flags is None
        self.is_recently_used = False


class ScriptCache:
    """A node's script cache. The Lua state is created lazily, for the first script."""

    def __init__(self, lua_states: LuaStateFactory, functions: Functions) -> None:
        self._lua_states = lua_states
        self._functions = functions
        self._interpreter: Interpreter | None = None
        self._by_sha: dict[bytes, Script] = {}
        self._by_source: dict[bytes, Script] = {}
        #: Scripts that were only used by EVAL, in the order in which they are considered for
        #: eviction.
        self._evictable: OrderedDict[bytes, Script] = OrderedDict()
        self._evictable_bytes = 0
        #: The number of evicted scripts.
        self.evicted_count = 0
        self._command_variants = ScriptCommandVariants()
        #: The state of the currently running script or function.
        self.running_script = lua_states.running_script

    def __len__(self) -> int:
        return len(self._by_sha)

    @property
    def interpreter(self) -> Interpreter:
        """The Lua state for scripts."""
        if self._interpreter is None:
            self._interpreter = self._lua_states.make(for_functions=False)
        return self._interpreter

    @property
    def lua_bytes(self) -> int:
        """The memory that Lua has allocated for scripts."""
        return 0 if self._interpreter is None else self._interpreter.memory_bytes

    @property
    def source_bytes(self) -> int:
        """The memory that the scripts' sources use."""
        return sum(len(script.text) + _SCRIPT_OVERHEAD_BYTES for script in self._by_sha.values())

    def maybe_find(self, sha: bytes) -> Script | None:
        """Return the script with the given digest, ignoring case, or None."""
        return self._by_sha.get(sha) or self._by_sha.get(sha.lower())

    def make_eval_handler(self, *, takes_digests: bool) -> EvalCommand:
        """Return a handler for EVAL or, if `takes_digests` is true, for EVALSHA."""
        command = EvalCommand()
        command.is_evalsha = takes_digests
        command.cached_scripts = self._by_sha if takes_digests else self._by_source
        command.find_uncached_script = (
            self._find_for_evalsha if takes_digests else self._compile_for_eval
        )
        return command

    def _find_for_evalsha(self, sha: bytes) -> Script:
        """Look up a script for EVALSHA and mark it as used, or raise NOSCRIPT."""
        script = self.maybe_find(sha)
        if script is None:
            raise NO_SCRIPT
        script.is_recently_used = True
        return script

    def _compile_for_eval(self, text: bytes) -> Script:
        """Compile a new script for EVAL and add it to the cache as evictable."""
        script = self._compile(text)
        while self._evictable and (
            len(self._evictable) >= CACHED_EVAL_SCRIPTS_MAX
            or self._evictable_bytes + len(text) > _CACHED_EVAL_SOURCES_MAX_BYTES
        ):
            self._evict_one()
        self._evictable[script.sha] = script
        self._evictable_bytes += len(text)
        return script

    def load(self, text: bytes) -> Script:
        """Add a script for SCRIPT LOAD and return it. It stays cached until SCRIPT FLUSH."""
        script = self._by_source.get(text) or self._compile(text)
        if self._evictable.pop(script.sha, None) is not None:
            self._evictable_bytes -= len(text)
        return script

    def _compile(self, text: bytes) -> Script:
        script = Script(text, self.interpreter)
        self._by_sha[script.sha] = script
        self._by_source[text] = script
        return script

    def _evict_one(self) -> None:
        """Evict the oldest script that wasn't used since the last time it was considered."""
        sha, script = self._evictable.popitem(last=False)
        while script.is_recently_used:
            script.is_recently_used = False
            self._evictable[sha] = script
            sha, script = self._evictable.popitem(last=False)
        self.interpreter.delete_script(script.index_in_lua_state)
        self._evictable_bytes -= len(script.text)
        del self._by_sha[sha], self._by_source[script.text]
        self.evicted_count += 1

    def clear(self) -> None:
        """Delete all scripts and the Lua state."""
        if self.running_script.session is not None:
            return
        self._by_sha.clear()
        self._by_source.clear()
        self._evictable.clear()
        self._evictable_bytes = 0
        self._interpreter = None

    # --- the gate ----------------------------------------------------------------------------

    def command_with_declared_flags(self, command: Command, args: list[bytes]) -> Command:
        """Return a variant of `command` with the flags that the requested script declares."""
        declaration = self._find_declared_flags(command.full_name, args)
        return command if declaration is None else self._command_variants.get(command, declaration)

    def _find_declared_flags(self, name: str, args: list[bytes]) -> DeclaredScriptFlags | None:
        if name in ("fcall", "fcall_ro"):
            function = self._functions.maybe_find(args[1])
            return None if function is None else function.declared_flags
        if name in ("evalsha", "evalsha_ro"):
            script = self.maybe_find(args[1])
        elif name in ("eval", "eval_ro"):
            script = self._by_source.get(args[1])
        else:
            return None
        if script is not None:
            return script.declared_flags
        try:
            return parse_script_shebang(args[1])[0]
        except CommandError:
            return None


def command_with_declared_flags(
    command: Command, args: list[bytes], scripts: ScriptCache
) -> Command:
    """Return a variant of `command` with the flags that its script or function declares."""
    return scripts.command_with_declared_flags(command, args)
