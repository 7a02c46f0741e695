"""Clustrio against a real redis-server: the same commands, the same replies, the same data.

    python -m pytest tests/differential --differential-steps 200000 --seed 7

A failure prints the seed and the shortest history of commands found that shows the difference.
"""

from collections.abc import Callable, Iterator, Sequence
from random import Random

import pytest

from clustrio import LocalCluster
from clustrio.node.version import REDIS_VERSION

from ..support.engines import REDIS_8_8, VALKEY_9_1, Engine
from ..support.generation.agreement import match_exactly, match_group_read
from ..support.generation.grammars import COMMON_RULES, GRAMMARS
from ..support.generation.requests import Step, documented_tokens, draw_steps, iter_command_docs
from ..support.generation.vocabulary import STRING_VALUES
from ..support.servers import client_of, start_clustrio
from ..support.waiting import wait_for
from .known import adapt_comparison, is_known_difference
from .runner import ServerPair, find_differences

pytestmark = [pytest.mark.redis_model, pytest.mark.slow]


#: Valkey gets fewer steps than Redis, which is the reference.
VALKEY_STEP_DIVISOR = 5
DATA_TYPES = (
    "string",
    "bitmap",
    "hash",
    "list",
    "set",
    "sorted-set",
    "stream",
    "hyperloglog",
    "geo",
)


@pytest.fixture(scope="module")
def pair() -> Iterator[ServerPair]:
    with start_clustrio() as ours, REDIS_8_8.start() as theirs:
        yield ServerPair(ours, theirs, compares_events=True)


@pytest.fixture(scope="module")
def valkey() -> Iterator[ServerPair]:
    with start_clustrio() as ours, VALKEY_9_1.start() as theirs:
        yield ServerPair(ours, theirs)


def compare_command_group(
    engine: Engine,
    pair: ServerPair,
    group: str,
    seed: int,
    count: int,
    is_skipped: Callable[[Engine, Sequence[bytes]], bool] = is_known_difference,
) -> None:
    """Run generated requests with the commands and options up to the reported version."""
    random = Random(f"{group} {seed}")
    with client_of(pair.servers[1]) as client:
        there = documented_tokens(client, REDIS_VERSION)
    known = (rule.restricted_to(there) for rule in GRAMMARS[group] + COMMON_RULES)
    rules = [rule for rule in known if rule is not None]

    def draw(count: int) -> list[Step]:
        steps = draw_steps(rules, random, count)
        return [
            adapt_comparison(engine, step) for step in steps if not is_skipped(engine, step.command)
        ]

    differences = find_differences(pair, draw, count)
    if differences:
        report = "\n".join(difference.describe() for difference in differences)
        pytest.fail(f"seed {seed}, group {group}\n{report}", pytrace=False)


@pytest.mark.ci_cases("string", "generic", "list", "hash", "sorted-set", "stream", "users", "mixed")
@pytest.mark.parametrize("group", GRAMMARS)
def test_generated_commands_give_same_replies_and_data_as_redis(
    group: str, pair: ServerPair, seed: int, pytestconfig: pytest.Config
) -> None:
    compare_command_group(REDIS_8_8, pair, group, seed, pytestconfig.option.differential_steps)


@pytest.mark.nightly
@pytest.mark.parametrize("group", GRAMMARS)
def test_generated_commands_give_same_replies_and_data_as_valkey(
    group: str, valkey: ServerPair, seed: int, pytestconfig: pytest.Config
) -> None:
    steps = pytestconfig.option.differential_steps // VALKEY_STEP_DIVISOR
    compare_command_group(VALKEY_9_1, valkey, group, seed, steps)


def test_stream_trimming_with_acked_and_delref_matches_redis(
    pair: ServerPair, seed: int, pytestconfig: pytest.Config
) -> None:
    # The other runs skip ACKED and DELREF, because XINFO and XSETID reveal a known difference.
    def is_skipped(engine: Engine, args: Sequence[bytes]) -> bool:
        uppercase_args = {arg.upper() for arg in args}
        # With `~`, a server may keep extra entries. Redis doesn't with DELREF, but Clustrio does.
        if uppercase_args >= {b"~", b"DELREF"}:
            return True
        # Redis skips a node with more entries than LIMIT, while Clustrio deletes up to LIMIT.
        if uppercase_args >= {b"~", b"ACKED", b"LIMIT"}:
            return True
        return not uppercase_args.isdisjoint({b"XINFO", b"XSETID", b"IDMP", b"IDMPAUTO"}) or (
            uppercase_args.isdisjoint({b"ACKED", b"DELREF"}) and is_known_difference(engine, args)
        )

    compare_command_group(
        REDIS_8_8, pair, "stream", seed, pytestconfig.option.differential_steps, is_skipped
    )


#: Histories that generated runs rarely reach. Valkey replies differently to most of them.
RARE_HISTORIES = {
    "keys of PFMERGE without sources": ["COMMAND GETKEYS PFMERGE b"],
    "lag of an emptied stream": [
        "XADD s 9 f v",
        "XGROUP CREATE s g 646",
        "XDEL s 9",
        "XINFO GROUPS s",
    ],
    "claim of a released and deleted entry": [
        "XADD s 20 f v",
        "XGROUP CREATE s g 0",
        "XREADGROUP GROUP g bob STREAMS s >",
        "XDEL s 20",
        "XNACK s g FATAL IDS 1 20",
        "XCLAIM s g bob 0 20 LASTID 794",
    ],
    "lag after deleting the first entry": [
        "XADD s 8 f v",
        "XADD s 9 f v",
        "XGROUP CREATE s g 5",
        "XDEL s 8",
        "XINFO GROUPS s",
    ],
    "claim of equally idle entries": [
        "XADD s 1 f v",
        "XADD s 2 f v",
        "XGROUP CREATE s g $",
        "XCLAIM s g alice 0 2 1 FORCE",
        "XREADGROUP GROUP g bob CLAIM 0 STREAMS s >",
    ],
}


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("name", RARE_HISTORIES)
def test_rare_history_matches_redis(name: str, protocol: int, pair: ServerPair) -> None:
    steps = [Step(line.encode().split(), match_group_read) for line in RARE_HISTORIES[name]]
    difference = pair.run_episode(steps, protocol)
    assert difference is None, difference.describe()


@pytest.mark.nightly
@pytest.mark.parametrize("protocol", [2, 3])
def test_groups_of_emptied_stream_match_valkey_except_for_lag(
    protocol: int, valkey: ServerPair
) -> None:
    lines = RARE_HISTORIES["lag of an emptied stream"]
    steps = [Step(line.encode().split(), match_exactly) for line in lines]
    assert valkey.run_episode(steps, protocol) is not None
    adapted = [adapt_comparison(VALKEY_9_1, step) for step in steps]
    assert valkey.run_episode(adapted, protocol) is None


def test_durable_shard_matches_redis_and_its_members_converge(
    seed: int, pytestconfig: pytest.Config
) -> None:
    options = {"cluster-durable": "yes", "appendonly": "yes", "cluster-allow-cross-slot": "yes"}
    options["cluster-databases"] = "16"
    with (
        LocalCluster(1, 2, mode="processes", options=options, node_timeout_ms=5000) as shard,
        REDIS_8_8.start() as theirs,
    ):
        pair = ServerPair(shard.nodes[0], theirs)
        for group in DATA_TYPES:
            compare_command_group(
                REDIS_8_8, pair, group, seed, pytestconfig.option.differential_steps // 10
            )
            wait_for(lambda: len({node.call("DEBUG", "DIGEST") for node in shard.nodes}) == 1)


def test_command_docs_include_every_option_that_redis_documents(pair: ServerPair) -> None:
    ours, theirs = pair.reset(protocol=2)
    with ours, theirs:
        here, there = (
            {(name.lower(), token) for name, token, _ in iter_command_docs(client)}
            for client in (ours, theirs)
        )
    # `test_command_table.py` checks for missing commands. SYNCSLOTS follows Valkey's protocol.
    names = {name for name, _ in here} - {"cluster|syncslots"}
    promised = {(name, token) for name, token in there if name in names}
    assert len(promised) > 700
    assert promised <= here


def test_object_encoding_of_strings_matches_redis(pair: ServerPair) -> None:
    # Generated runs treat all string encodings as equivalent.
    # See `support/generation/agreement.py`.
    values = [
        *STRING_VALUES,
        *(b"%d" % (sign * 10**size) for size in range(20) for sign in (1, -1)),
    ]
    values += [b"x" * size for size in range(30, 50)]
    # Here the limit of `embstr` is 44 bytes; in Redis, it depends on the length of the key.
    values = [text for text in values if not 38 < len(text) <= 44]
    ours, theirs = pair.reset(protocol=2)
    with ours, theirs:
        for text in values:
            encodings = []
            for client in (ours, theirs):
                client.call("SET", "key", text)
                encodings.append(client.call("OBJECT", "ENCODING", "key"))
            assert encodings[0] == encodings[1], text
