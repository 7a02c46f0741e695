"""Generates the rows of the search from the declarations of the data commands.

Every request gets its own copies of a template key, so a command that removes data always finds
some. A form that a server rejects, such as INCR on a long string, isn't measured on that server.
"""

from collections.abc import Iterator, Sequence
from itertools import count
from typing import Final

from attrs import evolve, frozen

from clustrio.node.commands import load_families
from clustrio.node.dispatch.argument_syntax import Argument, ArgumentType, parse_arguments
from clustrio.node.dispatch.registry import CommandSpec, Flag, declared_commands, walk_specs

#: Stands for the number of a request.
NUMBER = "NNNN"
#: Stands for the server's own DUMP of the template.
PAYLOAD = "PAYLOAD"
SMALL = "Small data"
PIPELINED = "Small data, pipelined"
LARGE = "Large data"
VALUE: Final = "v" * 64


@frozen
class Row:
    """Requests, and the state in which they run. `|` separates requests, and spaces arguments."""

    kind: str
    label: str
    requests: str
    setup: str = "PING"
    #: Runs before each round, once for each repetition of `requests`.
    refill: str = ""
    repetitions: int = 50
    pipeline_depth: int = 1
    #: The number of other clients, and the request that they repeat, such as a blocking read.
    others: tuple[int, str] = (0, "")
    #: If set, the server is a cluster of one node, and has this `cluster_state` after the setup.
    cluster_state: str = ""

    @property
    def name(self) -> str:
        """The name of the case in the results."""
        return f"{self.kind}: {self.label}"

    def pipelined(self) -> Row:
        """Return the same row with pipelines of 16."""
        return evolve(self, repetitions=320, pipeline_depth=16)


def repeated(text: str, times: int, separator: str = " ") -> str:
    """Repeat a text, replacing `#` with the numbers from 1 on."""
    return separator.join(text.replace("#", str(number + 1)) for number in range(times))


def _template_by_group(is_large: bool) -> dict[str, str]:
    """Return the requests that create the key `template`, for each group of data commands."""
    size = 1000 if is_large else 5
    stream = f"XGROUP CREATE template g 0|XREADGROUP GROUP g c COUNT {size // 2} STREAMS template >"
    return {
        "string": f"SET template {'v' * 100_000 if is_large else 5}",
        "bitmap": f"SETBIT template {799_999 if is_large else 99} 1",
        "hyperloglog": f"PFADD template {repeated('m#', 10 * size)}",
        "generic": f"RPUSH template {repeated('#', size)}",
        "list": f"RPUSH template {repeated('m#', size)}",
        "set": f"SADD template {repeated('m#', size)}",
        "hash": f"HSET template {repeated('m# #', size)}",
        "sorted-set": f"ZADD template {repeated('# m#', size)}",
        "geo": f"GEOADD template {repeated('13.# 38.# m#', size)}",
        "stream": f"{repeated(f'XADD template #-1 field {VALUE}', size, '|')}|{stream}",
    }


#: The values of arguments, by name or type. A name may start with a command, a group or a type. `#`
#: counts the repetitions of an argument, and COUNT depends on the size of the data.
_NAMES_BY_VALUE: Final = {
    "m#": "member, member1, field, element, pivot",
    "m2": "member2",
    VALUE: "string",
    "1": "integer, double, bitmap value, lowerbound",
    "0": "start, offset, cursor, ttl, min-idle-time, xread id, zrangestore min, xgroup|create id",
    "-1": "stop, end, zrangestore max",
    "COUNT": "count, limit, threshold",
    "-inf": "double min",
    "+inf": "double max",
    "-": "string min, stream start",
    "+": "string max, stream end",
    "100000": "seconds, milliseconds, upperbound, radius, width, height, last-id, entries-added",
    "4000000000": "unix-time-seconds",
    "4000000000000": "unix-time-milliseconds",
    "*1*": "pattern",
    "u8": "encoding",
    "13.5": "longitude",
    "38.5": "latitude",
    "#-1": "id, stream-id, lastid, max-deleted-id",
    "9999-1": "xadd id",
    ">": "xreadgroup id",
    "g": "group",
    "c": "consumer",
    "new": "xgroup|create group, xgroup|createconsumer consumer",
    f"new:{NUMBER}": "destination, destkey, dst, newkey, restore key",
    PAYLOAD: "serialized-value",
    "0" * 16: "comparison-digest",
}
_VALUE_BY_NAME: Final = {
    name: value for value, names in _NAMES_BY_VALUE.items() for name in names.split(", ")
}
#: These commands wait for other servers.
_EXCLUDED_COMMANDS: Final = ("migrate", "wait", "waitaof")


def data_commands() -> list[CommandSpec]:
    """Return the commands that work on Redis' data types, except for Clustrio's own."""
    load_families()
    groups = _template_by_group(is_large=False)
    return [
        spec
        for spec in sorted(walk_specs(declared_commands()), key=lambda spec: spec.full_name)
        if spec.group in groups and spec.since >= "1" and spec.full_name not in _EXCLUDED_COMMANDS
        if not (spec.subcommands or spec.flags & Flag.ADMIN or spec.name.lower() == "help")
    ]


def _has_repeated_keys(arguments: Sequence[Argument], is_repeated: bool = False) -> bool:
    return any(
        _has_repeated_keys(each.arguments, is_repeated or each.is_multiple)
        or (each.type is ArgumentType.KEY and (is_repeated or each.is_multiple))
        for each in arguments
    )


def _request(
    spec: CommandSpec, arguments: Sequence[Argument], option: Argument | None, is_large: bool
) -> str:
    """Return a request with the required arguments and one option."""
    if _has_repeated_keys(arguments):
        times = 2
    elif is_large:
        times = 100
    else:
        times = 1
    key_numbers = count()

    def value_of(argument: Argument) -> str:
        name = argument.name
        kind = argument.type.value
        if name.startswith("num"):
            return str(times)
        for each in (*(f"{scope} {name}" for scope in (spec.full_name, spec.group, kind)), name):
            if each in _VALUE_BY_NAME:
                return _VALUE_BY_NAME[each].replace("COUNT", "100" if is_large else "2")
        return f"key:{NUMBER}:{next(key_numbers)}" if kind == "key" else _VALUE_BY_NAME[kind]

    def walk(argument: Argument) -> Iterator[str]:
        chosen = [each for each in argument.arguments if each is option]
        is_list = argument.is_multiple and not argument.token  # As in PFADD key [element ...].
        if argument.is_optional and not (chosen or argument is option or is_list):
            return
        for number in range(times if argument.is_multiple else 1):
            if argument.token and (number == 0 or argument.is_multiple_token):
                yield argument.token
            inner = argument.arguments
            if argument.type is ArgumentType.ONEOF:
                inner = tuple(chosen or inner[:1])
            args = [arg for each in inner for arg in walk(each)]
            if not inner and argument.type is not ArgumentType.PURE_TOKEN:
                args = [value_of(argument)]
            yield from (
                a.replace("#", str(number + 1)) if argument.is_multiple else a for a in args
            )

    args = [arg.replace("#", "1") for each in arguments for arg in walk(each)]
    return " ".join([*spec.full_name.upper().split("|"), *args])


def _options(arguments: Sequence[Argument]) -> Iterator[Argument]:
    """Yield the options and alternatives that the shortest form of a command leaves out."""
    for each in arguments:
        if each.type is ArgumentType.ONEOF:
            yield from each.arguments[0 if each.is_optional else 1 :]
        elif each.is_optional and (each.token or not each.is_multiple):
            yield each


def _option_name(option: Argument) -> str:
    required = [each for each in option.arguments if not each.is_optional]
    return option.token or (_option_name(required[0]) if required else option.name)


def command_rows() -> Iterator[Row]:
    """Yield three rows for each data command, and one with large data for each of its options."""
    templates = {is_large: _template_by_group(is_large) for is_large in (False, True)}
    for spec in data_commands():
        name = spec.full_name.upper().replace("|", " ")
        arguments = parse_arguments(spec.args_syntax)
        options = {f"{name} {_option_name(each)}": each for each in _options(arguments)}
        forms = [(SMALL, name, None), (PIPELINED, name, None), (LARGE, name, None)]
        for kind, label, option in (*forms, *((LARGE, *each) for each in options.items())):
            request = _request(spec, arguments, option, kind == LARGE)
            copies = [f"COPY template {arg} REPLACE" for arg in request.split() if "key:" in arg]
            refill = "|".join([f"DEL new:{NUMBER}", *copies])
            row = Row(kind, label, request, templates[kind == LARGE][spec.group], refill)
            yield {SMALL: row, PIPELINED: row.pipelined(), LARGE: evolve(row, repetitions=20)}[kind]
