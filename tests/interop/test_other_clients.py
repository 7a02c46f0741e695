"""Tests for clients that have their own event loop: redis-py's asyncio client, ioredis, node-redis
and valkey-glide. Each runs in a subprocess.

All except redis-py are installed into a temporary directory once per test run. Without network
access their tests are skipped, unless CLUSTRIO_REQUIRE_CLIENTS=1, which CI sets.
"""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final, Self

import pytest

from clustrio import LocalCluster
from clustrio.slots.hashing import key_slot
from clustrio.tools.dev import REPOSITORY_ROOT
from clustrio.tools.dev.bootstrap import finish_slot_migration, start_slot_migration
from clustrio.tools.local.node import Node
from clustrio.tools.local.views import wait_while_pending

from ..support.waiting import GENEROUS_TIMEOUT_S

pytestmark = pytest.mark.slow

REQUIRE_VARIABLE: Final = "CLUSTRIO_REQUIRE_CLIENTS"
INSTALL_TIMEOUT_S: Final = 120
CLIENT_TIMEOUT_S: Final = 30
GUIDE: Final = Path(__file__).resolve().parents[2] / "docs/pages/develop/application.md"
TESTING_GUIDE: Final = GUIDE.parents[1] / "testing/other-languages.md"
NPM_PACKAGES: Final = ("ioredis@6.2.0", "redis@6.4.0")

#: Every client runs the same steps: many keys, counters, a moved slot and a migrating slot.
IOREDIS_SCRIPT: Final = """
const Redis = require('ioredis');
const port = Number(process.argv[2]);
const client = new Redis.Cluster([{host: '127.0.0.1', port}]);
const call = (...words) => client.call(...words);
const close = () => client.quit();
const counters = async (keys) => {
  const byNode = await Promise.all(keys.map((key) => client.incr(key)));
  return byNode.reduce((a, b) => a + b, 0);
};
main({
  set: (key, value) => client.set(key, value), get: (key) => client.get(key), counters,
  hash: async () => { await client.hset('h', {a: '1', b: '2'}); return client.hgetall('h'); },
  several: () => client.mget('a', 'b'), close,
});
"""
NODE_REDIS_SCRIPT: Final = """
const {createCluster} = require('redis');
const port = Number(process.argv[2]);
const client = createCluster({rootNodes: [{url: `redis://127.0.0.1:${port}`}]});
client.on('error', (failure) => console.error(failure));
client.connect().then(() => main({
  set: (key, value) => client.set(key, value), get: (key) => client.get(key),
  counters: async (keys) => (await Promise.all(keys.map((key) => client.incr(key))))
    .reduce((a, b) => a + b, 0),
  hash: async () => { await client.hSet('h', {a: '1', b: '2'}); return client.hGetAll('h'); },
  several: () => client.sInter(['a', 'b']), close: () => client.close(),
}));
"""
#: A plain GET. Neither the program nor the client is aware of the backing database.
NODEJS_STEPS_SCRIPT: Final = """
const assert = require('assert');
const readline = require('readline').createInterface({input: process.stdin});
const lines = readline[Symbol.asyncIterator]();
const ready = async (word) => { console.log(word); await lines.next(); };
async function main(client) {
  const keys = Array.from({length: 100}, (_, number) => `key:${number}`);
  await Promise.all(keys.map((key) => client.set(key, key)));
  assert.deepStrictEqual(await Promise.all(keys.map((key) => client.get(key))), keys);
  assert.strictEqual(await client.counters(keys.map((key) => `n:${key}`)), 100);
  assert.deepStrictEqual({...await client.hash()}, {a: '1', b: '2'});
  await assert.rejects(async () => client.several(), /CROSSSLOT|same slot/);
  await client.set('{moved}1', 'before');
  await ready('MOVE');
  await client.set('{moved}2', 'after');
  assert.strictEqual(await client.get('{moved}2'), 'after');
  await ready('OPEN');
  await client.set('{open}1', 'asked');
  assert.strictEqual(await client.get('{open}1'), 'asked');
  await ready('DONE');
  await client.close();
  process.exit(0);
}
"""
#: Twenty tasks share the connections of one client. No acknowledged write may be lost.
NODEJS_WRITER_SCRIPT: Final = """
const assert = require('assert');
const readline = require('readline').createInterface({input: process.stdin});
async function main(client) {
  const acknowledged = [];
  let next = 0, end = Infinity;
  readline.once('line', () => { end = acknowledged.length + 500; });
  const write = async () => {
    while (acknowledged.length < end) {
      const key = `key:${next++}`;
      const pause = () => new Promise((go) => setTimeout(go, 50));
      if (await client.set(key, key).catch(pause) !== 'OK') continue;
      if (acknowledged.push(key) === 500) console.log('BREAK');
    }
  };
  await Promise.all(Array.from({length: 20}, write));
  assert.deepStrictEqual(await Promise.all(acknowledged.map(client.get)), acknowledged);
  console.log('DONE');
}
"""
PYTHON_STEPS_SCRIPT: Final = """
import asyncio, sys

def ready(word):
    print(word, flush=True)
    sys.stdin.readline()

async def steps(client):
    await client.set('{moved}1', 'before')
    ready('MOVE')
    await client.set('{moved}2', 'after')
    assert await client.get('{moved}2') == b'after'
    ready('OPEN')
    await client.set('{open}1', 'asked')
    assert await client.get('{open}1') == b'asked'
    ready('DONE')
"""
GLIDE_SCRIPT: Final = """
from glide import GlideClusterClient, GlideClusterClientConfiguration, NodeAddress
from glide import RequestError

async def main():
    address = NodeAddress('127.0.0.1', int(sys.argv[1]))
    client = await GlideClusterClient.create(GlideClusterClientConfiguration([address]))
    keys = [f'key:{number}' for number in range(100)]
    await asyncio.gather(*(client.set(key, key) for key in keys))
    assert await client.mget(keys) == [key.encode() for key in keys]
    assert sum(await asyncio.gather(*(client.incr('n:' + key) for key in keys))) == 100
    await client.hset('h', {'a': '1', 'b': '2'})
    assert await client.hgetall('h') == {b'a': b'1', b'b': b'2'}
    try:
        await client.sinter(['a', 'b'])
        raise AssertionError('no CROSSSLOT')
    except RequestError as refused:
        assert 'slot' in str(refused).lower(), refused
    await steps(client)
    await client.close()

asyncio.run(main())
"""
#: Access the keys sequentially. With several connections, this client may send ASKING on one of
#: them and the command on another.
REDIS_PY_SCRIPT: Final = """
from redis.asyncio.cluster import ClusterNode, RedisCluster
from redis.exceptions import RedisClusterException

async def main(protocol, port):
    starts = [ClusterNode('127.0.0.1', port)]
    async with RedisCluster(startup_nodes=starts, protocol=protocol) as client:
        for number in range(100):
            assert await client.set(f'key:{number}', number) is True
        assert await client.dbsize(target_nodes=client.PRIMARIES) == 100
        try:
            await client.mget('a', 'b')
            raise AssertionError('no CROSSSLOT')
        except RedisClusterException as refused:
            assert 'slot' in str(refused).lower(), refused
        await steps(client)
        replies = await asyncio.gather(*(client.incr(f'n:{number}') for number in range(100)))
        assert replies == [1] * 100
        pipe = client.pipeline()
        for number in range(100):
            pipe.incr(f'n:{number}')
        assert await pipe.execute() == [2] * 100

asyncio.run(main(int(sys.argv[1]), int(sys.argv[2])))
"""


def skip_unless_required(reason: str) -> None:
    if os.environ.get(REQUIRE_VARIABLE) == "1":
        pytest.fail(reason, pytrace=False)
    pytest.skip(reason)


def install(command: Sequence[str], directory: Path) -> None:
    try:
        done = subprocess.run(
            command,
            cwd=directory,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=INSTALL_TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        skip_unless_required(f"{command[0]} took longer than {INSTALL_TIMEOUT_S} s")
        return
    if done.returncode:
        skip_unless_required(f"{' '.join(command)}: {(done.stdout + done.stderr)[-500:]}")


@pytest.fixture(scope="module")
def node_modules(tmp_path_factory: pytest.TempPathFactory) -> Path:
    for program in ("node", "npm"):
        if shutil.which(program) is None:
            skip_unless_required(f"no {program} on PATH")
    directory = tmp_path_factory.mktemp("npm")
    quiet = ("--no-audit", "--no-fund", "--ignore-scripts", "--loglevel=error")
    install(("npm", "install", *quiet, "--prefix", str(directory), *NPM_PACKAGES), directory)
    return directory


@pytest.fixture(scope="module")
def glide_directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("glide")
    pip = (sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check")
    lock_file = REPOSITORY_ROOT / "tools/dev/locks/glide.txt"
    locked = ("--require-hashes", "--no-deps", "--requirement", str(lock_file))
    install((*pip, "--target", str(directory), *locked), directory)
    return directory


@pytest.fixture
def flushed_nodes(nodes: list[Node]) -> list[Node]:
    for node in nodes:
        node.call("FLUSHALL")
    return nodes


class ClientProcess:
    """A client subprocess that pauses after each step until the test resumes it."""

    def __init__(self, command: Sequence[str], directory: Path) -> None:
        self._output_path = directory / "said"
        with self._output_path.open("w") as output:
            self._process = subprocess.Popen(
                command,
                cwd=directory,
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                text=True,
                env=os.environ | {"PYTHONPATH": str(directory)},
            )

    def expect(self, marker: str) -> None:
        """Wait until the client has printed this marker on a line of its own."""

        def missing() -> str:
            output = self._output_path.read_text()
            assert self._process.poll() is None, f"ended without {marker}: {output}"
            return "" if marker in output.splitlines() else f"said only {output!r}"

        wait_while_pending(f"the client says {marker}", missing, timeout_s=CLIENT_TIMEOUT_S)

    def resume(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write("\n")
        self._process.stdin.flush()

    def wait(self) -> int:
        """Wait for the process to exit, and return its exit code."""
        return self._process.wait(CLIENT_TIMEOUT_S)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.communicate()


def run_client_scenario(nodes: list[Node], command: Sequence[str], directory: Path) -> None:
    """Run a client through its steps: ordinary commands, a moved slot and a migrating slot."""
    with ClientProcess((*command, str(nodes[0].port)), directory) as script:
        script.expect("MOVE")
        moved = key_slot(b"{moved}1")
        source, target = start_slot_migration(nodes, moved)
        source.call("DEL", "{moved}1")
        finish_slot_migration(nodes, moved, target)
        script.resume()
        script.expect("OPEN")
        assert target.call("GET", "{moved}2") == b"after"
        opened = key_slot(b"{open}1")
        source, target = start_slot_migration(nodes, opened)
        script.resume()
        script.expect("DONE")
        assert source.call("CLUSTER", "COUNTKEYSINSLOT", opened) == 0
        assert target.call("CLUSTER", "COUNTKEYSINSLOT", opened) == 1
        finish_slot_migration(nodes, opened, target)
        script.resume()
        assert script.wait() == 0


@pytest.mark.ci_cases("ioredis-*")
@pytest.mark.parametrize(
    ("name", "text"), [("ioredis", IOREDIS_SCRIPT), ("node-redis", NODE_REDIS_SCRIPT)]
)
def test_nodejs_clients_run_commands_and_follow_moved_and_ask(
    flushed_nodes: list[Node], node_modules: Path, name: str, text: str
) -> None:
    path = node_modules / f"{name}.js"
    path.write_text(NODEJS_STEPS_SCRIPT + text)
    run_client_scenario(flushed_nodes, ("node", str(path)), node_modules)


def test_ioredis_loses_no_acknowledged_writes_in_durable_shard_failover(node_modules: Path) -> None:
    path = node_modules / "durable.js"
    path.write_text(NODEJS_WRITER_SCRIPT + IOREDIS_SCRIPT)
    options = {"cluster-durable": "yes", "appendonly": "yes"}
    with (
        LocalCluster(1, 2, mode="processes", options=options) as cluster,
        ClientProcess(("node", str(path), str(cluster.nodes[1].port)), node_modules) as script,
    ):
        script.expect("BREAK")
        cluster.wait_for_failover(cluster.nodes[0].kill())
        script.resume()
        script.expect("DONE")


def read_example(page: Path, language: str, index: int = 0) -> str:
    text = page.read_text("utf-8")
    examples: list[str] = re.findall(rf"^```{language}\n(.*?)^```", text, re.M | re.S)
    return examples[index]


def run_example(language: str, program: str, port: int, directory: Path) -> bytes:
    """Run an example from the application guide, and return its output."""
    path = directory / f"example-{language}"
    path.write_text(read_example(GUIDE, language).replace("7001", str(port)))
    return subprocess.check_output((program, path), timeout=CLIENT_TIMEOUT_S)


def test_ioredis_example_in_the_guide_reads_its_key(
    flushed_nodes: list[Node], node_modules: Path
) -> None:
    assert run_example("javascript", "node", flushed_nodes[0].port, node_modules) == b"hello\n"


@pytest.mark.parametrize("index", [0, 1], ids=["ioredis", "node-redis"])
def test_node_test_example_survives_its_faults_under_clustrio_run(
    node_modules: Path, index: int
) -> None:
    example = read_example(TESTING_GUIDE, "javascript", index)
    assert len(example.splitlines()) <= 30
    (node_modules / "failover.test.js").write_text(example)
    node = ("node", "--test", "--test-concurrency=1", "--test-reporter=tap")
    done = subprocess.run(
        (sys.executable, "-m", "clustrio", "run", "--cluster", "--", *node),
        cwd=node_modules,
        capture_output=True,
        text=True,
        timeout=GENEROUS_TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "# pass 2\n" in done.stdout


def test_phpredis_example_in_the_guide_reads_its_key(
    flushed_nodes: list[Node], tmp_path: Path
) -> None:
    if not shutil.which("php") or b"redis" not in subprocess.check_output(("php", "-m")).split():
        skip_unless_required("PHP or phpredis is missing (apt-get install php-cli php-redis)")
    assert run_example("php", "php", flushed_nodes[0].port, tmp_path) == b"hello\n"


@pytest.mark.nightly
def test_valkey_glide_runs_commands_and_follows_moved_and_ask(
    flushed_nodes: list[Node], glide_directory: Path
) -> None:
    path = glide_directory / "steps.py"
    path.write_text(PYTHON_STEPS_SCRIPT + GLIDE_SCRIPT)
    run_client_scenario(flushed_nodes, (sys.executable, str(path)), glide_directory)


@pytest.mark.parametrize("protocol", ["2", "3"])
def test_redis_py_asyncio_runs_commands_and_follows_moved_and_ask(
    flushed_nodes: list[Node], tmp_path: Path, protocol: str
) -> None:
    path = tmp_path / "steps.py"
    path.write_text(PYTHON_STEPS_SCRIPT + REDIS_PY_SCRIPT)
    run_client_scenario(flushed_nodes, (sys.executable, str(path), protocol), tmp_path)
