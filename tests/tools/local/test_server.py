"""`clustrio.Server`: one server in this process."""

import shutil
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

import anyio
import pytest
import redis

from clustrio import Cache, LocalCluster, LocalServerError, PortInUseError, Server
from clustrio.tests.support.waiting import wait_for
from clustrio.tools.common.wire import CallError, LocalConnection
from clustrio.tools.local import background_gc

from ...support.platforms import IS_WINDOWS

LIBRARY: Final = "#!lua name=mine\nredis.register_function('one', function() return 1 end)"
#: Commands whose replies reveal any state left behind by earlier clients.
STATE_QUERIES: Final = (
    "INFO keyspace",
    "CONFIG GET maxmemory",
    "ACL LIST",
    "ACL LOG",
    "FUNCTION LIST",
    "FT._LIST",
    "SCRIPT EXISTS e0e1f9fabfc9d4800c877a703b823ac0578ff8db",
    "PUBSUB CHANNELS",
    "ROLE",
    "SET writable 1",
    "INFO errorstats",
)


@pytest.fixture(scope="module")
def shared() -> Iterator[Server]:
    with Server() as server:
        yield server


@pytest.fixture
def server(shared: Server) -> Server:
    shared.reset()
    return shared


def test_embedded_server_supports_cross_slot_commands_and_databases(server: Server) -> None:
    client = server.client(db=1, decode_responses=True)
    client.mset({"a": 1, "b": 2})
    client.rename("a", "c")
    transaction = client.pipeline()
    transaction.incr("b")
    transaction.get("c")
    assert transaction.execute() == [3, "1"]
    with redis.Redis.from_url(server.url) as other:
        assert other.dbsize() == 0


def test_embedded_server_supports_json_and_search(server: Server) -> None:
    with closing(LocalConnection(server.port)) as caller:
        caller.call("FT.CREATE", "i", "ON", "JSON", "SCHEMA", "$.name", "AS", "name", "TEXT")
        caller.call("JSON.SET", "p", "$", '{"name": "red apple"}')
        assert caller.call("FT.SEARCH", "i", "apple", "NOCONTENT") == [1, b"p"]


def test_embedded_server_starts_and_stops_under_asyncio() -> None:
    async def use() -> Server:
        async with Server() as server, server.async_client() as client:
            assert await client.incr("n") == 1
        return server

    assert not anyio.run(use, backend="asyncio").is_running


async def test_embedded_server_works_as_context_manager_under_trio() -> None:
    async with Server() as server:
        assert server.client().ping()


def test_embedded_server_client_url_and_reset_work_with_requirepass() -> None:
    with Server(options={"requirepass": "p@ss/word"}) as server:
        server.client().set("k", 1)
        server.reset()
        with redis.Redis.from_url(server.url) as client:
            assert client.dbsize() == 0


def test_embedded_server_directory_persists_data_and_rejects_second_server(tmp_path: Path) -> None:
    with Server(directory=tmp_path) as server:
        server.client().set("k", "v")
        with pytest.raises(LocalServerError, match=r"^another server uses .*: close it first"):
            Server(directory=tmp_path).start()
        with pytest.raises(LocalServerError, match="would delete the data"):
            server.reset()
    with server:
        assert server.client().get("k") == b"v"


def test_embedded_server_without_aof_saves_its_directory_when_it_is_closed(tmp_path: Path) -> None:
    with Server(directory=tmp_path, options={"appendonly": "no"}) as server:
        server.client().set("k", "v")
    with server:
        assert server.client().get("k") == b"v"


def test_unread_replies_evict_keys_as_on_redis() -> None:
    with Server(options={"maxmemory": "12mb", "maxmemory-policy": "allkeys-lru"}) as server:
        client = server.client()
        client.mset({f"k{number}": "x" * 10_000 for number in range(500)})
        with socket.create_connection((server.host, server.port)) as reader:
            reader.sendall(b"GET k0\r\n" * 6000)
            wait_for(lambda: client.dbsize() < 500)


def test_embedded_server_loads_existing_rdb_only_on_first_start(
    server: Server, tmp_path: Path
) -> None:
    server.client().set("n", 1)
    server.client().save()
    directory = tmp_path / ("odd 'näme" if IS_WINDOWS else 'odd" \\name')
    directory.mkdir()
    shutil.copy(server.directory / "dump.rdb", directory)
    for expected in (2, 3):
        with Server(directory) as adopting:
            assert adopting.client().incr("n") == expected


def test_embedded_server_start_raises_on_corrupt_aof(tmp_path: Path) -> None:
    Server(tmp_path).start().close()
    next(tmp_path.glob("*/*.incr.aof")).write_bytes(b"*1\r\nnonsense\r\n")
    with pytest.raises(LocalServerError, match=r"^the server cannot load the data in .*: Bad"):
        Server(tmp_path).start()


def test_embedded_server_start_raises_port_in_use_error_with_port_number() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(PortInUseError, match=f"^port {port} is already in use$"):
            Server(port=port).start()


@pytest.mark.parametrize(
    ("name", "value", "text"),
    [
        ("maxmemroy", "1mb", "invalid option maxmemroy .*: .*maxmemory"),
        ("maxmemory", "much", 'invalid option maxmemory "much"'),
        ("port", "1", "use port="),
        ("cluster-enabled", "yes", "use clustrio.LocalCluster"),
        ("extension", "missing.py", "missing.py cannot be read"),
    ],
)
def test_embedded_server_rejects_invalid_option_with_one_line_error(
    name: str, value: str, text: str
) -> None:
    with pytest.raises(LocalServerError, match=text) as caught:
        Server(options={name: value}).start()
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("name", "value", "advice"),
    [("requirepass-file", "secret", "use requirepass"), ("tls-port", "7443", "to test TLS")],
)
def test_local_cluster_rejects_unsupported_option_immediately(
    name: str, value: str, advice: str
) -> None:
    with pytest.raises(LocalServerError, match=advice):
        LocalCluster(options={name: value})


def test_server_and_local_cluster_misuse_errors_suggest_correct_call() -> None:
    with pytest.raises(LocalServerError, match=r"use clustrio.Server\(\)"):
        LocalCluster(options={"cluster-enabled": "no"})
    for unstarted in (LocalCluster(), Server()):
        with pytest.raises(LocalServerError, match=r"call start\(\)"):
            unstarted.client()


@pytest.mark.parametrize(
    ("mistake", "fix"),
    [
        (6379, r"not the port: use Server\(port=6379\)"),
        ("redis://:secret@localhost:6379", r"not an address: .*Server\(port=6379\).*from_url"),
        (Path("redis://localhost"), "not an address"),
        ("127.0.0.1:6379", "not an address"),
        ({"maxmemory": "1gb"}, "not a dict: .* use options="),
    ],
)
def test_embedded_server_rejects_first_argument_that_is_not_directory(
    mistake: Any, fix: str
) -> None:
    with pytest.raises(LocalServerError, match=fix) as caught:
        Server(mistake)
    assert "secret" not in str(caught.value)


def test_embedded_server_rejects_non_integer_port() -> None:
    with pytest.raises(LocalServerError, match="such as port=6379, not '6379'"):
        Server(port="6379")  # type: ignore[arg-type]


def test_advancing_clock_accepts_same_duration_strings_as_cache(server: Server) -> None:
    client = server.client()
    client.set("short", 1, ex=5400)
    client.set("long", 1, ex=9000)
    server.advance_clock("1h30m")
    assert client.keys() == [b"long"]
    mistake: Any
    for mistake in ("an hour", None):
        with pytest.raises(LocalServerError, match=r'is not a duration: .*"1h30m"'):
            server.advance_clock(mistake)


def test_advancing_clock_expires_keys_and_hash_fields_immediately(server: Server) -> None:
    client = server.client()
    client.mset(dict.fromkeys(map(str, range(500)), 1))
    pipeline = client.pipeline()
    for number in range(500):
        pipeline.expire(str(number), 7200 if number % 100 else 3600)
    pipeline.hset("h", mapping={"short": 1, "long": 2})
    pipeline.hexpire("h", 3600, "short")
    pipeline.execute()
    before_s = client.time()[0]
    server.advance_clock(timedelta(hours=1))
    assert client.dbsize() == 496
    assert client.hkeys("h") == [b"long"]
    assert 3000 < client.ttl("1") <= 3600
    assert client.time()[0] >= before_s + 3600
    with pytest.raises(LocalServerError, match="forward"):
        server.advance_clock(-1)


@pytest.mark.slow
def test_advancing_clock_deletes_few_expired_keys_in_large_keyspace(server: Server) -> None:
    client = server.client()
    with closing(LocalConnection(server.port)) as caller:
        caller.call("DEBUG", "POPULATE", 200_000)
    for number in range(20):
        client.expire(f"key:{number}", 3600)
    server.advance_clock(3600)
    assert client.dbsize() == 200_000 - 20


def test_advancing_clock_times_out_blpop_and_ages_pending_stream_entries(server: Server) -> None:
    client = server.client()
    client.xgroup_create("s", "g", mkstream=True)
    client.xadd("s", {"a": 1})
    client.xreadgroup("g", "lost", {"s": ">"})
    with ThreadPoolExecutor() as pool:
        popped = pool.submit(server.client(socket_timeout=60).blpop, ["list"], 3600)
        wait_for(lambda: client.info("clients")["blocked_clients"])
        server.advance_clock(3600)
        assert popped.result() is None
    assert len(client.xautoclaim("s", "g", "other", 3_600_000)[1]) == 1
    assert client.blpop(["list"], 0.01) is None


def test_advancing_clock_expires_cached_values_and_their_local_copies(server: Server) -> None:
    versions = iter(range(9))
    with Cache(server.url).blocking as cache:

        @cache.of("v:{id}", ttl="1h", local_ttl="1h")
        def version(id: int) -> int:
            return next(versions)

        wait_for(lambda: version.explain(1) == (0, "local copy"))
        server.advance_clock(timedelta(minutes=30))
        assert version(1) == 0
        server.advance_clock(timedelta(days=1))
        assert version(1) == 1


def query_server_state(server: Server) -> list[object]:
    with closing(LocalConnection(server.port)) as caller:
        assert len(bytes(caller.call("CLIENT", "LIST")).splitlines()) == 1  # type: ignore[arg-type]
        return [caller.call(*query.split()) for query in STATE_QUERIES]


@pytest.mark.parametrize(
    "commands",
    [
        ["SELECT 3", "SET k v", "EVAL return\t1 0", "SUBSCRIBE news"],
        ["CONFIG SET maxmemory 1gb"],
        ["MULTI", "CONFIG SET maxmemory 1gb", "CONFIG RESETSTAT", "EXEC"],
        ["ACL SETUSER default >secret"],
        ["FT.CREATE i SCHEMA a TEXT", "FT.ALIASADD other i"],
        ["CLIENT PAUSE 900000"],
        ["REPLICAOF 127.0.0.1 1"],
    ],
    ids=lambda commands: commands[0],
)
def test_embedded_server_reset_clears_all_state(server: Server, commands: list[str]) -> None:
    clean = query_server_state(server)
    port = server.port
    server.reset()
    with closing(LocalConnection(server.port)) as caller:
        caller.call("FUNCTION", "LOAD", LIBRARY)
        with pytest.raises(CallError, match="WRONGPASS"):
            caller.call("AUTH", "nobody", "wrong")
        for command in commands:
            caller.call(*(arg.replace("\t", " ") for arg in command.split(" ")))
        server.reset()
        assert (query_server_state(server), server.port) == (clean, port)


def test_embedded_server_reset_restores_clock_and_restarts_after_shutdown(server: Server) -> None:
    before_s = server.client().time()[0]
    server.advance_clock(timedelta(days=1))
    server.reset()
    assert server.client().time()[0] < before_s + 3600
    with closing(LocalConnection(server.port)) as caller, pytest.raises(ConnectionError):
        caller.call("SHUTDOWN")
    wait_for(lambda: not server.is_running)
    server.reset()
    assert server.client().ping()


@pytest.mark.slow
def _start_endless_script(server: Server, first: str) -> socket.socket:
    connection = socket.create_connection((server.host, server.port))
    connection.sendall(f'EVAL "{first} while true do end" 0\r\n'.encode())
    wait_for(lambda: "Slow script" in server.log())
    return connection


@pytest.mark.slow
@pytest.mark.parametrize("first", ["", "redis.call('set', 'half', 1)"])
def test_embedded_server_reset_stops_endless_lua_script(first: str) -> None:
    with Server(options={"busy-reply-threshold": 1}) as server:
        with _start_endless_script(server, first):
            server.reset()
        assert server.client().dbsize() == 0
        # After the reset, a slow script is allowed to finish again.
        slow = "local t = redis.call('time')[1] while redis.call('time')[1] - t < 2 do end return 1"
        assert first or server.client().eval(slow, 0) == 1


@pytest.mark.slow
@pytest.mark.parametrize("has_aof", [True, False])
def test_embedded_server_close_discards_writes_of_endless_lua_script(
    tmp_path: Path, *, has_aof: bool
) -> None:
    options = {"busy-reply-threshold": "1", "save": "3600 1"}
    options["appendonly"] = "yes" if has_aof else "no"
    with Server(tmp_path, options=options) as server:
        server.client().set("before", 1)
        with _start_endless_script(server, "redis.call('set', 'half', 1)"):
            if has_aof:
                server.close()
            else:
                with pytest.raises(LocalServerError, match="not saved, because a script"):
                    server.close()
    with Server(tmp_path, options=options) as server:
        assert server.client().keys() == ([b"before"] if has_aof else [])


@pytest.mark.slow
def test_unclosed_embedded_server_shuts_down_cleanly_at_program_exit(tmp_path: Path) -> None:
    program = f"""
import clustrio, os, sys, warnings
# Forking with threads causes a warning.
warnings.filterwarnings("ignore", "This process .* is multi-threaded")
kept, temporary = clustrio.Server({str(tmp_path)!r}).start(), clustrio.Server().start()
if {not IS_WINDOWS}:
    if os.fork() == 0:
        sys.exit()
    os.wait()
kept.client().set("k", "v")
print(temporary.directory.exists(), temporary.directory)
"""
    ended = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=120, check=True
    )
    existed, directory = ended.stdout.strip().split(" ", 1)
    assert (existed, Path(directory).exists(), ended.stderr) == ("True", False, "")
    with Server(tmp_path) as server:
        assert server.client().get("k") == b"v"


@pytest.mark.slow
@pytest.mark.posix
def test_forked_child_does_not_hold_servers_port_directory_or_connections(tmp_path: Path) -> None:
    program = f"""
import os, socket, clustrio
kept = clustrio.Server({str(tmp_path)!r}).start()
temporary = clustrio.Server().start()
client = socket.create_connection((temporary.host, temporary.port), timeout=60)
client.sendall(b"MULTI\\r\\n")
client.recv(99)
parent, worker = socket.socketpair()
if os.fork() == 0:
    parent.close()
    worker.send(b"!")
    worker.recv(1)
    os._exit(0)
parent.recv(1)
temporary.reset()
assert client.recv(99) == b""
temporary.advance_clock(1)
temporary.reset()
temporary.close()
port = kept.port
kept.close()
clustrio.Server({str(tmp_path)!r}, port=port).start()
"""
    subprocess.run([sys.executable, "-c", program], timeout=90, check=True)


@pytest.mark.slow
@pytest.mark.posix
def test_forked_child_does_not_keep_the_port_of_its_dead_parent(tmp_path: Path) -> None:
    program = """
import clustrio, os, sys
port = clustrio.Server(sys.argv[1]).start().port
if os.fork() == 0:
    print(port, flush=True)
    sys.stdin.read()
os._exit(0)
"""
    command = [sys.executable, "-c", program, str(tmp_path)]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe) as parent:
        assert parent.stdout is not None
        port = int(parent.stdout.readline())
        parent.wait()
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((Server.host, port)).close()


@pytest.mark.parametrize("request_text", ["MULTI", "WATCH k", "BLPOP k 0", "SUBSCRIBE k", "*2"])
def test_embedded_server_reset_only_disconnects_busy_clients(
    server: Server, request_text: str
) -> None:
    with (
        closing(LocalConnection(server.port)) as idle,
        closing(LocalConnection(server.port)) as busy,
    ):
        idle.call("PING")
        busy_id = busy.call("CLIENT", "ID")
        busy.socket.sendall(f"{request_text}\r\n".encode())
        server.reset()
        assert idle.call("CLIENT", "LIST", "ID", str(busy_id)) == b""


def test_embedded_server_reset_leaks_no_aof_writer_thread(server: Server) -> None:
    before = {*threading.enumerate()}
    client = server.client()
    client.config_set("appendonly", "yes")
    wait_for(lambda: not client.info()["aof_rewrite_in_progress"])
    server.reset()
    names = [each.name for each in {*threading.enumerate()} - before]
    assert [name for name in names if name != background_gc.THREAD_NAME] == ["clustrio: the server"]
