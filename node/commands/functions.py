"""FUNCTION and its subcommands, FCALL and FCALL_RO."""

from ...slots.keyspec import keynum_spec
from ..core import parse_numkeys
from ..dispatch.gate import Gate
from ..dispatch.registry import Trait, command_group, since
from ..dispatch.session import Session
from ..errors import CommandError, as_c_string, subcommand_syntax_error
from ..memory.eviction import Eviction
from ..resp.encoder import OK, SetReply, Status, bulk
from ..scripting.functions import ENGINE, LOAD_TIMEOUT_MS, Function, Functions, Library
from ..scripting.rules import FLAG_NAMES, check_script_can_start
from ..scripting.scripts import ScriptCache, command_with_declared_flags
from ..values.glob import glob_match
from ..values.numbers import parse_integer
from .container_commands import declare_container_command

command = command_group("scripting")

_FCALL_FLAGS = "noscript skip_monitor stale no_mandatory_keys touches_arbitrary_keys"
_FCALL_SYNTAX = "function numkeys [key...] [arg...]"
_FCALL_COMPLEXITY = "Depends on the function"
_ALL_SHARDS_TIPS = "request_policy:all_shards response_policy:all_succeeded"


def _run_fcall(
    session: Session,
    args: list[bytes],
    gate: Gate,
    memory: Eviction,
    functions: Functions,
    *,
    read_only: bool,
) -> bytes:
    function = functions.maybe_find(args[1])
    if function is None:
        raise CommandError(b"ERR Function not found")
    if parse_integer(args[2]) is None:
        raise CommandError(b"ERR Bad number of keys provided")
    keys_count = parse_numkeys(args)
    check_script_can_start(
        session,
        function.declared_flags,
        read_only=read_only,
        replication_rules=gate.replication_rules,
        memory=memory,
    )
    return functions.interpreter.evaluate(
        session,
        function.callback,
        function.name,
        args,
        keys_count,
        function.fcall_ro_permissions if read_only else function.permissions,
    )


@command(
    f"FCALL {_FCALL_SYNTAX}",
    _FCALL_FLAGS + " may_replicate",
    (keynum_spec(2, "RW", "ACCESS", "UPDATE"),),
    variant=command_with_declared_flags,
    traits=(Trait.RUNS_NESTED_COMMANDS,),
)
@since("7.0.0", _FCALL_COMPLEXITY)
def fcall(
    session: Session, args: list[bytes], gate: Gate, memory: Eviction, functions: Functions
) -> bytes:
    """Runs a function."""
    return _run_fcall(session, args, read_only=False, gate=gate, memory=memory, functions=functions)


@command(
    f"FCALL_RO {_FCALL_SYNTAX}",
    _FCALL_FLAGS + " readonly",
    (keynum_spec(2, "RO", "ACCESS"),),
    variant=command_with_declared_flags,
    traits=(Trait.RUNS_NESTED_COMMANDS,),
)
@since("7.0.0", _FCALL_COMPLEXITY)
def fcall_ro(
    session: Session, args: list[bytes], gate: Gate, memory: Eviction, functions: Functions
) -> bytes:
    """Runs a read-only function."""
    return _run_fcall(session, args, read_only=True, gate=gate, memory=memory, functions=functions)


declare_container_command(
    "FUNCTION", "Manages function libraries.", "7.0.0", "7.0.0", group="scripting"
)


@command("FUNCTION LOAD [REPLACE] function-code", "write denyoom noscript")
@since("7.0.0", "O(1) besides running the library's code once", tips=_ALL_SHARDS_TIPS)
def function_load(session: Session, args: list[bytes], functions: Functions) -> bytes:
    """Adds or replaces a library."""
    for arg in args[2:-1]:
        if arg.upper() != b"REPLACE":
            raise CommandError(b"ERR Unknown option given: " + as_c_string(arg).rstrip(b"\r\n"))
    # Don't apply the time limit during replay: a library that loaded on another node must also load
    # here.
    limit_ms = None if session.context.clock.is_replaying else LOAD_TIMEOUT_MS
    name = functions.load(args[-1], replace=len(args) > 3, limit_ms=limit_ms)
    session.context.keyspace.effects.dirty += 1
    return bulk(name)


@command("FUNCTION DELETE library-name", "write noscript")
@since("7.0.0", tips=_ALL_SHARDS_TIPS)
def function_delete(session: Session, args: list[bytes], functions: Functions) -> bytes:
    """Deletes a library and its functions."""
    if not functions.delete_library(args[2]):
        raise CommandError(b"ERR Library not found")
    session.context.keyspace.effects.dirty += 1
    return OK


@command("FUNCTION FLUSH [ASYNC|SYNC]", "write noscript")
@since("7.0.0", "O(N) in the number of functions", tips=_ALL_SHARDS_TIPS)
def function_flush(session: Session, args: list[bytes], functions: Functions) -> bytes:
    """Deletes all libraries."""
    if len(args) > 3:
        raise subcommand_syntax_error("FUNCTION", args[1])
    if len(args) == 3 and args[2].upper() not in (b"ASYNC", b"SYNC"):
        raise CommandError(b"ERR FUNCTION FLUSH only supports SYNC|ASYNC option")
    functions.clear()
    session.context.keyspace.effects.dirty += 1
    return OK


@command("FUNCTION DUMP", "noscript")
@since("7.0.0", "O(N) in the number of functions")
def function_dump(session: Session, args: list[bytes], functions: Functions) -> bytes:
    """Returns all libraries, serialized for FUNCTION RESTORE."""
    return bulk(functions.dump())


@command("FUNCTION RESTORE serialized-value [FLUSH|APPEND|REPLACE]", "write denyoom noscript")
@since("7.0.0", "O(N) in the number of functions in the payload", tips=_ALL_SHARDS_TIPS)
def function_restore(session: Session, args: list[bytes], functions: Functions) -> bytes:
    """Restores libraries from FUNCTION DUMP."""
    if len(args) > 4:
        raise subcommand_syntax_error("FUNCTION", args[1])
    policy = args[3].upper() if len(args) == 4 else b"APPEND"
    if policy not in (b"FLUSH", b"APPEND", b"REPLACE"):
        raise CommandError(
            b"ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE."
        )
    restored = functions.load_untrusted_dump(
        args[2], has_time_limit=not session.context.clock.is_replaying
    )
    if policy == b"FLUSH":
        functions.replace_with(restored)
    else:
        functions.merge_libraries(restored, replace=policy == b"REPLACE")
    session.context.keyspace.effects.dirty += 1
    return OK


@command("FUNCTION LIST [LIBRARYNAME library-name-pattern:string] [WITHCODE]", "noscript")
@since("7.0.0", "O(N) in the number of functions", tips="nondeterministic_output_order")
def function_list(session: Session, args: list[bytes], functions: Functions) -> bytes:
    """Returns information about the libraries."""
    pattern: bytes | None = None
    with_code = False
    remaining_args = iter(args[2:])
    for arg in remaining_args:
        option = arg.upper()
        if option == b"WITHCODE" and not with_code:
            with_code = True
        elif option == b"LIBRARYNAME" and pattern is None:
            pattern = next(remaining_args, None)
            if pattern is None:
                raise CommandError(b"ERR library name argument was not given")
        else:
            raise CommandError(b"ERR Unknown argument " + as_c_string(arg))
    return session.encoder.encode(
        [
            _describe_library(library, with_code)
            for library in functions.libraries.values()
            if pattern is None or glob_match(pattern, library.name, ignore_case=True)
        ]
    )


def _describe_library(library: Library, with_code: bool) -> dict[str, object]:
    described: dict[str, object] = {
        "library_name": library.name,
        "engine": ENGINE,
        "functions": [_describe_function(each) for each in library.functions.values()],
    }
    return described | ({"library_code": library.code} if with_code else {})


def _describe_function(function: Function) -> dict[str, object]:
    declared = function.declared_flags.flags or frozenset()
    return {
        "name": function.name,
        "description": function.description,
        # Flags are status replies, as in COMMAND.
        "flags": SetReply(Status(flag) for flag in FLAG_NAMES if flag in declared),
    }


@command("FUNCTION STATS", "noscript allow_busy")
@since("7.0.0", tips="nondeterministic_output request_policy:all_shards response_policy:special")
def function_stats(
    session: Session, args: list[bytes], scripts: ScriptCache, functions: Functions
) -> bytes:
    """Returns the running function, and the numbers of libraries and functions."""
    running = scripts.running_script
    running_script: object = None
    if running.session is not None:
        if not running.is_function:
            raise running.busy_error
        running_script = {
            "name": running.name,
            "command": running.request_args,
            "duration_ms": running.elapsed_ms,
        }
    counts = {"libraries_count": len(functions.libraries), "functions_count": len(functions)}
    return session.encoder.encode({"running_script": running_script, "engines": {ENGINE: counts}})


@command("FUNCTION KILL", "noscript allow_busy")
@since("7.0.0", tips="request_policy:all_shards response_policy:one_succeeded")
def function_kill(session: Session, args: list[bytes], scripts: ScriptCache) -> bytes:
    """Kills the running function, unless it has written data."""
    scripts.running_script.kill(is_function=True)
    return OK
