"""Convert request arguments to function arguments, according to the command's syntax.

Arguments in the syntax are matched with parameters by position. The parameter's annotation
determines the type: `bytes`, `str`, `int` or `float`; a `list` of these for `item...`, and a
`tuple` for `(path value)`. As in Redis, options may appear in any order.
"""

from collections.abc import Callable, Sequence
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Union, get_args, get_origin

from ..core import bytes_to_int
from ..dispatch.argument_syntax import Argument, ArgumentType
from ..errors import NOT_A_FLOAT, SYNTAX_ERROR
from ..values.numbers import parse_float

#: Annotations that need no conversion. Unannotated parameters are treated as `Any`.
_UNCONVERTED_TYPES: Final = (Any, object, bytes)
Converter = Callable[[bytes], Any]


def unwrap_optional(annotation: Any) -> tuple[Any, bool]:
    """Return the type `X` of `X | None`, and whether the annotation allows None."""
    if get_origin(annotation) is Annotated:
        annotation = get_args(annotation)[0]
    if get_origin(annotation) not in (Union, UnionType):
        return annotation, False
    kinds = [each for each in get_args(annotation) if each is not NoneType]
    return (kinds[0] if len(kinds) == 1 else Any), len(kinds) < len(get_args(annotation))


def _parse_float_arg(arg: bytes) -> float:
    number = parse_float(arg)
    if number is None:
        raise NOT_A_FLOAT
    return number


def _decode_arg(arg: bytes) -> str:
    return arg.decode("utf-8", "surrogateescape")


_CONVERTERS: Final[dict[Any, Converter]] = {
    int: bytes_to_int,
    float: _parse_float_arg,
    str: _decode_arg,
}


def converter_of(annotation: Any) -> Converter | None:
    """Return the converter for an annotation, or None if the bytes are passed as is."""
    kind, _ = unwrap_optional(annotation)
    if kind in _UNCONVERTED_TYPES:
        return None
    if kind not in _CONVERTERS:
        raise TypeError(f"a parameter cannot be {kind}: use bytes, str, int or float")
    return _CONVERTERS[kind]


class _ArgumentConsumer:
    """A parser for one argument of a command's syntax."""

    def __init__(
        self,
        argument: Argument,
        annotation: Any,
        find_converter: Callable[[Argument, Any], Converter | None],
    ) -> None:
        annotation, _ = unwrap_optional(annotation)
        self.argument = argument
        self.token = None if argument.token is None else argument.token.encode()
        self.is_repeated = argument.is_multiple
        if self.is_repeated:
            annotation = next(iter(get_args(annotation)), bytes)
        self.is_pure_token = argument.type is ArgumentType.PURE_TOKEN
        self.is_choice = argument.type is ArgumentType.ONEOF
        kinds = get_args(annotation) if get_origin(annotation) is tuple else ()
        self.child_consumers = [
            _ArgumentConsumer(part, kinds[index] if index < len(kinds) else bytes, find_converter)
            for index, part in enumerate(argument.arguments)
        ]
        is_plain = not (self.is_pure_token or argument.arguments)
        self.converter = find_converter(argument, annotation) if is_plain else None
        #: Whether the token of a chosen alternative is passed as `str` instead of `bytes`.
        self.decodes_token = annotation is str
        #: The minimum number of request arguments that it consumes.
        self.min_arg_count: int = (
            1
            if self.is_choice or is_plain
            else sum(part.min_arg_count for part in self.child_consumers)
        )
        if self.token is not None:
            self.min_arg_count += 1
        #: The index of the argument that holds this argument's repeat count.
        self.repeat_count_arg_index: int | None = None

    def can_start_with(self, arg: bytes) -> bool:
        """Return whether this argument can start with `arg`."""
        if self.token is not None:
            return arg.upper() == self.token
        if self.is_choice:
            return any(part.can_start_with(arg) for part in self.child_consumers)
        return not self.child_consumers or self.child_consumers[0].can_start_with(arg)

    def consume(
        self, args: Sequence[bytes], position: int, end: int, count: int
    ) -> tuple[Any, int]:
        """Parse the argument; return its value and the position of the next argument.

        `count` is the number of repetitions, or negative if unknown.
        """
        if not self.is_repeated:
            return self._consume_one(args, position, end, has_token=True)
        values: list[Any] = []
        has_token = True
        while count < 0 or len(values) < count:
            if values and position >= end:
                break
            if values and has_token and not self.can_start_with(args[position]):
                break
            value, position = self._consume_one(args, position, end, has_token=has_token)
            has_token = self.argument.is_multiple_token or self.token is None
            values.append(value)
        if len(values) < count:
            raise SYNTAX_ERROR
        return values, position

    def _consume_one(
        self, args: Sequence[bytes], position: int, end: int, *, has_token: bool
    ) -> tuple[Any, int]:
        if self.token is not None and has_token:
            if position >= end or args[position].upper() != self.token:
                raise SYNTAX_ERROR
            position += 1
        if self.is_pure_token:
            return True, position
        if self.is_choice:
            return self._consume_choice(args, position, end)
        if self.child_consumers:
            values: list[Any] = []
            for part in self.child_consumers:
                value, position = part.consume(args, position, end, -1)
                values.append(value)
            return tuple(values), position
        if position >= end:
            raise SYNTAX_ERROR
        arg = args[position]
        return arg if self.converter is None else self.converter(arg), position + 1

    def _consume_choice(self, args: Sequence[bytes], position: int, end: int) -> tuple[Any, int]:
        """Parse one of several alternatives, as its uppercase token, its value, or both."""
        for part in self.child_consumers:
            if position < end and part.can_start_with(args[position]):
                value, after = part.consume(args, position, end, -1)
                if part.token is None:
                    return value, after
                token = part.token.decode() if self.decodes_token else part.token
                return (token if part.is_pure_token else (token, value)), after
        raise SYNTAX_ERROR


class CommandArgumentParser:
    """A parser for all arguments of a command."""

    def __init__(
        self,
        arguments: Sequence[Argument],
        annotations: Sequence[Any],
        defaults: Sequence[Any],
        find_converter: Callable[[Argument, Any], Converter | None],
    ) -> None:
        self._consumers = [
            _ArgumentConsumer(argument, annotation, find_converter)
            for argument, annotation in zip(arguments, annotations, strict=True)
        ]
        self._defaults = [*defaults]
        for index, consumer in enumerate(self._consumers[1:], 1):
            if consumer.is_repeated and arguments[index - 1].name == "numkeys":
                consumer.repeat_count_arg_index = index - 1

    def parse_args(self, args: Sequence[bytes]) -> list[Any]:
        """Return the function's arguments. `args[0]` is the command name."""
        values = [*self._defaults]
        index = 0
        position = 1
        end = len(args)
        while index < len(self._consumers):
            consumer = self._consumers[index]
            if consumer.argument.is_optional:
                index, position = self._read_options(args, index, position, values)
                continue
            reserved = sum(
                each.min_arg_count
                for each in self._consumers[index + 1 :]
                if not each.argument.is_optional
            )
            count = (
                -1
                if consumer.repeat_count_arg_index is None
                else values[consumer.repeat_count_arg_index]
            )
            if consumer.repeat_count_arg_index is not None and int(count) < 1:
                raise SYNTAX_ERROR
            values[index], position = consumer.consume(args, position, end - reserved, int(count))
            index += 1
        if position != end:
            raise SYNTAX_ERROR
        return values

    def _read_options(
        self, args: Sequence[bytes], index: int, position: int, values: list[Any]
    ) -> tuple[int, int]:
        """Parse consecutive options in any order.

        Return the next positions in the syntax and in the request.
        """
        after = index
        while after < len(self._consumers) and self._consumers[after].argument.is_optional:
            after += 1
        end = len(args) - sum(
            each.min_arg_count for each in self._consumers[after:] if not each.argument.is_optional
        )
        remaining = [*range(index, after)]
        while position < end:
            matching = [
                each for each in remaining if self._consumers[each].can_start_with(args[position])
            ]
            if not matching:
                break
            # A matching token takes precedence over an argument that accepts any value.
            chosen = next(filter(self._is_token_or_choice, matching), matching[0])
            remaining.remove(chosen)
            values[chosen], position = self._consumers[chosen].consume(args, position, end, -1)
        return after, position

    def _is_token_or_choice(self, index: int) -> bool:
        consumer = self._consumers[index]
        return consumer.token is not None or consumer.is_choice


def infer_key_positions(arguments: Sequence[Argument]) -> str:
    """Return the key positions in the notation of `CommandDeclaration.key_positions`.

    Raise ValueError if they can't be inferred from the syntax.
    """
    positions: list[str] = []
    position = 1
    is_known = True
    for index, argument in enumerate(arguments):
        parts = argument.arguments if argument.type is ArgumentType.BLOCK else (argument,)
        offsets = [offset for offset, part in enumerate(parts) if part.type is ArgumentType.KEY]
        if offsets and (not is_known or argument.is_optional or len(offsets) > 1):
            raise ValueError("specify the key positions with @command(..., keys=...)")
        following = [each for each in arguments[index + 1 :] if not each.is_optional]
        for offset in offsets:
            first = position + offset
            if not argument.is_multiple:
                positions.append(f"{first}")
            elif index and arguments[index - 1].name == "numkeys":
                positions.append(f"#{first - 1}")
            else:
                positions.append(f"{first}:{-1 - len(following)}:{len(parts)}")
        is_known = is_known and not (argument.is_optional or argument.is_multiple)
        position += len(parts)
        if argument.token is not None:
            position += 1
    return " ".join(positions)
