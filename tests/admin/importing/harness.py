"""Servers, random writes, a follower process, and a comparison that doesn't use `--verify`."""

import json
import os
import random
import re
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import hiredis

from clustrio.node.platforms import children
from clustrio.tools.common.wire import Wire, connect
from clustrio.tools.local.cluster import LocalCluster
from clustrio.tools.local.server_process import ServerProcess

from ...support.forked import start_command
from ...support.waiting import PATIENCE_S, wait_for
from ..shell import Result, admin, environment

Place = ServerProcess | LocalCluster
Command = Sequence[Any]
GUIDE: Final = Path(__file__).resolve().parents[3] / "docs/pages/compare/moving.md"
#: It has to be escaped in a URL.
PASSWORD: Final = "se@cret"
#: Generous, so that a busy machine doesn't cause a reconnection.
PATIENT: Final = ("--connect-timeout", 100)
_KINDS: Final = "sssssnhlezxp"
_SHORT_TTL_MS: Final = 300
_LONG_TTL_MS: Final = 10**8
_READS: Final = {
    b"string": "GET KEY",
    b"list": "LRANGE KEY 0 -1",
    b"set": "SMEMBERS KEY",
    b"zset": "ZRANGE KEY 0 -1 WITHSCORES",
    b"hash": "HGETALL KEY",
    b"stream": "XINFO STREAM KEY FULL COUNT 0",
}


def ports_of(place: Place) -> list[int]:
    if isinstance(place, ServerProcess):
        return [place.port]
    return [node.port for node in place.nodes if node.is_up]


def address_of(place: Place) -> str:
    return f"127.0.0.1:{ports_of(place)[0]}"


def pipeline(port: int, commands: Sequence[Command], database: int = 0) -> list[Any]:
    """Run commands on one node, and return the replies, including errors."""
    with closing(Wire(connect("127.0.0.1", port, PATIENCE_S))) as wire:
        wire.send(("SELECT", database))
        assert wire.read() == b"OK"
        replies: list[Any] = []
        for start in range(0, len(commands), 500):
            wire.send(*commands[start : start + 500])
            replies += [wire.read() for _ in commands[start : start + 500]]
        return replies


def call(server: ServerProcess, *command: Any, database: int = 0) -> Any:
    (reply,) = pipeline(server.port, [command], database)
    assert not isinstance(reply, hiredis.ReplyError), reply
    return reply


def primaries_of(place: Place) -> list[int]:
    return [port for port in ports_of(place) if pipeline(port, [["ROLE"]])[0][0] == b"master"]


def broadcast(place: Place, commands: Sequence[Command]) -> None:
    """Send commands to every primary. In a cluster, all but the owner of a key reject them."""
    for port in primaries_of(place):
        pipeline(port, commands)


def user_rules() -> list[str]:
    """Return the ACL rules that the migration guide lists for the source's user."""
    found = re.search(r"ACL SETUSER importer on >PASSWORD ([^`]*)```", GUIDE.read_text())
    assert found
    return ["on", f">{PASSWORD}", *found[1].split()]


def source_url(place: Place, *more_rules: str, port: int | None = None) -> str:
    """Create the user that the migration guide describes, and return a URL for it."""
    rules = ["reset", *user_rules(), *more_rules]
    for each in ports_of(place):
        assert pipeline(each, [["ACL", "SETUSER", "importer", *rules]]) == [b"OK"]
    return f"redis://importer:se%40cret@127.0.0.1:{port or ports_of(place)[0]}"


# --- writes ---------------------------------------------------------------------------------------


def _writes(number: int, chance: random.Random) -> list[list[Command]]:
    """Return the possible changes to a key. The first one creates it."""
    kind, n = _KINDS[number % len(_KINDS)], chance.randrange(20)
    group = number // (2 * len(_KINDS))
    key = f"{{{group}}}{kind}:{number}"
    # A key of the same type in the same slot.
    other = f"{{{group}}}{kind}:{number + len(_KINDS) * (1 - number // len(_KINDS) % 2 * 2)}"
    ten = [f"m{n + each}" for each in range(10)]
    ttl_ms = chance.choice((_SHORT_TTL_MS, _LONG_TTL_MS))
    choices: list[list[Command]]
    match kind:
        case "s":
            choices = [[("SET", key, chance.randbytes(100))], [("SET", key, n, "PX", ttl_ms)]]
            choices += [[("APPEND", key, n)], [("RENAME", key, other)], [("PERSIST", key)]]
        case "n":
            choices = [[("INCR", key)], [("MULTI",), ("DECR", key), ("INCR", other), ("EXEC",)]]
            choices += [[("EVAL", "redis.call('incr', KEYS[1])", 1, key)], [("DEL", key, other)]]
        case "h":
            choices = [[("HSET", key, *ten)], [("HPEXPIRE", key, ttl_ms, "FIELDS", 2, *ten[:2])]]
        case "l":
            choices = [[("RPUSH", key, *ten)], [("LMOVE", key, other, "LEFT", "RIGHT")]]
            choices += [[("PEXPIRE", key, ttl_ms)]]
        case "e":
            choices = [[("SADD", key, *ten)], [("SPOP", key)], [("SUNIONSTORE", key, key, other)]]
        case "z":
            scored = [part for member in ten for part in (chance.random(), member)]
            choices = [[("ZADD", key, *scored)], [("ZPOPMIN", key)]]
        case "x":
            choices = [[("XADD", key, "*", "a", n), ("XGROUP", "CREATE", key, "g", 0)]]
            choices += [[("XREADGROUP", "GROUP", "g", n, "STREAMS", key, ">")]]
            choices += [[("XAUTOCLAIM", key, "g", n, 0, 0)], [("XGROUP", "CREATE", key, n, "$")]]
        case _:
            choices = [[("PFADD", key, *ten)], [("PFCOUNT", key)]]
    return choices


def populate(place: Place, keys: int) -> None:
    """Create keys of all core types."""
    chance = random.Random(keys)
    broadcast(place, [each for number in range(keys) for each in _writes(number, chance)[0]])


def change(place: Place, keys: int, count: int, chance: random.Random) -> None:
    """Make random changes to the keys of `populate()`."""
    choices = (chance.choice(_writes(chance.randrange(keys), chance)) for _ in range(count))
    broadcast(place, [command for choice in choices for command in choice])


@contextmanager
def writing(place: Place, keys: int, seed: int, per_second: int = 300) -> Iterator[None]:
    """Make random changes in the background."""
    stopped, chance = threading.Event(), random.Random(seed)

    def write() -> None:
        while not stopped.wait(0.1):
            # The test may have killed a node.
            with suppress(OSError):
                change(place, keys, per_second // 10, chance)

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()


# --- comparison -----------------------------------------------------------------------------------


def _pairs(items: list[Any]) -> dict[Any, Any]:
    return dict(zip(items[::2], items[1::2], strict=True))


def _normalized(kind: bytes, reply: Any) -> Any:
    if kind == b"set":
        return set(reply)
    if kind == b"zset":
        return {member: float(score) for member, score in _pairs(reply).items()}
    if kind == b"hash":
        return _pairs(reply)
    if kind == b"stream":
        stream = _pairs(reply)
        groups = {
            group[b"name"]: (
                group[b"last-delivered-id"],
                [row[:4] for row in group[b"pending"]],
                sorted(_pairs(consumer)[b"name"] for consumer in group[b"consumers"]),
            )
            for group in map(_pairs, stream[b"groups"])
        }
        return stream[b"entries"], stream[b"last-generated-id"], groups
    return reply


def contents(place: Place) -> dict[object, object]:
    """Return all values, TTLs, field TTLs, consumer groups and function libraries."""
    found: dict[object, object] = {}
    for port in primaries_of(place):
        info, libraries = pipeline(port, [("INFO", "keyspace"), ("FUNCTION", "LIST", "WITHCODE")])
        codes = sorted(_pairs(library)[b"library_code"] for library in libraries)
        assert found.setdefault("libraries", codes) == codes
        for database in map(int, re.findall(rb"db(\d+):", info)):
            (keys,) = pipeline(port, [("KEYS", "*")], database)
            kinds = pipeline(port, [("TYPE", key) for key in keys], database)
            # A hash disappears when its last field is found to have expired.
            live = [(key, kind) for key, kind in zip(keys, kinds, strict=True) if kind != b"none"]
            reads = [
                [key if part == "KEY" else part for part in _READS[kind].split()]
                for key, kind in live
            ]
            values = pipeline(port, reads, database)
            ttls = pipeline(port, [("PEXPIRETIME", key) for key, _ in live], database)
            hashes = {}
            for (key, kind), value, ttl in zip(live, values, ttls, strict=True):
                if value != []:
                    found[database, key] = kind, _normalized(kind, value), ttl
                if value and kind == b"hash":
                    hashes[key] = value[::2]
            reads = [["HPEXPIRETIME", k, "FIELDS", len(each), *each] for k, each in hashes.items()]
            for key, ends in zip(hashes, pipeline(port, reads, database), strict=True):
                for field, end in zip(hashes[key], ends, strict=True) if type(ends) is list else ():
                    if end != -1:
                        found[database, key, field] = end
    return found


def assert_same(source: Place, target: Place) -> None:
    """Compare two sides that no longer change, once the short TTLs have expired."""
    expired_at = time.monotonic() + 2 * _SHORT_TTL_MS / 1000
    wait_for(lambda: time.monotonic() > expired_at)
    ours, theirs = contents(source), contents(target)
    different = [key for key in ours.keys() | theirs.keys() if ours.get(key) != theirs.get(key)]
    assert [(key, ours.get(key), theirs.get(key)) for key in different[:5]] == []


# --- the command ----------------------------------------------------------------------------------


def run_import(target: Place | str, *options: object) -> Result:
    address = target if isinstance(target, str) else address_of(target)
    return admin("import", address, "--json", *PATIENT, *options)


def kind_of(result: Result) -> str:
    """Return the kind of error with which a command ended."""
    error = json.loads(result.must(1).out.splitlines()[-1])["error"]
    assert error.keys() == {"kind", "text", "next"}
    return str(error["kind"])


class Follower:
    """A running `--follow --json`."""

    def __init__(self, target: Place | str, source: str, *options: object) -> None:
        address = target if isinstance(target, str) else address_of(target)
        arguments = ["cluster", "import", address, "--from", source, "--follow", "--json"]
        self._arguments = [*arguments, *map(str, (*PATIENT, *options))]
        self._target = address
        self._exits = ExitStack()
        self._directory = Path(self._exits.enter_context(TemporaryDirectory()))
        self.start()

    def start(self) -> None:
        with (
            open(os.devnull, "rb") as nothing,
            (self._directory / "out").open("wb") as out,
            (self._directory / "errors").open("wb") as errors,
        ):
            self.process = start_command(self._arguments, environment(), (nothing, out, errors))

    def __enter__(self) -> "Follower":
        return self

    def __exit__(self, *failure: object) -> None:
        self.kill()
        self._exits.close()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    @contextmanager
    def frozen(self) -> Iterator[None]:
        children.pause(self.process.pid)
        try:
            yield
        finally:
            children.resume(self.process.pid)

    @property
    def errors(self) -> str:
        return (self._directory / "errors").read_text()

    def lines(self) -> list[dict[str, Any]]:
        return [*map(json.loads, (self._directory / "out").read_text().split("\n")[:-1])]

    def wait_for(self, state: str) -> dict[str, Any]:
        """Wait for a new line with this state, and return it."""
        seen = len(self.lines())

        def matching() -> list[dict[str, Any]]:
            assert self.process.poll() is None, self.errors
            return [line for line in self.lines()[seen:] if line.get("state") == state]

        wait_for(matching, 0.1)
        return matching()[0]

    def catch_up(self) -> None:
        """Wait until the reported lag implies that all earlier writes have arrived."""
        started_at = time.monotonic()

        def is_covered() -> bool:
            # The line after the next one is certain to be computed after this moment.
            elapsed_ms = 1000 * (time.monotonic() - started_at)
            self.wait_for("following")
            lag_ms = self.wait_for("following")["lag_ms"]
            return lag_ms is not None and lag_ms < elapsed_ms

        wait_for(is_covered)

    def result(self) -> Result:
        """Wait for the follower to exit."""
        code = self.process.wait(PATIENCE_S)
        result = Result(code, (self._directory / "out").read_text(), self.errors)
        assert "cret" not in result.out + result.err
        return result

    def finish(self) -> dict[str, Any]:
        """Run `--finish`, and check that both commands succeed."""
        finished = run_import(self._target, "--finish", "--timeout", 200)
        assert finished.code == 0, (finished, self.errors)
        last = json.loads(self.result().must().out.splitlines()[-1])
        assert last == {"command": "import", "ok": True, "error": None}
        return finished.document
