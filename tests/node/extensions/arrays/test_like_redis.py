"""Differential tests of the array commands: Clustrio against Redis 8.8, with random requests."""

from collections.abc import Callable, Iterator
from math import isclose
from random import Random

import pytest

from clustrio.tools.dev.server_process import ServerProcess

from ....support.engines import REDIS_8_8
from ....support.raw import RawClient, Reply
from ....support.servers import client_of, start_clustrio

pytestmark = [pytest.mark.redis_model, pytest.mark.slow]

_Servers = tuple[ServerProcess, ServerProcess]
_MAX_UINT64 = (1 << 64) - 1
_LARGE_INDEXES = (
    4095,
    4096,
    2_000_000,
    1 << 40,
    (1 << 63) - 1,
    1 << 63,
    _MAX_UINT64 - 2,
    _MAX_UINT64 - 1,
)
_UNUSUAL_ARGS = (
    "",
    "x",
    "-1",
    "0",
    "01",
    "+2",
    " 3",
    "1.0",
    "-",
    "+",
    _MAX_UINT64,
    _MAX_UINT64 + 1,
    "LIMIT",
    "REV",
)
_TEXTS = (
    "a", "A", "ab", "", "Hello World", "hello", "x\ny", "é", "a longer text, " * 3, "nan", " 1",
    "0", "1", "-7", "12", "255", "1.5", "-2.25", "0.1", "3.0", "-0.0", "1e3", "0x10", "inf",
    "9223372036854775807", "9223372036854775808", "-9223372036854775808", "1e30", "1e-7",
)  # fmt: skip
_PATTERNS = {
    "EXACT": ("a", "hello", "", "12", "É"),
    "MATCH": ("a", "ELLO", "", "."),
    "GLOB": ("*", "a*", "[0-9]?", "*o W*", "H*"),
    "RE": (
        "^a", "^[0-9]+$", "l{2}o", "a|1", r"\d\.\d", "[[:upper:]]", "x.y", r"\<W", "^..$", "^$",
        "", "(", "[a", "a\\", r"(a)\1", "a{2,1}", "[z-a]", "[[:huh:]]", "a**",
    ),
}  # fmt: skip


@pytest.fixture(scope="module")
def servers() -> Iterator[_Servers]:
    pytest.importorskip("re2")
    with start_clustrio() as ours, REDIS_8_8.start() as theirs:
        yield ours, theirs


def _random_request(rng: Random) -> list[object]:
    def some(make: Callable[[], list[object]], most: int = 3) -> list[object]:
        return [arg for _ in range(rng.randint(1, most)) for arg in make()]

    def index() -> list[object]:
        return [rng.choice(_LARGE_INDEXES) if rng.random() < 0.07 else rng.randrange(14)]

    def text() -> list[object]:
        return [rng.choice(_TEXTS)]

    def maybe(*args: object) -> list[object]:
        return [*args] if rng.random() < 0.4 else []

    def test() -> list[object]:
        kind = rng.choice([*_PATTERNS])
        option = rng.choice((["AND"], ["or"], ["NOCASE"], ["WITHVALUES"], ["LIMIT", 2]))
        return [kind, rng.choice(_PATTERNS[kind]), *maybe(*option)]

    operation = rng.choice(("SUM", "min", "MAX", "AND", "OR", "XOR", "USED", "MATCH"))
    arguments: dict[str, list[object]] = {
        "ARSET": index() + some(text, 6),
        "ARMSET": some(lambda: index() + text()),
        "ARINSERT": some(text),
        "ARRING": [rng.choice((1, 3, 5, 5, 5, 8, 20, 1 << 62)), *some(text, 7)],
        "ARSEEK": index(),
        "ARDEL": some(index),
        "ARDELRANGE": some(lambda: index() + index(), 2),
        "ARGET": index(),
        "ARMGET": some(index),
        "ARGETRANGE": index() + index(),
        "ARSCAN": index() + index() + maybe("LIMIT", rng.randrange(4)),
        "ARLASTITEMS": [rng.randrange(-1, 12), *maybe("rev")],
        "AROP": [*index(), *index(), operation, *text() * (operation == "MATCH")],
        "ARGREP": (maybe("-") or index()) + (maybe("+") or index()) + some(test),
        "ARINFO": maybe("FULL"),
        **{name: [] for name in ("ARLEN", "ARCOUNT", "ARNEXT", "TYPE", "EXISTS")},
    }
    name = rng.choice([*arguments])
    args = arguments[name]
    # Some of the unusual arguments are invalid regular expressions in Clustrio, but not in Redis.
    while "RE" not in args and rng.random() < 0.15:
        position = rng.randint(0, len(args))
        args[position : position + rng.randrange(2)] = [rng.choice(_UNUSUAL_ARGS)] * rng.randrange(
            2
        )
    return [name, rng.choice(("a", "a", "a", "b", "b", "text")), *args]


def _call(client: RawClient, *args: object) -> Reply:
    return client.call(*[arg if isinstance(arg, bytes) else str(arg) for arg in args])


def _are_replies_equivalent(request: list[object], our_reply: Reply, redis_reply: Reply) -> bool:
    if our_reply == redis_reply or our_reply.type_byte != redis_reply.type_byte:
        return our_reply == redis_reply
    if request[0] == "ARINFO" and our_reply.type_byte != b"-":
        # The remaining values describe the memory layout, which differs.
        return (
            our_reply.items[:6] == redis_reply.items[:6]
            and our_reply.items[::2] == redis_reply.items[::2]
        )
    if (
        "SUM" in request
        and isinstance(our_reply.value, bytes)
        and isinstance(redis_reply.value, bytes)
    ):
        return isclose(
            float(our_reply.value), float(redis_reply.value), rel_tol=1e-15, abs_tol=1e-17
        )
    return False


@pytest.mark.parametrize("protocol", [2, 3])
def test_array_command_replies_match_redis(servers: _Servers, protocol: int, seed: int) -> None:
    rng = Random(seed + protocol)
    ours, theirs = (client_of(server, protocol) for server in servers)
    with ours, theirs:
        for _ in range(60):
            requests: list[list[object]] = [["FLUSHALL"], ["SET", "text", 1]]
            requests += [_random_request(rng) for _ in range(60)]
            requests += [["ARSCAN", key, 0, _MAX_UINT64 - 1] for key in "ab"]
            for number, request in enumerate(requests):
                our_reply = _call(ours, *request)
                redis_reply = _call(theirs, *request)
                assert _are_replies_equivalent(request, our_reply, redis_reply), (
                    f"{our_reply}\n{redis_reply}\n{requests[number::-1]}"
                )


def test_array_command_info_matches_redis(servers: _Servers) -> None:
    declared = []
    for server in servers:
        with client_of(server) as client:
            names = client.call("COMMAND", "LIST", "FILTERBY", "ACLCAT", "array").items
            infos = [_call(client, "COMMAND", "INFO", name.value).items[0].items for name in names]
        # Compare the name, the arity, the key positions and the ACL categories.
        declared.append({(*info[:2], *info[3:6], frozenset(info[6].items)) for info in infos})
    assert declared[0] == declared[1]
    assert len(declared[0]) == 18


@pytest.mark.parametrize("cursor", [0, 7, _MAX_UINT64])
def test_array_dump_and_restore_interoperate_with_redis(
    servers: _Servers, cursor: int, seed: int
) -> None:
    rng = Random(seed)
    # Redis stores some strings as numbers, and their original text must be restored.
    texts = [
        *_TEXTS,
        *(rng.randrange(-9999, 9999) * 2.0 ** rng.randint(-30, 70) for _ in range(999)),
    ]
    texts += [f"{each:.1f}" for each in texts if isinstance(each, float)]
    ours, theirs = (client_of(server) for server in servers)
    with ours, theirs:
        for source, target in ((ours, theirs), (theirs, ours)):
            for request in (["DEL"], ["ARSET", 5, *texts], ["ARSET", _MAX_UINT64 - 1, "z"]):
                _call(source, request[0], "k", *request[1:])
            _call(source, "ARSEEK", "k", cursor)
            payload = source.call("DUMP", "k").value
            assert _call(target, "RESTORE", "k", 0, payload, "REPLACE").value == b"OK"
            for request in (
                ["ARSCAN", "k", 0, _MAX_UINT64 - 1],
                ["ARNEXT", "k"],
                ["AROP", "k", 16, 20, "SUM"],
                ["AROP", "k", 0, 9999, "MATCH", 12],
                ["OBJECT", "ENCODING", "k"],
            ):
                assert _call(target, *request) == _call(source, *request)


@pytest.mark.parametrize("primary", [0, 1], ids=["ours", "theirs"])
def test_arrays_replicate_to_and_from_redis(servers: _Servers, primary: int) -> None:
    first, second = client_of(servers[primary]), client_of(servers[1 - primary])
    with first, second:
        first.call("CONFIG", "SET", "repl-diskless-sync-delay", 0)
        first.call("FLUSHALL")
        first.call("ARRING", "k", 3, "a", 1.5, 2, "d")
        second.call("REPLICAOF", "127.0.0.1", servers[primary].port)
        try:
            for text in "ef":  # The first one may be in the snapshot.
                first.call("ARRING", "k", 3, text)
                assert first.call("WAIT", 1, 60_000).value == 1
            assert second.call("ARLASTITEMS", "k", 3) == first.call("ARLASTITEMS", "k", 3)
        finally:
            second.call("REPLICAOF", "NO", "ONE")
