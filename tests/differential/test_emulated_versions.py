"""Compare the `emulate` option with the real servers. `make test-emulated` installs them."""

import re
from collections.abc import Iterable, Iterator
from random import Random
from typing import Final

import pytest

from clustrio.tools.local.restricted import take_rejections
from clustrio.tools.local.server import Server

from ..support.engines import EMULATED_ENGINES, Engine
from ..support.generation.grammars import COMMON_RULES, GRAMMARS
from ..support.generation.requests import documented_tokens
from ..support.raw import RawClient, integer
from ..support.servers import ListeningPort, client_of
from .emulation_table import FORMS, TABLE_PATH, prepare_keys, record_table
from .runner import format_command

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(
        not all(engine.is_installed for engine in EMULATED_ENGINES),
        reason="run `make test-emulated` to install the older servers",
    ),
]

GROUPS: Final = (
    "string generic bitmap hyperloglog list set hash sorted-set geo stream scripting".split()  # noqa: SIM905
)
EPISODES: Final = 3
EPISODE_STEPS: Final = 300
#: Requests that aren't sent, by reason.
SKIPPED_REQUESTS: Final = {
    "old servers hang or crash on huge numbers": r".*\d{15}",
    "Redis 6.2 rounds this timeout to 0, and blocks forever": r"B.* (0\.00|1E-3)",
    "servers disagree on whether to store an expired key": r".* (EX|PX)AT 1( |$)",
    "the payload depends on the RDB version": "(FUNCTION )?RESTORE",
}
SKIPPED_BY_SERVER: Final = {
    # These are bugs of the real servers.
    "redis-7.4": ["FUNCTION"],  # A later FUNCTION FLUSH closes the connection.
    "valkey-9.0": ["HPERSIST"],  # The reply for a key of another type never ends.
}
#: If their key is missing, real servers accept these requests without reading their options.
ACCEPTED_WITHOUT_KEY: Final = ("ZSCAN .* NOSCORES", "GEORADIUSBYMEMBER", "BITCOUNT")
#: Requests that may only fail on the real server, although it has their options, by reason.
KNOWN_FALSE_PASSES: Final = {
    "Redis 8 checks the options of XADD in another order": "XADD .* IDMP",
    "Valkey rejects unknown types": "SCAN .*TYPE",
    "Valkey only reads numbers in base 10": ".* 0X",
    "scripts are those of Redis 8.8, and so are the errors that they run into": "FCALL",
}
Clients = tuple[RawClient, RawClient]


@pytest.fixture(params=EMULATED_ENGINES, ids=lambda engine: engine.name)
def engine(request: pytest.FixtureRequest) -> Engine:
    chosen: Engine = request.param
    return chosen


@pytest.fixture
def clients(engine: Engine) -> Iterator[Clients]:
    """A client of the emulation, and one of the real server."""
    with (
        Server(options={"emulate": engine.name}) as emulation,
        engine.start() as real,
        client_of(ListeningPort(emulation.port)) as ours,
        client_of(real) as theirs,
    ):
        yield ours, theirs


def test_table_matches_a_new_recording() -> None:
    assert TABLE_PATH.read_text("utf-8") == record_table()


def run_in_transaction(client: RawClient, args: list[str]) -> tuple[bool, ...]:
    """Return whether a request fails when it is queued, aborts EXEC, or fails in EXEC."""
    prepare_keys(client)
    client.call("MULTI")
    queued = client.call(*args)
    result = client.call("EXEC")
    return queued.is_error, result.is_error, result.is_error or result.items[0].is_error


def test_transaction_is_aborted_by_the_same_requests(clients: Clients) -> None:
    missing = ("HTTL hash FIELDS 1 f", "CLIENT NO-TOUCH OFF", "CLIENT CAPA redirect")
    for args in (*(form.args for form in FORMS), *map(str.split, missing)):
        ours, theirs = (run_in_transaction(client, args) for client in clients)
        assert ours == theirs, args


def generate_episodes(seed: int) -> Iterator[list[list[bytes]]]:
    with Server() as plain, client_of(ListeningPort(plain.port)) as client:
        tokens = documented_tokens(client, "99.0")
    for group in GROUPS:
        restricted = (rule.restricted_to(tokens) for rule in GRAMMARS[group] + COMMON_RULES)
        rules = [rule for rule in restricted if rule is not None]
        weights = [rule.weight for rule in rules]
        for number in range(EPISODES):
            random = Random(f"{group} {number} {seed}")
            yield [rule.draw(random) for rule in random.choices(rules, weights, k=EPISODE_STEPS)]


def matches_any(patterns: Iterable[str], args: list[bytes]) -> bool:
    request = format_command(args).upper()
    return any(re.match(pattern, request) for pattern in patterns)


def test_generated_requests_are_rejected_as_on_the_real_server(
    engine: Engine, clients: Clients, seed: int
) -> None:
    skipped = [*SKIPPED_REQUESTS.values(), *SKIPPED_BY_SERVER.get(engine.name, ())]
    differences = []
    rejected_count = 0
    for episode in generate_episodes(seed):
        for client in clients:
            client.call("FLUSHALL")
            client.call("SCRIPT", "FLUSH")
            client.call("FUNCTION", "FLUSH")
        take_rejections()
        for args in (each for each in episode if not matches_any(skipped, each)):
            ours, theirs = (client.call(*args) for client in clients)
            is_rejected = ours.is_error and bool(take_rejections())
            rejected_count += is_rejected
            if ours.is_error == theirs.is_error:
                continue
            if theirs.is_error:
                is_known = matches_any(KNOWN_FALSE_PASSES.values(), args)
            elif is_rejected:
                is_key_missing = clients[1].call("EXISTS", args[1]) == integer(0)
                is_known = is_key_missing and matches_any(ACCEPTED_WITHOUT_KEY, args)
            else:
                is_known = True  # The error is that of Redis 8.8, whose checks are stricter.
            if not is_known:
                request = format_command(args)
                differences.append(f"{request}: {ours!r:.100} instead of {theirs!r:.100}")
            for client in clients:  # The data may differ now.
                client.call("FLUSHALL")
    assert not differences, "\n".join(differences)
    assert rejected_count > 0
