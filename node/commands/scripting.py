"""EVAL and related commands, and SCRIPT."""

from functools import partial

from ...slots.keyspec import keynum_spec
from ..core import EvalCommand
from ..dispatch.gate import Gate
from ..dispatch.parts import HandlerFactoryUsingParts, NodeParts
from ..dispatch.registry import Trait, command_group, since
from ..dispatch.session import Session
from ..errors import CommandError
from ..memory.eviction import Eviction
from ..resp.encoder import OK, array, bulk, integer
from ..scripting.rules import check_script_can_start
from ..scripting.scripts import Script, ScriptCache, command_with_declared_flags
from .container_commands import declare_container_command

command = command_group("scripting")
_declare_eval_command = partial(
    command, variant=command_with_declared_flags, traits=(Trait.RUNS_NESTED_COMMANDS,)
)

_EVAL_FLAGS = "noscript skip_monitor stale no_mandatory_keys touches_arbitrary_keys"
_EVAL_SYNTAX = "numkeys [key...] [arg...]"
_EVAL_COMPLEXITY = "Depends on the script"
_ALL_SHARDS_TIPS = "request_policy:all_shards response_policy:one_succeeded"
_ALL_NODES_TIPS = "request_policy:all_nodes response_policy:all_succeeded"


def _make_eval_handler(parts: NodeParts, *, takes_digests: bool, is_read_only: bool) -> EvalCommand:
    gate = parts[Gate]
    memory = parts[Eviction]

    def check(session: Session, script: Script) -> None:
        replication_rules = gate.replication_rules
        declaration = script.declared_flags
        check_script_can_start(
            session,
            declaration,
            read_only=is_read_only,
            replication_rules=replication_rules,
            memory=memory,
        )

    evaluation = parts[ScriptCache].make_eval_handler(takes_digests=takes_digests)
    evaluation.check_can_start = check
    evaluation.is_read_only = is_read_only
    return evaluation


_READ_WRITE_KEY_SPEC = keynum_spec(2, "RW", "ACCESS", "UPDATE")
_READ_ONLY_KEY_SPEC = keynum_spec(2, "RO", "ACCESS")


@_declare_eval_command(
    f"EVAL script {_EVAL_SYNTAX}", _EVAL_FLAGS + " may_replicate", (_READ_WRITE_KEY_SPEC,)
)
@since("2.6.0", _EVAL_COMPLEXITY)
@HandlerFactoryUsingParts
def eval_(parts: NodeParts) -> EvalCommand:
    """Runs a script."""
    return _make_eval_handler(parts, takes_digests=False, is_read_only=False)


@_declare_eval_command(
    f"EVAL_RO script {_EVAL_SYNTAX}", _EVAL_FLAGS + " readonly", (_READ_ONLY_KEY_SPEC,)
)
@since("7.0.0", _EVAL_COMPLEXITY)
@HandlerFactoryUsingParts
def eval_ro(parts: NodeParts) -> EvalCommand:
    """Runs a read-only script."""
    return _make_eval_handler(parts, takes_digests=False, is_read_only=True)


@_declare_eval_command(
    f"EVALSHA sha1 {_EVAL_SYNTAX}", _EVAL_FLAGS + " may_replicate", (_READ_WRITE_KEY_SPEC,)
)
@since("2.6.0", _EVAL_COMPLEXITY)
@HandlerFactoryUsingParts
def evalsha(parts: NodeParts) -> EvalCommand:
    """Runs a cached script."""
    return _make_eval_handler(parts, takes_digests=True, is_read_only=False)


@_declare_eval_command(
    f"EVALSHA_RO sha1 {_EVAL_SYNTAX}", _EVAL_FLAGS + " readonly", (_READ_ONLY_KEY_SPEC,)
)
@since("7.0.0", _EVAL_COMPLEXITY)
@HandlerFactoryUsingParts
def evalsha_ro(parts: NodeParts) -> EvalCommand:
    """Runs a cached read-only script."""
    return _make_eval_handler(parts, takes_digests=True, is_read_only=True)


declare_container_command(
    "SCRIPT", "Manages the script cache.", "2.6.0", "5.0.0", group="scripting"
)


@command("SCRIPT LOAD script", "noscript stale")
@since("2.6.0", "O(N) in the length of the script", tips=_ALL_NODES_TIPS)
def script_load(session: Session, args: list[bytes], scripts: ScriptCache) -> bytes:
    """Adds a script to the cache without running it."""
    return bulk(scripts.load(args[2]).sha)


@command("SCRIPT EXISTS sha1...", "noscript")
@since("2.6.0", "O(1) per script", tips="request_policy:all_shards response_policy:agg_logical_and")
def script_exists(session: Session, args: list[bytes], scripts: ScriptCache) -> bytes:
    """Returns for each digest whether its script is cached."""
    return array([integer(scripts.maybe_find(sha) is not None) for sha in args[2:]])


@command("SCRIPT SHOW sha1", "noscript stale")
@since("8.0.0")
def script_show(session: Session, args: list[bytes], scripts: ScriptCache) -> bytes:
    """Returns the source code of a cached script."""
    script = scripts.maybe_find(args[2])
    if script is None:
        raise CommandError(b"NOSCRIPT No matching script.")
    return bulk(script.text)


@command("SCRIPT FLUSH [ASYNC|SYNC]", "noscript")
@since("2.6.0", "O(N) in the number of scripts", tips=_ALL_NODES_TIPS)
def script_flush(session: Session, args: list[bytes], scripts: ScriptCache) -> bytes:
    """Clears the script cache."""
    if len(args) > 3 or (len(args) == 3 and args[2].upper() not in (b"ASYNC", b"SYNC")):
        raise CommandError(b"ERR SCRIPT FLUSH only support SYNC|ASYNC option")
    scripts.clear()
    return OK


@command("SCRIPT KILL", "noscript allow_busy")
@since("2.6.0", tips=_ALL_SHARDS_TIPS)
def script_kill(session: Session, args: list[bytes], scripts: ScriptCache) -> bytes:
    """Kills the running script, unless it has written data."""
    scripts.running_script.kill(is_function=False)
    return OK
