"""`pytest --redis-faults` on small projects whose tests don't mention faults."""

import re
import shlex
from typing import Final

import pytest
import redis

pytest_plugins = ["pytester"]
pytestmark = pytest.mark.slow
needs_default_retries = pytest.mark.skipif(
    redis.__version__.startswith("5."), reason="redis-py 5 doesn't resend commands by default"
)

APPLICATION: Final = """
import contextlib, time, uuid
import redis

def charge(client):
    def body(pipe):
        balance = int(pipe.get("balance"))
        pipe.multi()
        pipe.set("balance", balance - 30)
    client.transaction(body, "balance")

def charge_once(client):
    operation = uuid.uuid4().hex
    def body(pipe):
        if not pipe.exists(operation):
            balance = int(pipe.get("balance"))
            pipe.multi()
            pipe.set("balance", balance - 30).set(operation, 1)
    client.transaction(body, "balance")

def report(client):
    with client.lock("report"):
        return "done"

def report_with_token(client):
    lock, token = client.lock("report", timeout=60), uuid.uuid4().hex.encode()
    while not (lock.acquire(blocking=False, token=token) or client.get("report") == token):
        time.sleep(0.1)
    with contextlib.suppress(redis.exceptions.LockNotOwnedError):
        lock.do_release(token)
    return "done"

def claim(client):
    if not client.set("lock", 1, nx=True):
        raise TimeoutError("the lock is taken")

def count(client):
    return client.incr("n")

def count_if_possible(client):
    with contextlib.suppress(redis.ConnectionError):
        return client.incr("n")

def add_with_scripts(client):
    sources = [f"return redis.call('INCRBY', KEYS[1], {each})" for each in range(1, 5)]
    return [client.register_script(each)(["n"]) for each in sources]

def drain(client):
    return list(iter(lambda: client.lmove("jobs", "working"), None))

async def count_async(client):
    return await client.incr("n")

async def push_async(client):
    return await client.pipeline().rpush("a", 1).rpush("b", 1).execute()

async def take_async(client):
    return await client.blpop("jobs")
"""


def run(pytester: pytest.Pytester, tests: str, *options: str) -> pytest.RunResult:
    pytester.makepyfile(app=APPLICATION, test_app=f"import os, app, pytest, redis\n{tests}")
    return pytester.runpytest_subprocess("--strict-markers", *options)


def findings(result: pytest.RunResult) -> list[tuple[str, ...]]:
    summary = str(result.stdout).partition("= Redis faults =")[2].partition("Observed:")[0]
    return re.findall(r"(.+) after a lost reply to (\w+) at \S+ in (\S+)", summary)


LIBRARY_TESTS: Final = """
import rq

@pytest.mark.parametrize("charge", [app.charge, app.charge_once])
def test_charge(redis_client, charge):
    redis_client.set("balance", 100)
    charge(redis_client)
    assert redis_client.get("balance") == b"70"

@pytest.mark.parametrize("report", [app.report, app.report_with_token])
def test_report(redis_client, report):
    assert report(redis_client) == "done"
    assert not redis_client.exists("report")

def test_claim(redis_client):
    app.claim(redis_client)

def test_enqueue(redis_client):
    queue = rq.Queue(connection=redis_client)
    queue.enqueue("os.getpid")
    assert len(queue) == 1
"""


@pytest.mark.posix  # RQ requires fork.
@needs_default_retries
def test_finds_and_replays_library_bugs_but_not_corrected_code(pytester: pytest.Pytester) -> None:
    result = run(pytester, LIBRARY_TESTS, "--redis-faults")
    assert findings(result) == [
        ("WRONG RESULT", "EXEC", "charge"),
        ("HANG", "SET", "report"),
        ("WRONG ERROR", "EVALSHA", "report"),
        ("WRONG ERROR", "SET", "claim"),
        ("WRONG RESULT", "EXEC", "test_enqueue"),
    ]
    result.assert_outcomes(passed=2, failed=4)
    result.stdout.fnmatch_lines(["*code*client.transaction(body*", "*fix*WatchError*"])
    result.stdout.fnmatch_lines(["*fix*The first attempt acquired the lock*"])
    replay = re.findall(r"replay +pytest (.*)", str(result.stdout))[0]
    pytester.runpytest_subprocess(*shlex.split(replay)).stdout.fnmatch_lines(["E*b'40' == b'70'"])


@needs_default_retries
def test_finds_bugs_on_an_emulated_server(pytester: pytest.Pytester) -> None:
    tests = "def test_count(redis_client):\n    assert app.count(redis_client) == 1"
    result = run(pytester, tests, "--redis-faults", "--redis-options=emulate='redis-6.2 -config'")
    assert findings(result) == [("WRONG RESULT", "INCRBY", "count")]
    replay = shlex.split(re.findall(r"replay +pytest (.*)", str(result.stdout))[0])
    assert "--redis-options=emulate='redis-6.2 -config'" in replay


CLUSTER_TESTS: Final = """
def test_count(redis_cluster):
    assert app.count(redis_cluster) == 1

@pytest.mark.asyncio
async def test_count_async(async_redis_client):
    assert await app.count_async(async_redis_client) == 1

class TestInClass:
    @pytest.mark.asyncio
    async def test_pipeline(self, async_redis_cluster):
        assert await app.push_async(async_redis_cluster) == [1, 1]
"""


@needs_default_retries
def test_finds_source_lines_of_cluster_and_asyncio_clients(pytester: pytest.Pytester) -> None:
    options = "--redis-cluster-replicas=0", "--redis-cluster-node-timeout=60000"
    result = run(pytester, CLUSTER_TESTS, "--redis-faults", *options)
    assert [each[2] for each in findings(result)] == ["count", "count_async", "push_async"]


STATEFUL_TESTS: Final = """
import unittest
runs = []

@pytest.fixture(scope="module")
def client():
    client = redis.Redis(port=int(os.environ["REDIS_URL"].rpartition(":")[2]), db=3)
    client.set("n", 10, ex=1000)
    yield client
    raise RuntimeError("teardown")

@pytest.mark.accept_redis_finding("incrby", reason="approximate")
def test_accepted(client):
    assert app.count(client) == 11

def test_unrepeatable(client):
    runs.append(app.count_if_possible(client))
    assert runs == [12]

def test_sees_data_of_first_runs(client):
    assert client.get("n") == b"12" and client.ttl("n") > 0

class Case(unittest.TestCase):
    def setUp(self):
        self.client = redis.from_url(os.environ["REDIS_URL"])
        self.client.set("balance", 130)
        app.charge(self.client)

    @pytest.mark.accept_redis_finding("SET")
    def test_charge(self):
        app.charge(self.client)
        self.assertEqual(self.client.get("balance"), b"70")
"""


@needs_default_retries
def test_reruns_preserve_data_and_fixtures_and_honor_marker(pytester: pytest.Pytester) -> None:
    result = run(pytester, STATEFUL_TESTS, "--redis-faults", "--clustrio-port=0")
    result.assert_outcomes(passed=3, failed=1, errors=1)
    result.stdout.fnmatch_lines(
        [
            "*Case::test_charge --clustrio-port=0 --redis-faults-replay=EXEC:1",
            "Observed: 1. Suspected: 0. Accepted: 1. Faults tried: 3.",
            "*::test_unrepeatable",
        ]
    )


TESTS_WITHOUT_RETRIES: Final = """
@pytest.mark.parametrize("count", [app.count, app.count_if_possible])
def test_count(redis_server, count):
    client = redis.from_url(redis_server.url)
    assert [count(client) for _ in range(4)] == [1, 2, 3, 4]
"""


def test_raised_and_handled_connection_errors_are_not_findings(pytester: pytest.Pytester) -> None:
    result = run(pytester, TESTS_WITHOUT_RETRIES, "--redis-faults")
    assert result.ret == 0
    result.stdout.fnmatch_lines(
        ["* 2 raised a connection error", "* 3 handled*", "The client never retried*", "*limit: 2"]
    )


HANGING_TESTS: Final = """
from concurrent.futures import ThreadPoolExecutor

@pytest.fixture
def anyio_backend():
    return "asyncio"

@pytest.mark.PLUGIN
async def test_take(async_redis_client):
    await async_redis_client.rpush("jobs", 1)
    assert await app.take_async(async_redis_client)

def test_thread(redis_client):
    with ThreadPoolExecutor() as pool:
        assert pool.submit(app.report, redis_client).result() == "done"
"""


@pytest.mark.nightly
@pytest.mark.posix  # Windows can't interrupt a blocking call.
@pytest.mark.parametrize("plugin", ["asyncio", "anyio"])
def test_hung_tasks_and_threads_are_ended(pytester: pytest.Pytester, plugin: str) -> None:
    result = run(pytester, HANGING_TESTS.replace("PLUGIN", plugin), "--redis-faults")
    assert findings(result)[:2] == [("HANG", "BLPOP", "take_async"), ("HANG", "SET", "report")]
    result.assert_outcomes(failed=2, warnings=0)


REPEATED_TESTS: Final = """
@pytest.mark.accept_redis_finding
def test_accepted(redis_client):
    app.claim(redis_client)

@pytest.mark.parametrize("repeat", range(4))
class TestRepeatedly:
    def test_claim(self, redis_client, repeat):
        app.claim(redis_client)

    def test_count(self, redis_client, repeat):
        assert app.count(redis_client) == 1

    @pytest.mark.parametrize("charge", [app.charge, app.charge_once])
    def test_charge(self, redis_client, charge, repeat):
        redis_client.set("balance", 100)
        charge(redis_client)
        assert redis_client.get("balance") == b"70"
"""


@pytest.mark.parametrize("workers", [2, pytest.param(4, marks=pytest.mark.nightly)])
@needs_default_retries
def test_xdist_reports_the_same_findings_as_one_process(
    pytester: pytest.Pytester, workers: int
) -> None:
    def summary(result: pytest.RunResult) -> list[str]:
        result.assert_outcomes(passed=15, failed=2)
        assert result.ret == pytest.ExitCode.TESTS_FAILED
        return str(result.stdout).partition("= Redis faults =")[2].splitlines()[1:-1]

    serial = summary(run(pytester, REPEATED_TESTS, "--redis-faults"))
    assert any("Observed: 2. Suspected: 0. Accepted: 1." in line for line in serial)
    assert summary(pytester.runpytest_subprocess("--redis-faults", f"-n{workers}")) == serial


PLAIN_TESTS: Final = """
import socket, sys

@pytest.mark.accept_redis_finding
def test_plain(redis_client):
    assert app.count(redis_client) == 1
    assert "sendall" not in vars(socket.socket)
    assert "clustrio.tools.pytest_cluster.lost_replies.runner" not in sys.modules
"""


def test_nothing_is_loaded_or_patched_without_the_option(pytester: pytest.Pytester) -> None:
    run(pytester, PLAIN_TESTS).assert_outcomes(passed=1)


QUEUE_TESTS: Final = """
def test_drain(redis_client):
    jobs = [b"x" * 50 + b"1", b"x" * 50 + b"2"]
    redis_client.rpush("jobs", *jobs, jobs[1])
    assert app.drain(redis_client) == [*jobs, jobs[1]]

def test_count(redis_server):
    assert app.count(redis.from_url(redis_server.url)) == 1
"""


@needs_default_retries
def test_report_explains_stranded_item_and_lists_unretried_lines(pytester: pytest.Pytester) -> None:
    result = run(pytester, QUEUE_TESTS, "--redis-faults")
    text = " ".join(str(result.stdout).split())
    assert "is still in the destination list" in text
    assert "At index 0 diff" in text
    assert re.findall(r"Not retried: (\w+) at app.py", text) == ["INCRBY"]


@needs_default_retries
def test_only_three_findings_per_cause_are_explained(pytester: pytest.Pytester) -> None:
    # Each script counts separately, although one line runs them all.
    tests = "def test_add(redis_client): assert app.add_with_scripts(redis_client) == [1, 3, 6, 10]"
    result = run(pytester, tests, "--redis-faults", "-rN")
    assert len(findings(result)) == 4
    assert str(result.stdout).count("  replay  ") == 3


WORKER_TESTS: Final = """
import multiprocessing, time, unittest

class Case(unittest.TestCase):
    def test_count(self):
        worker = multiprocessing.Process(target=time.sleep, args=(600,), daemon=True)
        worker.start()
        app.count(redis.from_url(os.environ["REDIS_URL"]))
        worker.kill()
        worker.join()

def test_no_worker_is_left():
    assert not multiprocessing.active_children()
"""


def test_failed_unittest_rerun_leaves_no_processes(pytester: pytest.Pytester) -> None:
    run(pytester, WORKER_TESTS, "--redis-faults", "--clustrio-port=0").assert_outcomes(passed=2)
