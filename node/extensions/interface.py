"""The `@command` decorator, and helpers for interacting with the node from a command.

`clustrio.extension` exports these names with the rest of the API. See the extensions guide.
"""

import sys
from collections.abc import Callable
from inspect import Parameter, iscoroutinefunction, isgeneratorfunction, signature
from typing import Annotated, Any, Final, TypeVar, cast, get_args, get_origin

from ...slots.randomness import RandomGenerator
from ..core import ArgumentReader
from ..data.module_types import Value
from ..dispatch.argument_syntax import Argument, ArgumentSyntaxError, ArgumentType, parse_arguments
from ..dispatch.registry import CommandFunction, arity_from_syntax, summarize_docstring
from ..dispatch.session import Session
from ..errors import OUT_OF_MEMORY
from ..formats.rdb.lengths import MAX_STRING_BYTES
from ..resp.encoder import Status
from .arguments import (
    CommandArgumentParser,
    Converter,
    converter_of,
    infer_key_positions,
    unwrap_optional,
)
from .declaring import CommandDeclaration, ExtensionError, declare_command
from .execution import (
    Error,
    Key,
    SingleValueCommand,
    wrap_function_using_call,
    wrap_generator_function,
    wrap_key_function,
)
from .running import THREAD_STATE

V = TypeVar("V", bound=Value)
_WRONG_TYPE_AS_NONE_MARKER: Final = object()
#: Like `T | None`, but `Maybe[T]` is also None if the key holds a value of another type.
Maybe = Annotated[V | None, _WRONG_TYPE_AS_NONE_MARKER]
#: The standard reply for a command that succeeds without returning data.
OK: Final = Status(b"OK")
_CALL_PARAMETER_NAME: Final = "call"


def unchanged[T](result: T) -> T:
    """Mark the command as having changed nothing, so it isn't propagated; return `result`."""
    running = THREAD_STATE.running_command
    running.has_declared_no_change = True
    return result


def _session() -> Session:
    """Return the session of the client whose command is running."""
    session = THREAD_STATE.running_command.session
    assert session is not None, "this can only be used while a command is running on a node"
    return session


def now_ms() -> int:
    """Return the node's current Unix time in milliseconds."""
    return _session().context.clock.now_ms


def monotonic_ns() -> int:
    """Return the value of a monotonic clock in nanoseconds, for measuring durations."""
    return _session().context.timer_ns()


def random_generator() -> RandomGenerator:
    """Return the node's random number generator."""
    return _session().context.rng


def propagate(*args: bytes) -> None:
    """Send the given command to replicas and the AOF instead of the running command.

    Use this in commands that depend on the time or on randomness. Only call it if something has
    changed.
    """
    database = _session().db
    database.effects.propagate_instead(database.index, args)


def resp_version() -> int:
    """Return the client's RESP version, 2 or 3, for replies that depend on it."""
    session = _session()
    # A replica must accept anything that a client of its primary could request. Its replies are
    # discarded.
    return 3 if session.context.clock.is_replaying else session.encoder.protocol


def check_memory(size_bytes: int) -> None:
    """Raise an OOM error if a new value of this size wouldn't fit in memory.

    Call this before creating the value. Memory used by evictable keys counts as available, because
    they are evicted before the next command.
    """
    session = THREAD_STATE.running_command.session
    if session is None or session.context.clock.is_replaying:
        return  # For example, while loading a file.
    keyspace = session.context.keyspace
    budget = keyspace.budget
    excess = budget.used_bytes + size_bytes - budget.limit_bytes if budget.is_limited else 0
    # A snapshot with a longer string could not be loaded.
    if size_bytes > MAX_STRING_BYTES or (excess > 0 and excess > keyspace.evictable_bytes()):
        raise Error(OUT_OF_MEMORY.text.decode(), code="")


def command[F: Callable[..., Any]](
    syntax: str,
    flags: str = "",
    *,
    complexity: str = "O(N)",
    keys: str | None = None,
    arity: int | None = None,
) -> Callable[[F], F]:
    """Declare a function as a command: `@command("SEEN.ADD key item", "write denyoom fast")`.

    The first line of the function's docstring becomes the command's summary. `syntax` describes the
    arguments and identifies the keys.

    If the key positions can't be inferred from the syntax, specify them with `keys`: `1` is the
    first argument, `1:-1` is all arguments, `1:-1:3` is every third argument, and `#2` means that
    the second argument is the number of keys.

    If the syntax has alternatives that consist of several arguments, set `arity` to the minimum
    length of a request, as a negative number.
    """

    def declare_function(function: F) -> F:
        name, _, rest = syntax.partition(" ")
        # `python -OO` removes all docstrings.
        lacks_docstring = not function.__doc__ and sys.flags.optimize < 2
        if name != name.upper() or lacks_docstring:
            problem = "has no docstring" if name == name.upper() else "is not in upper case"
            raise ExtensionError(f"the command {name} {problem}")
        try:
            arguments = parse_arguments(rest)
            key_positions = infer_key_positions(arguments) if keys is None else keys
            run = _make_handler(
                function, name, arguments, key_positions, is_write="write" in flags.split()
            )
        except (ArgumentSyntaxError, TypeError, ValueError) as failure:
            raise ExtensionError(f"{name}: {failure}") from None
        summary = summarize_docstring(function.__doc__)
        words = arity_from_syntax(syntax) if arity is None else arity
        declaration = CommandDeclaration(syntax, flags, words, key_positions, complexity, summary)
        declare_command(declaration, run)
        return function

    return declare_function


def _make_handler(
    function: Callable[..., Any],
    name: str,
    arguments: tuple[Argument, ...],
    key_positions: str,
    *,
    is_write: bool,
) -> CommandFunction:
    """Wrap the function as a handler that takes a session and the request's arguments."""
    if iscoroutinefunction(function):
        raise TypeError(
            "a command cannot be `async`, because it blocks all other clients while it runs"
        )
    parameters = [*signature(function, eval_str=True).parameters.values()]
    has_call = bool(parameters) and parameters[0].name == _CALL_PARAMETER_NAME
    if has_call:
        parameters = parameters[1:]
    event = name.lower().encode()
    has_values = any(_value_class_of_annotation(each.annotation) for each in parameters)
    if has_call and has_values and is_write:
        raise TypeError("a command that writes takes either `call` or values, not both")
    first_key = (
        int(key_positions.split(":")[0].split()[0])
        if key_positions and key_positions[0] != "#"
        else 0
    )
    if isgeneratorfunction(function) and any(
        _takes_value_instead_of_key(each.annotation) for each in parameters
    ):
        raise TypeError(
            "a command with `yield` needs `Key` parameters, because other clients can change "
            "values while it is suspended"
        )
    if not has_call and _is_single_value_command(arguments, parameters):
        value, *others = parameters
        kind, may_be_missing = unwrap_optional(value.annotation)
        return SingleValueCommand(
            function,
            kind,
            event,
            _build_argument_reader(arguments, others, 2, is_write=is_write),
            is_write=is_write,
            may_be_missing=may_be_missing,
            ignores_other_types=_is_maybe_annotation(value.annotation),
        )
    reader = _build_argument_reader(arguments, parameters, 1, is_write=is_write)
    if isgeneratorfunction(function):
        return wrap_generator_function(
            function, reader, event, first_key, has_call=has_call, is_write=is_write
        )
    if not has_call:
        return wrap_key_function(function, event, reader, is_write=is_write)
    return wrap_function_using_call(function, reader, first_key, is_write=is_write)


def _value_class_of_annotation(annotation: Any) -> type[Value] | None:
    """Return the `Value` subclass in an annotation, or None if there isn't one."""
    kind, _ = unwrap_optional(annotation)
    if get_origin(kind) in (list, tuple):
        return next(filter(None, map(_value_class_of_annotation, get_args(kind))), None)
    if get_origin(kind) is Key:
        kind = get_args(kind)[0]
    return kind if isinstance(kind, type) and issubclass(kind, Value) else None


def _is_maybe_annotation(annotation: Any) -> bool:
    """Return whether the annotation is a `Maybe[...]`."""
    return (
        get_origin(annotation) is Annotated
        and _WRONG_TYPE_AS_NONE_MARKER in annotation.__metadata__
    )


def _takes_value_instead_of_key(annotation: Any) -> bool:
    """Return whether a parameter takes values directly, rather than `Key` objects."""
    kind, _ = unwrap_optional(annotation)
    if get_origin(kind) in (list, tuple):
        return any(map(_takes_value_instead_of_key, get_args(kind)))
    return get_origin(kind) is not Key and _value_class_of_annotation(kind) is not None


def _is_single_value_command(arguments: tuple[Argument, ...], parameters: list[Parameter]) -> bool:
    """Return whether the only key is the first argument, and the function takes its value."""
    if not parameters or not arguments or arguments[0].type is not ArgumentType.KEY:
        return False
    kind, _ = unwrap_optional(parameters[0].annotation)
    return (
        isinstance(kind, type)
        and issubclass(kind, Value)
        and not arguments[0].is_multiple
        and not any(_value_class_of_annotation(each.annotation) for each in parameters[1:])
    )


def _build_argument_reader(
    arguments: tuple[Argument, ...], parameters: list[Parameter], first: int, *, is_write: bool
) -> ArgumentReader:
    """Build the reader that converts the request's arguments, starting at index `first`."""
    arguments = arguments[first - 1 :]
    takes_rest = bool(parameters) and parameters[-1].kind is Parameter.VAR_POSITIONAL
    if takes_rest:
        parameters = parameters[:-1]
        arguments = arguments[: len(parameters)]
    if len(arguments) != len(parameters):
        raise TypeError(
            f"the function needs a parameter for each of {len(arguments)} arguments, or `*args`"
        )
    for argument, parameter in zip(arguments, parameters, strict=True):
        if argument.is_optional and parameter.default is Parameter.empty:
            raise TypeError(f"{parameter.name} needs a default, because it is optional")
    annotations = [
        Any if each.annotation is Parameter.empty else each.annotation for each in parameters
    ]
    is_plain = not any(each.arguments or each.token or each.is_multiple for each in arguments)

    seen: list[Argument] = []

    def find(argument: Argument, annotation: Any) -> Converter | None:
        if argument.type is ArgumentType.KEY:
            seen.append(argument)
            if _value_class_of_annotation(annotation) is not None:
                # Only the first key argument is writable.
                return _make_key_converter(annotation, is_write=is_write and len(seen) == 1)
        return converter_of(annotation)

    if takes_rest or (is_plain and not any(each.is_optional for each in arguments)):
        if not is_plain:
            raise TypeError("only simple arguments can precede `*args`")
        converters = enumerate(map(find, arguments, annotations, strict=False))
        return ArgumentReader(first, [(index, each) for index, each in converters if each], None)
    defaults = [each.default for each in parameters]
    return ArgumentReader(
        first, [], CommandArgumentParser(arguments, annotations, defaults, find).parse_args
    )


def _make_key_converter(annotation: Any, *, is_write: bool) -> Converter:
    """Return a converter that opens a key and returns its `Key` or its value."""
    kind, may_be_missing = unwrap_optional(annotation)
    if get_origin(kind) is Key:
        own_kind = get_args(kind)[0]
        return lambda arg: _open_key(arg, own_kind, is_write)

    ignores_other_types = _is_maybe_annotation(annotation)

    def open_value(arg: bytes) -> Value | None:
        key = _open_key(arg, kind, is_write)
        if ignores_other_types and not key.has_expected_type:
            return None
        if key.value is None and not may_be_missing:
            if is_write:
                new: Value = key.value_or_new()
                return new
            raise Error("no such key")
        return cast("Value | None", key.value)

    return open_value


def _open_key(name: bytes, kind: type[Value], is_write: bool) -> Key[Any]:
    session = THREAD_STATE.running_command.session
    assert session is not None
    key: Key[Any] = Key(name, kind, session.db, is_write)
    if is_write:
        # Register the key so that the function's changes are committed.
        THREAD_STATE.running_command.writable_keys.append(key)
    return key
