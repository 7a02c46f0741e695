"""At `maxmemory`, Clustrio rejects the same commands as Redis, alone and in a transaction."""

from collections.abc import Iterator

import pytest

from clustrio.node.commands import load_families
from clustrio.node.dispatch.registry import build_commands

from ..support.engines import REDIS_8_8
from ..support.raw import RawClient, Reply
from ..support.servers import ServerProcess, client_of, start_clustrio

pytestmark = [pytest.mark.redis_model, pytest.mark.slow]

#: These stop the server or don't reply. A transaction only queues them here.
NEVER_RUN = {"shutdown", "sync", "psync", "replconf"}
#: These are listed in `differences.md`.
KNOWN_DIFFERENCES = {"subscribe", "psubscribe", "ssubscribe"}
SCRIPTS = [
    f"{shebang}return redis.call({call})"
    for shebang in ("", "#!lua\n", "#!lua flags=no-writes\n", "#!lua flags=allow-oom\n")
    for call in ("'get', 'k'", "'del', 'k'", "'set', 'k', 'v'")
]


def generate_requests(redis: RawClient) -> Iterator[tuple[str, list[str]]]:
    """Yield a request for each command of both servers. Only its name and length are valid."""
    known = {reply.value for reply in redis.call("COMMAND", "LIST").items}
    load_families()
    for container in build_commands().values():
        for command in container.subcommands.values() or [container]:
            if command.full_name.encode() in known:
                args = command.full_name.split("|")
                yield command.full_name, args + ["x"] * (command.min_args - len(args))
    for script in SCRIPTS:
        yield script, ["EVAL", script, "0"]


def outcome(reply: Reply) -> object:
    if reply.type_byte == b"-" and isinstance(reply.value, bytes):
        return "OOM" in reply.value.decode(), reply.value.startswith(b"EXECABORT")
    return False, False


def observe(server: ServerProcess, name: str, args: list[str]) -> list[object]:
    outcomes = []
    with client_of(server) as client:
        # An earlier command may have been FLUSHALL.
        client.call("CONFIG", "SET", "maxmemory", 0)
        client.call("SET", "much", "x" * 100)
        client.call("CONFIG", "SET", "maxmemory", 1)
        client.call("MULTI")
        outcomes.append(outcome(client.call(*args)))
        if name not in NEVER_RUN and name != "quit":
            reply = client.call("EXEC")
            is_executed = reply.type_byte == b"*" and reply.value
            outcomes.append(outcome(reply.items[0] if is_executed else reply))
    if name not in NEVER_RUN:
        with client_of(server) as client:
            outcomes.append(outcome(client.call(*args)))
    return outcomes


def test_every_command_is_rejected_at_maxmemory_exactly_if_redis_rejects_it() -> None:
    with start_clustrio() as ours, REDIS_8_8.start() as theirs, client_of(theirs) as redis:
        observed = {
            name: (observe(ours, name, args), observe(theirs, name, args))
            for name, args in generate_requests(redis)
        }
    assert observed["set"][0] == [(True, False), (False, True), (True, False)]
    assert observed["del"][0] == [(False, False)] * 3
    differences = {name: pair for name, pair in observed.items() if pair[0] != pair[1]}
    assert differences.keys() == KNOWN_DIFFERENCES, differences
