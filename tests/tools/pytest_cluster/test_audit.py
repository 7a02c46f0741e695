"""`pytest --redis-faults` reports each kind of mistake, and is silent about its correction."""

import re
import shlex
from typing import Final

import pytest

from clustrio import Server
from clustrio.tools.local.ports import reserve_port

from .test_lost_replies import needs_default_retries

pytest_plugins = ["pytester"]
pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _few_plugins(monkeypatch: pytest.MonkeyPatch) -> None:
    """Halve the time that pytest takes to start."""
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv(
        "PYTEST_PLUGINS", "clustrio.tools.pytest_cluster.plugin,pytest_asyncio.plugin,xdist.plugin"
    )


#: The synchronous version is derived from this one. Each function returns True if it has worked.
EXAMPLES: Final = """
import hashlib, redis

SCRIPT = "return redis.call('SET', KEYS[1], redis.call('GET', KEYS[1]) + 1)"

async def _increment(r):
    value = int(await r.get("n"))
    return await r.set("n", value + 1)

async def race(r):
    value = int(await r.get("n"))
    return await r.set("n", value + 1)

async def race_after_lock(r):
    async with r.lock("lock"):
        value = int(await r.get("n"))
    return await r.set("n", value + 1)

async def race_before_watch(r):
    value = int(await r.get("n"))
    async def write(pipe):
        pipe.multi()
        pipe.set("n", value + 1)
    return await r.transaction(write, "n")

async def race_on_limit(r):
    return await r.llen("jobs") < 5 and await r.rpush("jobs", "b")

async def race_on_hash(r):
    await r.hset("account", "n", 1)
    account = await r.hgetall("account")
    return await r.hset("account", "n", int(account[b"n"]) + 1) == 0

async def race_on_json(r):
    await r.execute_command("JSON.SET", "document", ".", "1")
    return await _update(r, ["JSON.GET", "document"], ["JSON.SET", "document", ".", "2"])

async def race_on_many(r):
    (value,) = await r.mget("n")
    return await r.mset({"n": int(value) + 1})

async def race_on_members(r):
    await r.sadd("set", "a")
    return await r.smembers("set") and await r.delete("set")

async def race_on_peek(r):
    return await r.lindex("jobs", 0) and await r.lpop("jobs")

async def _update(r, read, write):
    return await r.execute_command(*read) and await r.execute_command(*write)

async def _call(method, *args):
    return await method(*args)

async def _query(*args):
    return await _call(*args)

async def _repository(*args):
    return await _query(*args)

async def race_through_helpers(r):
    value = int(await _repository(r.get, "n"))
    return await _repository(r.set, "n", value + 1)

async def race_through_library(r):
    value = int(await _library["call"](6, r.get, "n"))
    return await _library["call"](6, r.set, "n", value + 1)

_library = {"__name__": "backend"}
exec(compile('''
async def call(depth, method, *args):
    return await (call(depth - 1, method, *args) if depth else method(*args))
''', "/site-packages/backend.py", "exec"), _library)

async def hash_fill(r):
    return await r.hgetall("profile") or await r.hset("profile", "name", "Ada")

async def saved_object(r):
    await r.hset("job", mapping={"state": "new", "ttl": 5})
    return await r.hgetall("job") and not await r.hset("job", mapping={"state": "done", "ttl": 5})

async def under_lock(r):
    async with r.lock("lock", timeout=600):
        return await _increment(r)

async def under_own_lock(r):
    if await r.set("lock", 1, nx=True, ex=600) and await _increment(r):
        return await r.unlink("lock")

async def race_with_idempotency_key(r):
    await r.hset("account", "n", 1)
    if await r.set("request:1", 1, nx=True, ex=600):
        value = int(await r.hget("account", "n"))
        return await r.hset("account", "n", value + 1) == 0

async def cache_fill(r):
    return await r.get("page") or await r.set("page", "text", ex=600)

async def atomic_batches(r):
    await r.rpush("jobs", "b")
    for _ in range(2):
        await r.pipeline(transaction=True).lrange("jobs", 0, 0).ltrim("jobs", 1, -1).execute()
    return True

async def writes_before_reads(r):
    return [await r.incr("n") and await r.get("n") for _ in range(2)]

async def recorded_removal(r):
    return await r.lrem("jobs", 1, "a") and await r.hset("canceled", "a", "today")

async def ttl_gap(r):
    return await r.setnx("code", 1) and await r.expire("code", 600)

async def ttl_refresh(r):
    return await r.set("code", 1, nx=True, ex=600) and await r.expire("code", 900)

async def ttl_in_transaction(r):
    return await r.pipeline(transaction=True).incr("hits").expire("hits", 600).execute()

async def lost_item(r):
    job = await r.lpop("jobs")
    return await r.zadd("{jobs}:working", {job: 1})

async def moved_item(r):
    return await r.lmove("jobs", "{jobs}:working")

async def item_in_another_collection(r):
    await r.sadd("all", "a")
    return await r.rpush("{jobs}:working", await r.lpop("jobs"))

async def noscript(r):
    return await r.evalsha(hashlib.sha1(SCRIPT.encode()).hexdigest(), 1, "n")

async def registered_script(r):
    return await r.register_script(SCRIPT)(["n"])

async def conflict(r):
    amounts = [1]
    async def add(pipe):
        value = int(await pipe.get("n"))
        pipe.multi()
        pipe.set("n", value + (amounts.pop() if amounts else 0))
    await r.transaction(add, "n")
    return await r.get("n") != b"1"

async def conflict_without_retry(r):
    async with r.pipeline() as pipe:
        await pipe.watch("n")
        pipe.multi()
        return await pipe.set("n", 2).execute()

async def watch_loop(r):
    async with r.pipeline() as pipe:
        while True:
            try:
                await pipe.watch("n")
                value = int(await pipe.get("n"))
                pipe.multi()
                return await pipe.set("n", value + 1).execute()
            except redis.WatchError:
                continue

async def cluster_command(r):
    return await r.mget("n", "other")

async def cluster_transaction(r):
    return await r.pipeline(transaction=True).set("a", 1).set("b", 1).execute()

async def cluster_pipeline(r):
    return await r.pipeline().set("{a}1", 1).set("{a}2", 1).execute()

async def cluster_script(r):
    return await r.eval("return redis.call('GET', 'n')", 1, "other")

async def hash_tags(r):
    return await r.mget("n", "{n}:other") and await r.delete("n", "other")
"""
CORRECT_EXAMPLES: Final = """
    under_lock under_own_lock cache_fill atomic_batches writes_before_reads recorded_removal
    ttl_refresh ttl_in_transaction moved_item item_in_another_collection registered_script
    watch_loop hash_fill saved_object hash_tags
"""
EXAMPLE_TESTS: Final = """
import inspect, os, app, pytest, redis.asyncio

@pytest.fixture(scope="session")
def admin():
    client = redis.from_url(os.environ["REDIS_URL"])
    client.script_load(app.SCRIPT)
    return client

@pytest.mark.asyncio
@pytest.mark.parametrize("name", [each for each in dir(app) if each[0] != "_" and
    inspect.isfunction(getattr(app, each))])
async def test_example(admin, name):
    admin.pipeline().flushall().set("n", 1).rpush("jobs", "a").execute()
    async with redis.asyncio.from_url(os.environ["REDIS_URL"]) as client:
        assert await getattr(app, name)(client)
"""


@pytest.mark.parametrize("client", ["synchronous", "asyncio"])
def test_only_wrong_examples_are_reported(pytester: pytest.Pytester, client: str) -> None:
    removed = r"async |await |@pytest.mark.asyncio|\.asyncio" if client == "synchronous" else ""
    pytester.makepyfile(
        app=re.sub(removed, "", EXAMPLES), test_app=re.sub(removed, "", EXAMPLE_TESTS)
    )
    result = pytester.runpytest_subprocess("--clustrio-port=0", "--redis-faults", "-v")
    output = str(result.stdout)
    assert re.findall(r"^(Observed|Suspected): (.*) at app.py:\d+ in (\w+)", output, re.M) == [
        ("Observed", "WRONG RESULT after a CONFLICT in EXEC", "conflict"),
        ("Suspected", "NOT RETRIED after a CONFLICT in EXEC", "conflict_without_retry"),
        ("Suspected", "LOST ITEM", "lost_item"),
        ("Observed", "WRONG ERROR after NOSCRIPT for EVALSHA", "noscript"),
        ("Suspected", "RACE", "race"),
        ("Suspected", "RACE", "race_after_lock"),
        ("Suspected", "RACE", "race_before_watch"),
        ("Suspected", "RACE", "race_on_hash"),
        ("Suspected", "RACE", "_update"),  # Called by race_on_json.
        ("Suspected", "RACE", "race_on_limit"),
        ("Suspected", "RACE", "race_on_many"),
        ("Suspected", "RACE", "race_on_members"),
        ("Suspected", "RACE", "race_on_peek"),
        ("Suspected", "RACE", "race_through_helpers"),
        ("Suspected", "RACE", "race_through_library"),
        ("Suspected", "RACE", "race_with_idempotency_key"),
        ("Suspected", "TTL GAP", "ttl_gap"),
    ]
    result.assert_outcomes(failed=2, passed=34)
    for name in CORRECT_EXAMPLES.split():
        assert re.search(rf"\[{name}\] ~*PASSED", output)
    inventory = output.partition("4 lines wouldn't work on a cluster")[2].partition("one-slot")[0]
    assert {*re.findall(r"app.py:\d+ in (\w+)", inventory)} == {
        "cluster_command",
        "cluster_transaction",
        "cluster_pipeline",
        "cluster_script",
    }
    result.stdout.fnmatch_lines(
        [
            "RACE at *",
            "*first*GET n",
            "*line 10: value = *",
            "*suppose*",
            "*second*SET n 2",
            "*INCRBY*",
        ]
    )
    replay = re.findall(r"replay +pytest (.*)", output)[client == "asyncio"]
    replayed = pytester.runpytest_subprocess(*shlex.split(replay))
    replayed.stdout.fnmatch_lines(["E*NoScriptError*" if client == "asyncio" else "E*assert False"])


APPLICATION: Final = """
def store(client):
    client.set("code", 1)
    client.expire("code", 600)

async def store_async(client):
    await client.set("code", 1)
    await client.expire("code", 600)

def remove(client):
    return client.delete("code")

def double(client):
    client.set("n", 2 * int(client.get("n")))

def read(client, resource):
    client.get("n")
"""
FAKEREDIS_TESTS: Final = """
import asyncio, threading, weakref, app, fakeredis, pytest, redis
from conftest import server, shared

def test_new_clients_have_separate_data():
    first, second = fakeredis.FakeRedis(), fakeredis.FakeStrictRedis()
    assert not first.keys()
    app.store(first)
    assert not second.keys()
    assert app.remove(first) == 1

def test_asyncio(client=fakeredis.FakeAsyncRedis.from_url("redis://cache/1")):
    for _ in range(2):
        asyncio.run(app.store_async(client))

def test_internals():
    shared.set("key", 1)
    with shared.pubsub() as second_connection:
        second_connection.subscribe("news")
        assert b"key" in server.dbs[0] and shared.ping()

def test_outage():
    client = fakeredis.FakeRedis(server=server, retry=None)
    server.connected = False
    with pytest.raises(redis.ConnectionError):
        client.ping()
    server.connected = True

@pytest.mark.parametrize("number", range(14))
def test_many_servers(number, clients=[]):
    clients.append(fakeredis.FakeRedis())
    assert clients[-1].incr("n") == 1
    assert sum("the server" in each.name for each in threading.enumerate()) <= 13

@pytest.mark.accept_redis_finding("race")
def test_data_of_conftest_outlasts_many_servers():
    app.double(shared)
    assert shared.get("n") == b"42"

def test_recording_does_not_delay_finalizers():
    resource = set()
    reference = weakref.ref(resource)
    app.read(shared, resource)
    del resource
    assert reference() is None

@pytest.mark.flaky
def test_flaky(runs=[]):
    runs.append(1)
    assert len(runs) == 2
"""
FAKEREDIS_CONFTEST: Final = """
import contextlib, fakeredis

server = fakeredis.FakeServer()
shared = fakeredis.FakeRedis(server=server)
shared.set("n", 21)

def pytest_runtest_protocol(item):
    if item.get_closest_marker("flaky"):
        with contextlib.suppress(AssertionError):
            item.obj()
"""


@needs_default_retries
def test_fakeredis_suite_is_tested_and_suspicions_do_not_fail_it(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(app=APPLICATION, test_app=FAKEREDIS_TESTS, conftest=FAKEREDIS_CONFTEST)
    result = pytester.runpytest_subprocess("--redis-faults")
    result.assert_outcomes(passed=21)
    assert result.ret == pytest.ExitCode.OK
    result.stdout.fnmatch_lines(
        [
            "TTL GAP * in store",
            "TTL GAP * in store_async",
            "CHANGED COUNT * DEL *",
            "*The client resent it*",
            "*Suspected: 3. Accepted: 1.*",
            "* of 21 tests passed and used Redis.*",
        ]
    )
    assert re.findall(r"tested, because it ([^:]*):\s\S*::(\w+)", str(result.stdout)) == [
        ("only passes with fakeredis itself", "test_internals"),
        ("is marked as flaky", "test_flaky"),
    ]


FIXED_PORT_TEST: Final = "import app, redis\ndef test_store(): app.store(redis.Redis(port={}))"


def test_xdist_suite_with_a_fixed_port_is_told_what_to_change(
    pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("PYTEST_XDIST_WORKER", raising=False)  # This test may run in a worker.
    reserved = reserve_port()
    reserved.release()
    pytester.makepyfile(app=APPLICATION, test_app=FIXED_PORT_TEST.format(reserved.port))
    result = pytester.runpytest_subprocess(
        f"--clustrio-port={reserved.port}", "--redis-faults", "-n1"
    )
    assert result.ret == pytest.ExitCode.NO_TESTS_COLLECTED
    result.stdout.fnmatch_lines(["*Pass -n 0*"])


def test_foreign_server_is_left_alone_and_reported_as_untested(pytester: pytest.Pytester) -> None:
    with Server() as server:
        server.client().set("precious", 1)
        pytester.makepyfile(app=APPLICATION, test_app=FIXED_PORT_TEST.format(server.port))
        result = pytester.runpytest_subprocess("--clustrio-port=0", "--redis-faults")
        assert server.client().exists("precious", "code") == 2
    assert result.ret == pytest.ExitCode.NO_TESTS_COLLECTED
    result.stdout.fnmatch_lines(["Nothing was tested, because no passing test connected to*"])
