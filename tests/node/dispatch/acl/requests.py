"""Generates valid and malformed requests from the declared syntax of a command.

Malformed requests have repeated or misplaced options, keys named like options, wrong or unusually
formatted counts, or missing or extra arguments. `VALUES` and the keys that `create_sample_keys`
creates are chosen so that some of the valid requests succeed.
"""

from collections.abc import Iterator, Sequence
from random import Random
from typing import Final

from attrs import evolve

from clustrio.node.dispatch.argument_syntax import Argument, ArgumentType, parse_arguments
from clustrio.node.dispatch.registry import CommandSpec

from ....support.generation.requests import ArgumentGenerator, draw_arguments
from ....support.memory_node import MemoryClient

KEY_TYPES: Final = ("string", "log", "list", "set", "zset", "hash", "stream")
#: Candidate values by argument name. All other arguments get their values from `_VALUES_BY_TYPE`.
VALUES: Final = {
    "capacity": "0 100 1000",
    "cursor": "0",
    "encoding": "u8 i4",
    "end": "+ -1 10",
    "start": "- 0 1",
    "min": "- 0 [a",
    "max": "+ 9 1e300 [z",
    "stop": "-1 9 + [z",
    "error_rate": "0.01 0.1 2",
    "group": "group",
    "consumer": "consumer",
    "id": "1-1 1 0 $ 9-9",
    "latitude": "37 0",
    "longitude": "15 0",
    "member": "a b 1",
    "member1": "a b",
    "member2": "a b",
    "radius": "0 5000 20000",
    "subcommand": "encoding getreg decode todense",
    "threshold": "0 1 1-1",
    "timeout": "0",
    "destination-db": "0 1",
    "db": "0 1",
    "last-id": "9-9",
    "min-idle-time": "0",
    "script": "return",
    "serialized-value": "\0\3abc",
}
_VALUES_BY_TYPE: Final = {
    ArgumentType.INTEGER: "0 1 2 -1 01 +1",
    ArgumentType.DOUBLE: "0 1 15 -inf",
    ArgumentType.UNIX_TIME: "1 99999999999999",
    ArgumentType.PATTERN: "* list:* zset:*->a #",
    ArgumentType.STRING: "1 a b",
}
_MALFORMED_PROBABILITY: Final = 0.5
_KEY_TYPE_BY_COMMAND_GROUP: Final = {
    "string": "string",
    "bitmap": "string",
    "hyperloglog": "log",
    "list": "list",
    "set": "set",
    "sorted-set": "zset",
    "geo": "zset",
    "hash": "hash",
    "stream": "stream",
}


def create_sample_keys(client: MemoryClient) -> None:
    """Create two keys of each type."""
    for number in "12":
        client.call("SET", f"string:{number}", "5")
        client.call("PFADD", f"log:{number}", "a", number)
        client.call("RPUSH", f"list:{number}", "a", "b", number)
        client.call("SADD", f"set:{number}", "a", "b", number)
        client.call("GEOADD", f"zset:{number}", "15", "37", "a", "15.1", "37.1", "b")
        client.call("HSET", f"hash:{number}", "a", "1", "b", "2")
        client.call("XADD", f"stream:{number}", "1-1", "a", "b")
        client.call("XGROUP", "CREATE", f"stream:{number}", "group", "0")


def _tokens(arguments: Sequence[Argument]) -> Iterator[bytes]:
    for argument in arguments:
        if argument.token:
            yield argument.token.encode()
        yield from _tokens(argument.arguments)


def _contains_key_argument(argument: Argument) -> bool:
    return argument.type is ArgumentType.KEY or any(map(_contains_key_argument, argument.arguments))


class RequestGenerator:
    """Generates random requests for one command."""

    def __init__(self, spec: CommandSpec, rng: Random) -> None:
        self._rng = rng
        self._arguments = parse_arguments(spec.args_syntax)
        self._tokens = sorted(_tokens(self._arguments)) or [b"KEYS"]
        self._name = spec.full_name.upper().encode().split(b"|")
        self._default_key_type = _KEY_TYPE_BY_COMMAND_GROUP.get(spec.group, "zset")
        self._key_type = self._default_key_type
        self._is_malformed = False

    def make(self) -> list[bytes]:
        """Return a random request, including the command name."""
        rng = self._rng
        self._key_type = rng.choice((*KEY_TYPES, *[self._default_key_type] * len(KEY_TYPES)))
        self._is_malformed = rng.random() < _MALFORMED_PROBABILITY
        args = draw_arguments(self._arguments, self._generator_for_argument, rng)
        if self._is_malformed:
            for _ in range(rng.randrange(3)):
                self._append_option(args)
            if args and rng.random() < 0.2:
                args.pop(rng.randrange(len(args)))
        return self._name + args

    def _append_option(self, args: list[bytes]) -> None:
        """Append one more option at the end of the request, preferably one that takes a key."""
        optional = [argument for argument in self._arguments if argument.is_optional]
        with_keys = [argument for argument in optional if _contains_key_argument(argument)]
        if optional:
            chosen = self._rng.choice(optional + with_keys * len(optional))
            args += draw_arguments(
                [evolve(chosen, is_optional=False)], self._generator_for_argument, self._rng
            )

    def _generator_for_argument(self, argument: Argument) -> ArgumentGenerator:
        if argument.type is ArgumentType.KEY:
            return lambda rng: [self._random_key()]
        candidates = VALUES.get(argument.name) or _VALUES_BY_TYPE[argument.type]
        return lambda rng: [rng.choice(candidates.split(" ")).encode()]

    def _random_key(self) -> bytes:
        if self._is_malformed and self._rng.random() < 0.3:
            return self._rng.choice([*self._tokens, b"", b"0", b"1"])
        return f"{self._key_type}:{self._rng.choice('123')}".encode()
