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
from clustrio.tools.common.wire import RespConnection, connect
from clustrio.tools.dev.server_process import ServerProcess
from clustrio.tools.local.cluster import LocalCluster

from ....support.admin_commands import Result, environment, run_admin
from ....support.forked import start_command
from ....support.waiting import GENEROUS_TIMEOUT_S, wait_for

Deployment = ServerProcess | LocalCluster
Command = Sequence[Any]
MIGRATION_GUIDE_PATH: Final = (
    Path(__file__).resolve().parents[4] / "docs/pages/compare/migration.md"
)
#: It has to be escaped in a URL.
PASSWORD: Final = "se@cret"
#: Generous, so that a busy machine doesn't cause a reconnection.
LONG_TIMEOUT_OPTIONS: Final = ("--connect-timeout", 100)
_KEY_TYPE_CODES: Final = "sssssnhlezxp"
_SHORT_TTL_MS: Final = 300
_LONG_TTL_MS: Final = 10**8
_READ_COMMAND_BY_TYPE: Final = {
    b"string": "GET KEY",
    b"list": "LRANGE KEY 0 -1",
    b"set": "SMEMBERS KEY",
    b"zset": "ZRANGE KEY 0 -1 WITHSCORES",
    b"hash": "HGETALL KEY",
    b"stream": "XINFO STREAM KEY FULL COUNT 0",
}


def ports_of(deployment: Deployment) -> list[int]:
    if isinstance(deployment, ServerProcess):
        return [deployment.port]
    return [node.port for node in deployment.nodes if node.is_up]


def address_of(deployment: Deployment) -> str:
    return f"127.0.0.1:{ports_of(deployment)[0]}"


def pipeline(port: int, commands: Sequence[Command], database: int = 0) -> list[Any]:
    """Run commands on one node, and return the replies, including errors."""
    with closing(RespConnection(connect("127.0.0.1", port, GENEROUS_TIMEOUT_S))) as wire:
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


def primary_ports(deployment: Deployment) -> list[int]:
    return [port for port in ports_of(deployment) if pipeline(port, [["ROLE"]])[0][0] == b"master"]


def broadcast(deployment: Deployment, commands: Sequence[Command]) -> None:
    """Send commands to every primary. In a cluster, all but the owner of a key reject them."""
    for port in primary_ports(deployment):
        pipeline(port, commands)


def importer_acl_rules() -> list[str]:
    """Return the ACL rules that the migration guide lists for the source's user."""
    found = re.search(
        r"ACL SETUSER importer on >PASSWORD ([^`]*)```", MIGRATION_GUIDE_PATH.read_text()
    )
    assert found
    return ["on", f">{PASSWORD}", *found[1].split()]


def source_url(deployment: Deployment, *more_rules: str, port: int | None = None) -> str:
    """Create the user that the migration guide describes, and return a URL for it."""
    rules = ["reset", *importer_acl_rules(), *more_rules]
    for each in ports_of(deployment):
        assert pipeline(each, [["ACL", "SETUSER", "importer", *rules]]) == [b"OK"]
    return f"redis://importer:se%40cret@127.0.0.1:{port or ports_of(deployment)[0]}"


# --- writes ---------------------------------------------------------------------------------------


def _possible_writes(number: int, rng: random.Random) -> list[list[Command]]:
    """Return the possible changes to a key. The first one creates it."""
    kind = _KEY_TYPE_CODES[number % len(_KEY_TYPE_CODES)]
    n = rng.randrange(20)
    group = number // (2 * len(_KEY_TYPE_CODES))
    key = f"{{{group}}}{kind}:{number}"
    # A key of the same type in the same slot.
    other_number = number + len(_KEY_TYPE_CODES) * (1 - number // len(_KEY_TYPE_CODES) % 2 * 2)
    other = f"{{{group}}}{kind}:{other_number}"
    members = [f"m{n + each}" for each in range(10)]
    ttl_ms = rng.choice((_SHORT_TTL_MS, _LONG_TTL_MS))
    choices: list[list[Command]]
    match kind:
        case "s":
            choices = [[("SET", key, rng.randbytes(100))], [("SET", key, n, "PX", ttl_ms)]]
            choices += [[("APPEND", key, n)], [("RENAME", key, other)], [("PERSIST", key)]]
        case "n":
            choices = [[("INCR", key)], [("MULTI",), ("DECR", key), ("INCR", other), ("EXEC",)]]
            choices += [[("EVAL", "redis.call('incr', KEYS[1])", 1, key)], [("DEL", key, other)]]
        case "h":
            choices = [
                [("HSET", key, *members)],
                [("HPEXPIRE", key, ttl_ms, "FIELDS", 2, *members[:2])],
            ]
        case "l":
            choices = [[("RPUSH", key, *members)], [("LMOVE", key, other, "LEFT", "RIGHT")]]
            choices += [[("PEXPIRE", key, ttl_ms)]]
        case "e":
            choices = [
                [("SADD", key, *members)],
                [("SPOP", key)],
                [("SUNIONSTORE", key, key, other)],
            ]
        case "z":
            scored = [part for member in members for part in (rng.random(), member)]
            choices = [[("ZADD", key, *scored)], [("ZPOPMIN", key)]]
        case "x":
            choices = [[("XADD", key, "*", "a", n), ("XGROUP", "CREATE", key, "g", 0)]]
            choices += [[("XREADGROUP", "GROUP", "g", n, "STREAMS", key, ">")]]
            choices += [[("XAUTOCLAIM", key, "g", n, 0, 0)], [("XGROUP", "CREATE", key, n, "$")]]
        case _:
            choices = [[("PFADD", key, *members)], [("PFCOUNT", key)]]
    return choices


def populate(deployment: Deployment, keys: int) -> None:
    """Create keys of all core types."""
    rng = random.Random(keys)
    broadcast(
        deployment, [each for number in range(keys) for each in _possible_writes(number, rng)[0]]
    )


def write_randomly(deployment: Deployment, keys: int, count: int, rng: random.Random) -> None:
    """Make random changes to the keys of `populate()`."""
    choices = (rng.choice(_possible_writes(rng.randrange(keys), rng)) for _ in range(count))
    broadcast(deployment, [command for choice in choices for command in choice])


@contextmanager
def background_writes(
    deployment: Deployment, keys: int, seed: int, per_second: int = 300
) -> Iterator[None]:
    """Make random changes in the background."""
    stopped = threading.Event()
    rng = random.Random(seed)

    def write() -> None:
        while not stopped.wait(0.1):
            # The test may have killed a node.
            with suppress(OSError):
                write_randomly(deployment, keys, per_second // 10, rng)

    thread = threading.Thread(target=write)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()


# --- comparison -----------------------------------------------------------------------------------


def _pairs_to_dict(items: list[Any]) -> dict[Any, Any]:
    return dict(zip(items[::2], items[1::2], strict=True))


def _normalize_value(kind: bytes, reply: Any) -> Any:
    if kind == b"set":
        return set(reply)
    if kind == b"zset":
        return {member: float(score) for member, score in _pairs_to_dict(reply).items()}
    if kind == b"hash":
        return _pairs_to_dict(reply)
    if kind == b"stream":
        stream = _pairs_to_dict(reply)
        groups = {
            group[b"name"]: (
                group[b"last-delivered-id"],
                [row[:4] for row in group[b"pending"]],
                sorted(_pairs_to_dict(consumer)[b"name"] for consumer in group[b"consumers"]),
            )
            for group in map(_pairs_to_dict, stream[b"groups"])
        }
        return stream[b"entries"], stream[b"last-generated-id"], groups
    return reply


def dump_contents(deployment: Deployment) -> dict[object, object]:
    """Return all values, TTLs, field TTLs, consumer groups and function libraries."""
    found: dict[object, object] = {}
    for port in primary_ports(deployment):
        info, libraries = pipeline(port, [("INFO", "keyspace"), ("FUNCTION", "LIST", "WITHCODE")])
        codes = sorted(_pairs_to_dict(library)[b"library_code"] for library in libraries)
        assert found.setdefault("libraries", codes) == codes
        for database in map(int, re.findall(rb"db(\d+):", info)):
            (keys,) = pipeline(port, [("KEYS", "*")], database)
            kinds = pipeline(port, [("TYPE", key) for key in keys], database)
            # A hash disappears when its last field is found to have expired.
            live = [(key, kind) for key, kind in zip(keys, kinds, strict=True) if kind != b"none"]
            reads = [
                [key if part == "KEY" else part for part in _READ_COMMAND_BY_TYPE[kind].split()]
                for key, kind in live
            ]
            values = pipeline(port, reads, database)
            ttls = pipeline(port, [("PEXPIRETIME", key) for key, _ in live], database)
            hashes = {}
            for (key, kind), value, ttl in zip(live, values, ttls, strict=True):
                if value != []:
                    found[database, key] = kind, _normalize_value(kind, value), ttl
                if value and kind == b"hash":
                    hashes[key] = value[::2]
            reads = [["HPEXPIRETIME", k, "FIELDS", len(each), *each] for k, each in hashes.items()]
            for key, field_expiries in zip(hashes, pipeline(port, reads, database), strict=True):
                for field, expire_at_ms in (
                    zip(hashes[key], field_expiries, strict=True)
                    if type(field_expiries) is list
                    else ()
                ):
                    if expire_at_ms != -1:
                        found[database, key, field] = expire_at_ms
    return found


def assert_same_contents(source: Deployment, target: Deployment) -> None:
    """Compare two sides that no longer change, once the short TTLs have expired."""
    expired_at = time.monotonic() + 2 * _SHORT_TTL_MS / 1000
    wait_for(lambda: time.monotonic() > expired_at)
    ours, theirs = dump_contents(source), dump_contents(target)
    different = [key for key in ours.keys() | theirs.keys() if ours.get(key) != theirs.get(key)]
    assert [(key, ours.get(key), theirs.get(key)) for key in different[:5]] == []


# --- the command ----------------------------------------------------------------------------------


def run_import(target: Deployment | str, *options: object) -> Result:
    address = target if isinstance(target, str) else address_of(target)
    return run_admin("import", address, "--json", *LONG_TIMEOUT_OPTIONS, *options)


def error_kind_of(result: Result) -> str:
    """Return the kind of error with which a command ended."""
    error = json.loads(result.assert_exit_code(1).out.splitlines()[-1])["error"]
    assert error.keys() == {"kind", "text", "next"}
    return str(error["kind"])


class ImportFollower:
    """A running `--follow --json`."""

    def __init__(self, target: Deployment | str, source: str, *options: object) -> None:
        address = target if isinstance(target, str) else address_of(target)
        arguments = ["cluster", "import", address, "--from", source, "--follow", "--json"]
        self._arguments = [*arguments, *map(str, (*LONG_TIMEOUT_OPTIONS, *options))]
        self._target = address
        self._exit_stack = ExitStack()
        self._directory = Path(self._exit_stack.enter_context(TemporaryDirectory()))
        self.start()

    def start(self) -> None:
        with (
            open(os.devnull, "rb") as nothing,
            (self._directory / "out").open("wb") as out,
            (self._directory / "errors").open("wb") as errors,
        ):
            self.process = start_command(self._arguments, environment(), (nothing, out, errors))

    def __enter__(self) -> ImportFollower:
        return self

    def __exit__(self, *failure: object) -> None:
        self.kill()
        self._exit_stack.close()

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
        code = self.process.wait(GENEROUS_TIMEOUT_S)
        result = Result(code, (self._directory / "out").read_text(), self.errors)
        assert "cret" not in result.out + result.err
        return result

    def finish(self) -> dict[str, Any]:
        """Run `--finish`, and check that both commands succeed."""
        finished = run_import(self._target, "--finish", "--timeout", 200)
        assert finished.code == 0, (finished, self.errors)
        last = json.loads(self.result().assert_exit_code().out.splitlines()[-1])
        assert last == {"command": "import", "ok": True, "error": None}
        return finished.document
