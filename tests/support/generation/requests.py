"""Generates requests from the declared syntax of commands.

`vocabulary.py` provides the values for each argument. Everything else follows from the
declarations, so new commands and options are compared automatically.
"""

from collections.abc import Callable, Iterator, Sequence
from random import Random
from typing import Final

from attrs import evolve, frozen

from clustrio.node.dispatch.argument_syntax import Argument, ArgumentType

from ..raw import RawClient, Reply
from .agreement import ReplyComparator

Command = list[bytes]
#: Generates the values for one declared argument, usually a single one.
ArgumentGenerator = Callable[[Random], Command]
#: Returns the generator for an argument.
Vocabulary = Callable[[Argument], ArgumentGenerator]
#: Commands and their tokens, in lower and upper case; a command itself has an empty token.
DocumentedTokens = frozenset[tuple[str, str]]

#: The percentage of requests that are mutated, which usually makes them invalid.
MUTATED_PERCENT: Final = 7
#: Arguments that few commands expect. Small positive numbers are omitted, because they could become
#: a TTL that expires during a run.
JUNK_ARGS: Final = (
    b"", b"foo", b"-1", b"0", b"1.5", b"\xff\x00", b"+1 ", b" 3", b"0x10", b"nan", b"-inf",
    b"9223372036854775807", b"-9223372036854775809", b"18446744073709551616", b"-0", b"a\r\nb",
)  # fmt: skip
_OPTION_CHANCE: Final = 0.35
#: How often an argument is repeated, if it can be.
_REPEATS: Final = (1, 1, 2, 3, 4)


class Step:
    """One command of a run, with the comparator for its replies."""

    __slots__ = ("agreement", "command")

    def __init__(self, args: Command, agreement: ReplyComparator) -> None:
        self.command = args
        self.agreement = agreement


@frozen
class Rule:
    """The syntax of a command, or of one of its forms."""

    full_name: str
    arguments: tuple[Argument, ...]
    vocabulary: Vocabulary
    agreement: ReplyComparator
    weight: int
    can_mutate: bool

    def draw(self, random: Random, repeats: Sequence[int] = _REPEATS) -> Command:
        """Generate a request that conforms to the declared syntax."""
        name = [vary_case(arg, random) for arg in self.full_name.upper().encode().split(b"|")]
        return name + draw_arguments(self.arguments, self.vocabulary, random, repeats)

    def restricted_to(self, documented: DocumentedTokens) -> Rule | None:
        """Return the rule without the options that a server doesn't support, or None if the command
        is unsupported.
        """
        if (self.full_name, "") not in documented:
            return None
        tokens = {token for name, token in documented if name == self.full_name}
        return evolve(self, arguments=_remove_unsupported_arguments(self.arguments, tokens))


def _remove_unsupported_arguments(
    arguments: Sequence[Argument], tokens: set[str]
) -> tuple[Argument, ...]:
    kept = []
    for argument in arguments:
        inner = _remove_unsupported_arguments(argument.arguments, tokens)
        # `*` generates an ID from the clock, so the servers' data would differ permanently.
        is_known = not argument.token or argument.token.upper() in tokens - {"*"}
        if is_known and (inner or not argument.arguments):
            kept.append(evolve(argument, arguments=inner))
    return tuple(kept)


def draw_steps(rules: Sequence[Rule], random: Random, count: int) -> list[Step]:
    """Draw a run of commands."""
    steps: list[Step] = []
    for rule in random.choices(rules, [rule.weight for rule in rules], k=count):
        args = rule.draw(random)
        if rule.can_mutate and random.randrange(100) < MUTATED_PERCENT:
            args = mutate_command(args, random)
        steps.append(Step(args, rule.agreement))
    return steps


# --- walking through a declaration ---------------------------------------------------------------


def draw_arguments(
    arguments: Sequence[Argument],
    vocabulary: Vocabulary,
    random: Random,
    repeats: Sequence[int] = _REPEATS,
) -> Command:
    """Generate values for declared arguments. `repeats` are the possible lengths of the outermost
    lists.
    """
    parts: list[Command] = []
    options: list[int] = []
    count_at: int | None = None
    times = 1
    for argument in arguments:
        if argument.is_optional and random.random() > _OPTION_CHANCE:
            continue
        has_same_count = argument.name == "id" and times > 1  # As many IDs as streams.
        if not has_same_count:
            times = random.choice(repeats) if argument.is_multiple else 1
        if argument.is_multiple and count_at is not None:
            parts[count_at] = [_draw_count(times, random)]
            count_at = None
        if argument.name.startswith("num") and not argument.is_multiple:
            count_at = len(parts)
        if argument.is_optional and argument.token:
            options.append(len(parts))
        args: Command = []
        for turn in range(times):
            has_token = turn == 0 or argument.is_multiple_token
            args += _draw_argument(argument, vocabulary, random, has_token=has_token)
        parts.append(args)
    if count_at is not None:
        parts[count_at] = [b"0"]
    if len(options) > 1 and random.random() < 0.5:
        # Options may come in any order.
        first, second = random.sample(options, 2)
        parts[first], parts[second] = parts[second], parts[first]
    return [arg for part in parts for arg in part]


def _draw_count(count: int, random: Random) -> bytes:
    """Format a count argument, which is occasionally wrong on purpose."""
    declared = count if random.random() < 0.93 else random.choice((0, -1, count + 1, count - 1))
    return b"%d" % declared


def _draw_argument(
    argument: Argument, vocabulary: Vocabulary, random: Random, *, has_token: bool
) -> Command:
    token = []
    if argument.token and has_token:
        token = [b"" if argument.token == '""' else vary_case(argument.token.encode(), random)]
    match argument.type:
        case ArgumentType.PURE_TOKEN:
            return token
        case ArgumentType.BLOCK:
            return token + draw_arguments(argument.arguments, vocabulary, random)
        case ArgumentType.ONEOF:
            chosen = random.choice(argument.arguments)
            return token + _draw_argument(chosen, vocabulary, random, has_token=True)
    return token + vocabulary(argument)(random)


def vary_case(text: bytes, random: Random) -> bytes:
    """Usually return the text unchanged, and sometimes change its case."""
    chance = random.random()
    if chance < 0.85:
        return text
    return text.lower() if chance < 0.95 else text.swapcase()[:1] + text[1:]


def mutate_command(args: Sequence[bytes], random: Random) -> Command:
    """Mutate a command by adding, removing, duplicating, reordering or replacing arguments."""
    result = list(args)
    position = random.randrange(len(result))
    match random.randrange(6):
        case 0 if len(result) > 1:
            del result[max(1, position)]
        case 1:
            result.insert(position + 1, random.choice(JUNK_ARGS))
        case 2 if len(result) > 1:
            result[max(1, position)] = random.choice(JUNK_ARGS)
        case 3:
            result.insert(position + 1, result[position])
        case 4 if len(result) > 2:
            random.shuffle(tail := result[1:])
            result[1:] = tail
        case _:
            result = result[: max(1, position)]
    return result


# --- what a server documents ---------------------------------------------------------------------


def _map_to_dict(reply: Reply) -> dict[str, Reply]:
    items = reply.items
    return {name.text.decode(): value for name, value in zip(items[::2], items[1::2], strict=True)}


def _iter_tokens(arguments: Reply, since: str) -> Iterator[tuple[str, str]]:
    for argument in arguments.items:
        fields = _map_to_dict(argument)
        own_since = fields["since"].text.decode() if "since" in fields else since
        if "token" in fields:
            yield fields["token"].text.decode(), own_since
        if "arguments" in fields:
            yield from _iter_tokens(fields["arguments"], own_since)


def iter_command_docs(client: RawClient) -> Iterator[tuple[str, str, str]]:
    """Yield (command, token, version introduced) for all commands and their tokens. The token is
    empty for the command itself.
    """
    pending = list(_map_to_dict(client.call("COMMAND", "DOCS")).items())
    while pending:
        name, reply = pending.pop()
        fields = _map_to_dict(reply)
        since = fields["since"].text.decode()
        yield name, "", since
        if "arguments" in fields:
            for token, own_since in _iter_tokens(fields["arguments"], since):
                yield name, token, own_since
        if "subcommands" in fields:
            pending += _map_to_dict(fields["subcommands"]).items()


def version_number(text: str) -> tuple[int, ...]:
    """Major and minor version."""
    return tuple(map(int, text.split(".")[:2]))


def documented_tokens(client: RawClient, version: str) -> DocumentedTokens:
    """Return the commands and tokens that a server documents as introduced in `version` or
    earlier.
    """
    return frozenset(
        (name, token.upper())
        for name, token, since in iter_command_docs(client)
        if version_number(since) <= version_number(version)
    )
