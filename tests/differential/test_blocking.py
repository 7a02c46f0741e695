"""Clustrio against a real redis-server: random blocking pops, pushes, transactions and scripts.

python -m pytest tests/differential/test_blocking.py --differential-steps 100000 --seed 7
"""

from collections import deque
from contextlib import ExitStack
from itertools import product
from random import Random
from typing import Final

import pytest

from clustrio.tools.dev.server_process import CLUSTRIO_SERVER_COMMAND

from ..support.engines import REDIS_8_8
from ..support.raw import RawClient, Reply, encode_command
from ..support.servers import ServerProcess, client_of, start_clustrio
from ..support.waiting import wait_for

pytestmark = [pytest.mark.redis_model, pytest.mark.slow]

#: The protocol and the database of each client.
_CLIENTS: Final = ((2, 0), (3, 0), (2, 0), (3, 0), (2, 0), (2, 1), (3, 1))
#: A move costs as much as ten ordinary steps, because it lists the clients of both servers.
_STEPS_PER_MOVE: Final = 10
#: No other move is made while a client is blocked with this timeout.
_BRIEF_TIMEOUT: Final = "0.001"
#: In the templates, L is usually a list, Z is usually a sorted set, V is a new value, E is an end
#: of a list, and T is a timeout.
_CHOICES: Final = {
    "L": ["a", "b", "c"] * 8 + ["y"],
    "Z": ["y", "z"] * 12 + ["a"],
    "E": ["LEFT", "RIGHT"],
    "T": ["0", "1000", "999.5", "1e3"] * 8 + [_BRIEF_TIMEOUT, "-1", "x"],
}
_KEYS: Final = sorted({*_CHOICES["L"], *_CHOICES["Z"]})
_BLOCKING_TEMPLATES: Final = (
    "BLPOP L T",
    "BRPOP L L T",
    "BLPOP L L L T",
    "BLMOVE L L E E T",
    "BRPOPLPUSH L L T",
    "BLMPOP T 2 L L E COUNT 2",
    "BZPOPMIN Z T",
    "BZPOPMAX Z Z T",
    "BZMPOP T 1 Z MIN",
)
_OTHER_TEMPLATES: Final = (
    "LPUSH L V", "RPUSH L V", "RPUSH L V V", "ZADD Z V V", "ZADD Z V V V V", "LMOVE L L E E",
    "DEL L", "DEL L Z", "RENAME L L", "COPY L L DB 1", "ZUNIONSTORE Z 1 Z", "SORT L STORE L",
    "LPOP L 3", "ZPOPMIN Z 3", "LLEN L", "PUBLISH channel V", "PEXPIRE L 9999999", "DBSIZE",
)  # fmt: skip
#: Runs each of its arguments as a command, and returns the replies.
_SCRIPT: Final = """
local replies = {}
for index, line in ipairs(ARGV) do
    local args = {}
    for arg in string.gmatch(line, '%S+') do table.insert(args, arg) end
    replies[index] = redis.pcall(unpack(args))
end
return replies
"""
Request = list[str]


def _draw_requests(rng: Random, templates: tuple[str, ...], count: int) -> list[Request]:
    choices = {**_CHOICES, "V": [str(rng.randrange(10**6)) for _ in range(10)]}
    return [
        [rng.choice(choices.get(arg, [arg])) for arg in rng.choice(templates).split()]
        for _ in range(count)
    ]


def _draw_script(rng: Random) -> Request:
    requests = _draw_requests(rng, _OTHER_TEMPLATES * 3 + _BLOCKING_TEMPLATES, rng.randint(1, 4))
    return ["EVAL", _SCRIPT, "0", *map(" ".join, requests)]


def _draw_move(rng: Random) -> list[Request]:
    """Return the requests that one client sends at once. At most one of them blocks."""
    kind = rng.random()
    if kind < 0.45:
        return _draw_requests(rng, _BLOCKING_TEMPLATES, 1) + [["ECHO", "next"]] * (kind < 0.1)
    if kind < 0.7:
        return _draw_requests(rng, _OTHER_TEMPLATES, rng.randint(1, 2))
    if kind < 0.85:
        return [_draw_script(rng)]
    queued = _draw_requests(rng, _OTHER_TEMPLATES * 3 + _BLOCKING_TEMPLATES, rng.randint(1, 4))
    if rng.random() < 0.2:
        queued.insert(rng.randint(0, len(queued)), _draw_script(rng))
    return [*_draw_requests(rng, ("WATCH L",), rng.random() < 0.2), ["MULTI"], *queued, ["EXEC"]]


class _Clients:
    """The clients of one server, any of which may be blocked."""

    def __init__(self, server: ServerProcess, stack: ExitStack) -> None:
        self.control = stack.enter_context(client_of(server))
        self._clients = [stack.enter_context(client_of(server, each)) for each, _ in _CLIENTS]
        self._ids = [str(client.call("CLIENT", "ID").value) for client in self._clients]
        for client, (_, database) in zip(self._clients, _CLIENTS, strict=True):
            client.call("SELECT", database)
        self._sent_bytes = [int(each["tot-net-in"]) for each in self._list_clients()]
        #: The number of replies that each client hasn't read yet.
        self.unread_counts = [0] * len(_CLIENTS)

    def _list_clients(self) -> list[dict[str, str]]:
        text = self.control.call("CLIENT", "LIST", "ID", *self._ids).value
        assert isinstance(text, bytes)
        lines = text.decode().splitlines()
        return [dict(field.split("=", 1) for field in line.split()) for line in lines]

    def send(self, number: int, requests: list[Request]) -> list[list[Reply]]:
        """Send requests from one client, and return the replies of all unblocked clients."""
        data = b"".join(encode_command([arg.encode() for arg in each]) for each in requests)
        self._clients[number].send_raw(data)
        self._sent_bytes[number] += len(data)
        self.unread_counts[number] += len(requests)
        while True:
            states = self._list_clients()
            is_about_to_time_out = _BRIEF_TIMEOUT in requests[0] and "b" in states[number]["flags"]
            has_arrived = int(states[number]["tot-net-in"]) == self._sent_bytes[number]
            if has_arrived and not is_about_to_time_out:
                return self._read_unblocked(states)

    def unblock(self, number: int, reason: str) -> list[list[Reply]]:
        """Unblock one client, and return the replies of all unblocked clients."""
        self.control.call("CLIENT", "UNBLOCK", self._ids[number], reason)
        return self._read_unblocked(self._list_clients())

    def _read_unblocked(self, states: list[dict[str, str]]) -> list[list[Reply]]:
        replies = []
        for number, state in enumerate(states):
            count = 0 if "b" in state["flags"] else self.unread_counts[number]
            replies.append([self._clients[number].read() for _ in range(count)])
            self.unread_counts[number] -= count
        return replies


def _read_data(client: RawClient) -> list[Reply]:
    replies = []
    for database in (0, 1):
        client.call("SELECT", database)
        for key in _KEYS:
            replies.append(client.call("LRANGE", key, 0, -1))
            replies.append(client.call("ZRANGE", key, 0, -1, "WITHSCORES"))
    return replies


def _compare_moves(ours: _Clients, theirs: _Clients, rng: Random, count: int) -> None:
    recent_moves: deque[str] = deque(maxlen=30)
    for _ in range(count):
        number = rng.randrange(len(_CLIENTS))
        if not ours.unread_counts[number]:
            requests = _draw_move(rng)
            recent_moves.append(f"client {number}: {requests}".replace(repr(_SCRIPT), "SCRIPT"))
            replies = [each.send(number, requests) for each in (ours, theirs)]
        elif rng.random() < 0.2:
            reason = rng.choice(("TIMEOUT", "ERROR"))
            recent_moves.append(f"unblock client {number} with {reason}")
            replies = [each.unblock(number, reason) for each in (ours, theirs)]
        else:
            continue
        assert replies[0] == replies[1], "\n".join(recent_moves)


@pytest.mark.ci_cases("default-*")
@pytest.mark.parametrize("is_propagated", [False, True], ids=["cache", "aof_and_replica"])
@pytest.mark.parametrize("core", ["default", "pure"])
def test_blocking_pops_transactions_and_scripts_match_redis(
    core: str, is_propagated: bool, seed: int, pytestconfig: pytest.Config
) -> None:
    options = ("--appendonly", "yes", "--repl-diskless-sync-delay", "0") * is_propagated
    with ExitStack() as stack:
        server = stack.enter_context(
            ServerProcess(("env", "CLUSTRIO_PURE=1", *CLUSTRIO_SERVER_COMMAND), options)
            if core == "pure"
            else start_clustrio(*options)
        )
        ours = _Clients(server, stack)
        theirs = _Clients(stack.enter_context(REDIS_8_8.start()), stack)
        if is_propagated:
            process = REDIS_8_8.start("--replicaof", "127.0.0.1", str(server.port))
            replica = stack.enter_context(client_of(stack.enter_context(process)))
            wait_for(lambda: "master_link_status:up" in str(replica.call("INFO", "replication")))
        rng = Random(f"{is_propagated} {seed}")
        for _ in range(max(1, pytestconfig.option.differential_steps // _STEPS_PER_MOVE // 100)):
            _compare_moves(ours, theirs, rng, 100)
            expected = _read_data(theirs.control)
            assert _read_data(ours.control) == expected
            if is_propagated:
                wait_for(lambda: _read_data(replica) == _read_data(theirs.control))
        if is_propagated:
            assert ours.control.call("DEBUG", "LOADAOF").value == b"OK"
            assert _read_data(ours.control) == expected
            assert "sync_full:1\\r" in str(ours.control.call("INFO", "stats"))


#: The blocking requests that the templates above don't cover.
_OTHER_BLOCKING_REQUESTS: Final = (
    "XREAD BLOCK 0 STREAMS stream $",
    "XREADGROUP GROUP group me BLOCK 0 STREAMS stream >",
    "WAIT 1 0",
    "WAITAOF 0 1 0",
)


def _replies_after_replicaof(server: ServerProcess, old: str, new: str) -> list[Reply]:
    """Return the reply to each blocking request. Those that keep waiting get a timeout."""
    pops = [template.replace(" T", " 0").replace(" E", " LEFT") for template in _BLOCKING_TEMPLATES]
    requests = [*pops, *_OTHER_BLOCKING_REQUESTS]
    if old != "NO ONE":
        requests = [each for each in requests if not each.startswith("WAIT")]
    with ExitStack() as stack:
        control = stack.enter_context(client_of(server))
        control.call("CONFIG", "SET", "replica-read-only", "no")
        control.call("REPLICAOF", *old.split())
        control.call("XGROUP", "CREATE", "stream", "group", "$", "MKSTREAM")
        clients = [stack.enter_context(client_of(server)) for _ in requests]
        ids = [client.call("CLIENT", "ID").number for client in clients]
        for client, request in zip(clients, requests, strict=True):
            client.send(*request.split())
        all_blocked = b"\nblocked_clients:%d\r" % len(clients)
        wait_for(lambda: all_blocked in control.call("INFO", "clients").text)
        control.call("REPLICAOF", *new.split())
        for client_id in ids:
            control.call("CLIENT", "UNBLOCK", client_id)
        return [client.read() for client in clients]


def test_replicaof_unblocks_same_clients_as_redis() -> None:
    # Nothing listens on these ports, so the servers keep their data.
    primaries = ("NO ONE", "127.0.0.1 1", "127.0.0.1 2")
    with start_clustrio() as ours, REDIS_8_8.start() as theirs:
        for old, new in product(primaries, repeat=2):
            expected = _replies_after_replicaof(theirs, old, new)
            assert _replies_after_replicaof(ours, old, new) == expected, (old, new)
