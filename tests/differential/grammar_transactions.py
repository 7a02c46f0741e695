"""Generates transactions of several clients, with WATCH, conflicting writes, EXEC and DISCARD.

A transaction is a single move, because a client can't be checked for pending messages in the middle
of MULTI. WATCH and the other clients' writes are separate moves.
"""

from collections.abc import Callable
from random import Random
from typing import Final

from .listening import CLIENT_PROTOCOLS, Move

_KEYS: Final = (b"k1", b"k2", b"list", b"missing")
_CLIENTS: Final = (0, 1, 2, 3)
_FAILING_SCRIPT: Final = b"return redis.call('NOPE')"

Args = tuple[bytes, ...]
CommandGenerator = Callable[[Random], list[Args]]


def _draw_key(random: Random) -> bytes:
    return random.choice(_KEYS)


def _draw_watch(random: Random) -> list[Args]:
    return [(b"WATCH", *(_draw_key(random) for _ in range(random.randint(1, 3))))]


def _draw_unwatch(random: Random) -> list[Args]:
    return [random.choice(((b"UNWATCH",), (b"DISCARD",), (b"EXEC",), (b"WATCH",), (b"RESET",)))]


def _draw_connection_change(random: Random) -> list[Args]:
    if random.random() < 0.5:
        return [(b"SELECT", random.choice((b"0", b"1")))]
    # The reply to HELLO describes the server, so it can't be compared.
    return [(b"CLIENT", b"REPLY", b"SKIP"), (b"HELLO", random.choice((b"2", b"3")))]


def _draw_write(random: Random) -> list[Args]:
    key = _draw_key(random)
    return [
        random.choice(
            (
                (b"SET", key, b"1"),
                (b"INCR", key),
                (b"DEL", key),
                (b"RPUSH", b"list", b"a", b"b"),
                (b"LPOP", b"list"),
                (b"EXPIRE", key, b"-1"),
                (b"EXPIRE", key, b"1000"),
                (b"PERSIST", key),
                (b"RENAME", key, _draw_key(random)),
                (b"COPY", key, _draw_key(random), b"REPLACE"),
                (b"FLUSHALL",),
                (b"FLUSHDB",),
                (b"SWAPDB", b"0", b"1"),
                (b"SELECT", random.choice((b"0", b"1"))),
                (b"GETDEL", key),
                (b"EVAL", b"return redis.call('SET', KEYS[1], ARGV[1])", b"1", key, b"s"),
            )
        )
    ]


def _draw_read(random: Random) -> list[Args]:
    key = _draw_key(random)
    return [
        random.choice(
            (
                (b"GET", key),
                (b"LRANGE", b"list", b"0", b"-1"),
                (b"TTL", key),
                (b"EXISTS", *_KEYS),
                (b"TYPE", key),
                (b"EVAL", b"return {redis.call('EXISTS', KEYS[1]), 'x'}", b"1", key),
                (b"PING",),
                (b"ECHO", b"text"),
                (b"HGETALL", b"missing"),
            )
        )
    ]


def _draw_edge_case(random: Random) -> list[Args]:
    return [
        random.choice(
            (
                (b"NOPE", b"x"),
                (b"GET",),
                (b"SET", b"k1"),
                (b"LPUSH", b"k1", b"x"),
                (b"INCR", b"list"),
                (b"MULTI",),
                (b"WATCH", b"k1"),
                (b"CONFIG", b"NOPE"),
                (b"OBJECT",),
                (b"SELECT", b"99"),
                (b"BLPOP", b"missing", b"0"),
                (b"EVAL", _FAILING_SCRIPT, b"0"),
                (b"EVALSHA", b"0" * 40, b"0"),
                (b"UNWATCH",),
                (b"CLIENT", b"REPLY", b"NOPE"),
            )
        )
    ]


def _draw_transaction(random: Random) -> list[Args]:
    inner: list[Args] = []
    for _ in range(random.randint(0, 6)):
        inner += random.choices((_draw_write, _draw_read, _draw_edge_case), (6, 4, 1))[0](random)
    return [(b"MULTI",), *inner, (random.choice((b"EXEC", b"EXEC", b"EXEC", b"DISCARD")),)]


#: (weight, command generator)
_RULES: Final[tuple[tuple[int, CommandGenerator], ...]] = (
    (6, _draw_watch),
    (1, _draw_unwatch),
    (1, _draw_connection_change),
    (6, _draw_write),
    (2, _draw_read),
    (1, _draw_edge_case),
    (8, _draw_transaction),
)
#: Outside a transaction, these commands would leave a client in MULTI or blocked.
_ONLY_IN_TRANSACTION: Final = frozenset({b"MULTI", b"BLPOP"})
#: These commands run on all nodes, or change the state of the connection.
_NOT_IN_FORWARDED_TRANSACTION: Final = frozenset({b"FLUSHDB", b"SELECT", b"CLIENT"})
#: In a cluster of three shards, these belong to the second and the third.
_HASH_TAGS: Final = (b"{c}", b"{a}")


def draw_transactions(random: Random, count: int) -> list[Move]:
    """Draw some moves."""
    assert len(CLIENT_PROTOCOLS) == len(_CLIENTS)
    moves: list[Move] = []
    while len(moves) < count:
        draw = random.choices([rule[1] for rule in _RULES], [rule[0] for rule in _RULES])[0]
        commands = draw(random)
        if len(commands) == 1 and commands[0][0] in _ONLY_IN_TRANSACTION:
            continue
        moves.append(Move(random.choice(_CLIENTS), tuple(commands)))
    return moves


def _can_be_forwarded(args: Args, *, is_in_transaction: bool) -> bool:
    if args[0] == b"SWAPDB":
        return False  # A cluster doesn't support it.
    if args[0] == b"FLUSHALL":
        return False  # With `--one-slot`, it only flushes the selected database.
    if _FAILING_SCRIPT in args:
        return False  # The error contains the script's digest, which `--one-slot` changes.
    return not (is_in_transaction and args[0] in _NOT_IN_FORWARDED_TRANSACTION)


def draw_forwardable_transactions(random: Random, count: int) -> list[Move]:
    """Draw moves whose keys share a slot, without the commands that forwarding limits."""
    tag = random.choice(_HASH_TAGS)
    moves: list[Move] = []
    for move in draw_transactions(random, count):
        is_in_transaction = move.commands[0] == (b"MULTI",)
        commands = [
            tuple(tag + arg if arg in _KEYS else arg for arg in args)
            for args in move.commands
            if _can_be_forwarded(args, is_in_transaction=is_in_transaction)
        ]
        moves.append(Move(move.client, tuple(commands)))
    return moves
