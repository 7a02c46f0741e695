"""Clustrio against a real redis-server: what several clients hear of each other.

python -m pytest tests/differential/test_listening.py --differential-steps 20000 --seed 7
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from random import Random

import pytest

from clustrio.tools.local.cluster import LocalCluster

from ..support.engines import REDIS_8_8
from ..support.proxies import running_proxy
from ..support.servers import ListeningPort, start_clustrio
from .grammar_pubsub import draw_pubsub_moves
from .grammar_transactions import draw_forwardable_transactions, draw_transactions
from .listening import Move, compare_moves, shrink_moves
from .runner import ServerPair

pytestmark = [pytest.mark.redis_model, pytest.mark.slow]

EPISODE_MOVES = 60
#: A move costs as much as ten ordinary steps, because every client has to be drained with a PING.
STEPS_PER_MOVE = 10


@pytest.fixture(scope="module")
def pair() -> Iterator[ServerPair]:
    with start_clustrio() as ours, REDIS_8_8.start() as theirs:
        yield ServerPair(ours, theirs)


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    options = {"cluster-forward": "yes", "cluster-databases": "16"}
    # A long node timeout prevents failovers on a slow machine.
    with LocalCluster(3, 0, node_timeout_ms=60_000, options=options) as cluster:
        yield cluster


def _compare_episodes(
    pair: ServerPair, draw: Callable[[Random, int], list[Move]], random: Random, steps: int
) -> None:
    moves_left = max(EPISODE_MOVES, steps // STEPS_PER_MOVE)
    while moves_left > 0:
        moves = draw(random, min(EPISODE_MOVES, moves_left))
        moves_left -= len(moves)
        if compare_moves(pair, moves) is not None:
            pytest.fail(shrink_moves(pair, moves), pytrace=False)


@pytest.mark.parametrize(
    ("what", "draw", "share"),
    [("listening", draw_pubsub_moves, 1.0), ("transactions", draw_transactions, 0.4)],
)
def test_pubsub_tracking_and_transactions_of_several_clients_match_redis(
    pair: ServerPair,
    what: str,
    draw: Callable[[Random, int], list[Move]],
    share: float,
    seed: int,
    pytestconfig: pytest.Config,
) -> None:
    steps = int(pytestconfig.option.differential_steps * share)
    _compare_episodes(pair, draw, Random(f"{what} {seed}"), steps)


@pytest.mark.parametrize("way", ["forwarding_node", "proxy", "one_slot_proxy"])
def test_forwarded_transactions_of_several_clients_match_redis(
    pair: ServerPair, cluster: LocalCluster, way: str, seed: int, pytestconfig: pytest.Config
) -> None:
    port = cluster.nodes[0].port
    with ExitStack() as stack:
        if way != "forwarding_node":
            options = ("--one-slot", "jobs") if way == "one_slot_proxy" else ()
            port = stack.enter_context(running_proxy(*options, f"127.0.0.1:{port}"))
        _compare_episodes(
            ServerPair(ListeningPort(port), pair.servers[1]),
            draw_forwardable_transactions,
            Random(f"{way} {seed}"),
            pytestconfig.option.differential_steps,
        )


@pytest.mark.nightly
def test_multi_client_comparison_detects_and_shrinks_difference(pair: ServerPair) -> None:
    # A command that only one server supports is a difference, and shrinking removes the move before
    # it.
    moves = [Move(0, ((b"SUBSCRIBE", b"a"),)), Move(2, ((b"DELIFEQ", b"a", b"x"),))]
    report = shrink_moves(pair, moves)
    assert report.startswith("client 2: DELIFEQ a x\nclient 2 hears")
    assert (
        compare_moves(
            pair, [Move(0, ((b"SUBSCRIBE", b"a"),)), Move(2, ((b"PUBLISH", b"a", b"x"),))]
        )
        is None
    )
