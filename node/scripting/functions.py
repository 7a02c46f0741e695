"""Function libraries, for FUNCTION and FCALL.

Loading a library is atomic. Its code runs once, in a Lua state shared by all libraries, and
registers functions. FCALL looks them up by name, ignoring case. Libraries are part of the dataset:
they are included in snapshots and sent to replicas, and FUNCTION DUMP and RESTORE use their RDB
format.
"""

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from attrs import frozen

from ..dispatch.context import NodeContext
from ..errors import CommandError
from ..formats.rdb import CorruptSnapshotError, PayloadFooterError
from ..formats.rdb.payload import decode_functions_untrusted, encode_functions
from .lua_states import LuaStateFactory
from .names import INVALID_NAME_ERROR, LoadTimeoutError, is_valid_name
from .rules import DeclaredScriptFlags, ScriptPermissions
from .shebang import parse_library_shebang

if TYPE_CHECKING:
    from .interpreter import Interpreter

#: The time limit for loading a client's library.
LOAD_TIMEOUT_MS: Final = 500
#: The time limit for a library in a snapshot. It is more generous because the library has loaded
#: successfully before, possibly on a faster machine.
SNAPSHOT_LOAD_TIMEOUT_MS: Final = 10_000
ENGINE: Final = b"LUA"
#: The approximate memory overhead of a library (excluding its code) and of a function.
_LIBRARY_OVERHEAD_BYTES: Final = 500
_FUNCTION_OVERHEAD_BYTES: Final = 700
_BAD_PAYLOAD_FOOTER_MESSAGE: Final = b"ERR DUMP payload version or checksum are wrong"


@frozen
class Function:
    """A function registered by a library."""

    name: bytes
    #: The name of its library.
    library_name: bytes
    callback: object
    description: bytes | None
    declared_flags: DeclaredScriptFlags
    permissions: ScriptPermissions
    #: The rules for FCALL_RO.
    fcall_ro_permissions: ScriptPermissions


@frozen
class Library:
    """A loaded library and its functions."""

    name: bytes
    #: The complete source.
    code: bytes
    functions: dict[bytes, Function]


class Functions:
    """A node's libraries, or a staging set that may replace them.

    The Lua state is created lazily, when the first library is loaded.
    """

    def __init__(
        self,
        context: NodeContext,
        lua_states: LuaStateFactory,
        interpreter: Interpreter | None = None,
    ) -> None:
        self._context = context
        self._lua_states = lua_states
        self._interpreter = interpreter
        self.libraries: dict[bytes, Library] = {}
        self._function_by_name: dict[bytes, Function] = {}

    def __len__(self) -> int:
        """Return the number of functions."""
        return len(self._function_by_name)

    @property
    def interpreter(self) -> Interpreter:
        """The Lua state for functions."""
        if self._interpreter is None:
            self._interpreter = self._lua_states.make(for_functions=True)
        return self._interpreter

    @property
    def lua_bytes(self) -> int:
        """The memory that Lua has allocated for functions."""
        return 0 if self._interpreter is None else self._interpreter.memory_bytes

    @property
    def non_lua_bytes(self) -> int:
        """The memory that the libraries use outside of Lua."""
        return sum(
            len(library.code)
            + _LIBRARY_OVERHEAD_BYTES
            + _FUNCTION_OVERHEAD_BYTES * len(library.functions)
            for library in self.libraries.values()
        )

    def maybe_find(self, name: bytes) -> Function | None:
        return self._function_by_name.get(name) or self._function_by_name.get(name.lower())

    def library_sources(self) -> list[bytes]:
        """Return the source code of all libraries, for snapshots."""
        return [library.code for library in self.libraries.values()]

    # --- changing ----------------------------------------------------------------------------

    def load(
        self, code: bytes, replace: bool = False, *, limit_ms: int | None = LOAD_TIMEOUT_MS
    ) -> bytes:
        """Add a library and return its name. If this raises CommandError, nothing changes."""
        engine, name, text = parse_library_shebang(code)
        if not is_valid_name(name):
            raise INVALID_NAME_ERROR
        if engine.upper() != ENGINE:
            raise CommandError(b"ERR Engine '%b' not found" % engine)
        if name in self.libraries and not replace:
            raise CommandError(b"ERR Library '%b' already exists" % name)
        library = self._build_library(name, code, text, limit_ms)
        self._check_name_conflicts([library], ignored_libraries={name})
        self._unregister_library(name)
        self._register_library(library)
        return name

    def load_from_snapshot(self, code: bytes) -> bytes:
        """Add a library from a snapshot, or replace the existing one."""
        return self._load_library_or_log_timeout(
            code, replace=True, limit_ms=SNAPSHOT_LOAD_TIMEOUT_MS
        )

    def _load_library_or_log_timeout(
        self, code: bytes, *, replace: bool, limit_ms: int | None
    ) -> bytes:
        """Add one of several libraries. On timeout, name it in the error and in the log."""
        try:
            return self.load(code, replace, limit_ms=limit_ms)
        except LoadTimeoutError:
            name = parse_library_shebang(code)[1]
            text = b"Library '%b' cannot be loaded: its code did not end in time" % name
            self._context.log.warning(text.decode())
            raise CommandError(b"ERR " + text) from None

    def _build_library(
        self, name: bytes, code: bytes, text: bytes, limit_ms: int | None
    ) -> Library:
        registered = self.interpreter.load_library(text, limit_ms)
        if not registered:
            raise CommandError(b"ERR No functions registered")
        functions: dict[bytes, Function] = {}
        for each in registered:
            declaration = DeclaredScriptFlags(each.flags)
            functions[each.name] = Function(
                each.name,
                name,
                each.callback,
                each.description,
                declaration,
                declaration.to_permissions(read_only=False),
                declaration.to_permissions(read_only=True),
            )
        return Library(name, code, functions)

    def _check_name_conflicts(
        self, new_libraries: Iterable[Library], ignored_libraries: set[bytes]
    ) -> None:
        """Check that no other library has functions with the same names."""
        for library in new_libraries:
            for function in library.functions:
                known = self._function_by_name.get(function.lower())
                if known is not None and known.library_name not in ignored_libraries:
                    raise CommandError(b"ERR Function %b already exists" % function)

    def _register_library(self, library: Library) -> None:
        self.libraries[library.name] = library
        for name, function in library.functions.items():
            self._function_by_name.setdefault(name.lower(), function)

    def _unregister_library(self, name: bytes) -> None:
        library = self.libraries.pop(name, None)
        if library is not None:
            for function in library.functions:
                self._function_by_name.pop(function.lower(), None)

    def delete_library(self, name: bytes) -> bool:
        """Delete a library and return whether it existed."""
        is_known = name in self.libraries
        self._unregister_library(name)
        return is_known

    def clear(self) -> None:
        """Delete all libraries and the Lua state."""
        self.libraries.clear()
        self._function_by_name.clear()
        if self._lua_states.running_script.session is None:
            self._interpreter = None

    # --- staging sets -----------------------------------------------------------------------------

    def new_staging_set(self) -> Functions:
        """Return an empty staging set, which can later replace this one."""
        return Functions(self._context, self._lua_states, self.interpreter)

    def replace_with(self, other: Functions) -> None:
        """Replace all libraries with those of another set."""
        self._interpreter = other._interpreter
        self.libraries = dict(other.libraries)
        self._function_by_name = dict(other._function_by_name)

    def merge_libraries(self, other: Functions, *, replace: bool) -> None:
        """Add the libraries of another set. If this raises CommandError, nothing changes."""
        known = self.libraries.keys() & other.libraries.keys()
        if known and not replace:
            first = next(name for name in other.libraries if name in known)
            raise CommandError(b"ERR Library %b already exists" % first)
        self._check_name_conflicts(other.libraries.values(), ignored_libraries=known)
        for name in known:
            self._unregister_library(name)
        for library in other.libraries.values():
            self._register_library(library)

    def dump(self) -> bytes:
        """Serialize all libraries for FUNCTION RESTORE."""
        return encode_functions(
            self.library_sources(), compress=self._context.config.rdbcompression
        )

    def load_untrusted_dump(self, payload: bytes, *, has_time_limit: bool = True) -> Functions:
        """Load a FUNCTION DUMP payload into a staging set, or raise CommandError."""
        try:
            codes = decode_functions_untrusted(payload)
        except PayloadFooterError:
            raise CommandError(_BAD_PAYLOAD_FOOTER_MESSAGE) from None
        except CorruptSnapshotError as failure:
            raise CommandError(b"ERR " + failure.reason.encode()) from None
        read = self.new_staging_set()
        timer = self._context.timer_ns
        deadline_ns = timer() + SNAPSHOT_LOAD_TIMEOUT_MS * 1_000_000
        for code in codes:
            limit_ms = min(LOAD_TIMEOUT_MS, max(0, (deadline_ns - timer()) // 1_000_000))
            read._load_library_or_log_timeout(
                code, replace=False, limit_ms=limit_ms if has_time_limit else None
            )
        return read
