"""Tests of a server that loads missing keys from PostgreSQL, using the example from the
documentation.
"""

import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import psycopg
import pytest
import redis

import clustrio
from clustrio import Cache
from clustrio.node.sources.declaring import DECLARED_SOURCES
from clustrio.tools.local.cluster import PROCESSES_MODE, LocalCluster
from clustrio.tools.local.server_process import ServerProcess

from ...support.forked import run_command
from ...support.postgres import start_postgres
from ...support.servers import start_clustrio
from ...support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.postgres]

GUIDE = (Path(clustrio.__file__).parent / "docs/pages/cache/sources.md").read_text()
LOAD_EXAMPLE, SAVE_EXAMPLE, INVALIDATE_EXAMPLE, _ = re.findall(
    r"```python\n(.*?)```", GUIDE, re.DOTALL
)
(CHANGE_TRIGGER_SQL,) = re.findall(r"```sql\n(.*?)```", GUIDE, re.DOTALL)
ANN_JSON = b'{"name": "Ann", "email": "ann@example.org"}'
#: Sequences count the rows that are read and the insert statements that are run.
SCHEMA_SQL = """
create sequence loads;
create sequence saves;
create table people (id int primary key, name text, email text);
create function count_save() returns trigger language plpgsql as
  $$ begin perform nextval('saves'); return null; end $$;
insert into people select n, 'Ann', 'ann@example.org' from generate_series(1, 100) n;
create view users as select id, name, email, nextval('loads') from people;
create table user_versions (id int primary key, version bigint);
create table history (number serial, id int, name text);
create function note_history() returns trigger language plpgsql as
  $$ begin insert into history (id, name) values (new.id, new.name); return null; end $$;
create trigger noted_history after insert or update on people
  for each row execute function note_history();
create trigger saved after insert on people for each statement execute function count_save();
"""


@pytest.fixture(scope="module")
def database() -> Iterator[str]:
    with start_postgres() as address:
        with psycopg.connect(address, autocommit=True) as connection:
            connection.execute(SCHEMA_SQL)
        yield address


@pytest.fixture(scope="module")
def server(database: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerProcess]:
    extension = write_example_extension(database, tmp_path_factory.mktemp("shop"))
    with start_clustrio("--extension", str(extension)) as server:
        yield server


def write_example_extension(database: str, directory: Path, writer: str = "") -> Path:
    """Write the documentation's example to a file, and return its path."""
    path = directory / "shop.py"
    # The tests must not depend on the speed of the machine.
    source = LOAD_EXAMPLE.replace('wait="200ms"', 'wait="2m"') + SAVE_EXAMPLE
    if writer:
        source = source.replace('behind="1s"', writer)
    path.write_text(f"import os\nos.environ['SHOP_DATABASE'] = {database!r}\n{source}")
    return path


def run_query(database: str, query: str) -> list[tuple[Any, ...]]:
    with psycopg.connect(database) as connection:
        return connection.execute(query.encode()).fetchall()


def sequence_value(database: str, sequence: str) -> int:
    ((last, is_called),) = run_query(database, f"select last_value, is_called from {sequence}")
    return int(last) if is_called else 0


@pytest.mark.nightly
def test_ten_thousand_reads_of_missing_key_cause_one_postgres_query(
    server: ServerProcess, database: str
) -> None:
    def read(_: int) -> set[bytes]:
        with redis.Redis(port=server.port) as client:
            pipeline = client.pipeline(transaction=False)
            for _ in range(500):
                pipeline.get("user:1")
            return {*pipeline.execute()}

    before = sequence_value(database, "loads")
    with ThreadPoolExecutor(20) as pool:
        assert set[bytes]().union(*pool.map(read, range(20))) == {ANN_JSON}
    assert sequence_value(database, "loads") == before + 1


def test_redis_py_get_loads_missing_key_from_postgres(server: ServerProcess) -> None:
    with redis.Redis(port=server.port) as client:
        assert client.get("user:2") == ANN_JSON
        assert 0 < client.ttl("user:2") <= 600
        assert client.get("user:1000") is None
        assert client.get("user:07") is None


@pytest.mark.redis_server
def test_redis_cli_get_loads_missing_key_from_postgres(server: ServerProcess) -> None:
    args = ["redis-cli", "-p", str(server.port), "GET", "user:3"]
    assert subprocess.check_output(args).strip() == ANN_JSON


def test_killed_source_worker_process_is_restarted(server: ServerProcess) -> None:
    def workers() -> list[int]:
        # A child belongs to the thread that has started it.
        lists = Path(f"/proc/{server.pid}/task").glob("*/children")
        return [int(pid) for path in lists for pid in path.read_text().split()]

    with redis.Redis(port=server.port) as client:
        assert client.get("user:4") == ANN_JSON
        (worker,) = workers()
        os.kill(worker, signal.SIGKILL)
        assert client.get("user:5") == ANN_JSON
        wait_for(lambda: workers() not in ([], [worker]))


def test_write_behind_batches_changes_into_few_sql_statements(
    server: ServerProcess, database: str
) -> None:
    before = sequence_value(database, "saves")
    with redis.Redis(port=server.port) as client:
        pipeline = client.pipeline(transaction=False)
        for number in range(5_000):
            value = json.dumps({"name": f"name {number}", "email": "x"})
            pipeline.set(f"user:{200 + number % 50}", value)
        # This value can't be saved as a row, and must not block the other writes.
        pipeline.set("user:999", "not JSON")
        pipeline.execute()
        client.delete("user:99", "user:249")
        assert client.get("user:99") is None
        query = "select id, name from people where id between 99 and 999 order by id"
        expected = [
            (100, "Ann"),
            *((200 + number, f"name {4950 + number}") for number in range(49)),
        ]
        wait_for(lambda: run_query(database, query) == expected)
        assert sequence_value(database, "saves") - before < 500
        wait_for(lambda: 0 < client.ttl("user:200") <= 600)


def test_example_writer_ignores_database_write_with_older_version(
    database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SHOP_DATABASE", database)
    namespace: dict[str, Any] = {}
    exec(LOAD_EXAMPLE + SAVE_EXAMPLE, namespace)
    DECLARED_SOURCES.pop()
    save, ann, bob = (
        namespace["save_users"],
        *(b'{"name": "%b"}' % name for name in (b"Ann", b"Bob")),
    )
    save({5001: ann, 5002: None, 5003: ann}, version=8)
    save({5001: bob, 5002: bob, 5004: bob}, version=7)
    save({5003: bob}, version=8)
    namespace["own"].connection.close()
    query = "select id, name from people where id between 5001 and 5004 order by id"
    assert run_query(database, query) == [(5001, "Ann"), (5003, "Bob"), (5004, "Bob")]


def test_acknowledged_writes_reach_postgres_in_order_across_failover(
    database: str, tmp_path: Path
) -> None:
    extension = write_example_extension(database, tmp_path, writer='wait="1m"')
    options = {"extension": str(extension)}
    with LocalCluster(1, 1, mode=PROCESSES_MODE, options=options) as cluster:
        owner = cluster.nodes[0]
        (successor,) = cluster.replicas_of(owner)
        confirmed, ports = dict.fromkeys(range(6000, 6020), 0), [owner.port]

        def write(id: int) -> None:
            """Count up, until the node has died and its successor has confirmed some more."""
            number, left = 0, 10
            while left:
                number, port = number + 1, ports[-1]
                try:
                    with redis.Redis(port=port) as client:
                        client.set(f"user:{id}", json.dumps({"name": str(number)}))
                except redis.RedisError:
                    continue
                confirmed[id] = number
                left -= port == successor.port

        with ThreadPoolExecutor(len(confirmed)) as pool:
            writers = [pool.submit(write, id) for id in confirmed]
            wait_for(lambda: min(confirmed.values()) > 30)
            owner.kill()
            successor.call("CLUSTER", "FAILOVER", "TAKEOVER")
            wait_for(lambda: successor.role == "primary")
            ports.append(successor.port)
            for writer in writers:
                writer.result()
    query = "select id, name::int from people where id between 6000 and 6019"
    assert all(name >= confirmed[id] for id, name in run_query(database, query))
    query = "select id, name::int from history where id between 6000 and 6019 order by number"
    last = dict.fromkeys(confirmed, 0)
    for id, name in run_query(database, query):
        assert name >= last[id], "an old value has replaced a newer one"
        last[id] = name


def test_change_listener_invalidates_keys_of_externally_updated_rows(
    server: ServerProcess, database: str, tmp_path: Path
) -> None:
    program = tmp_path / "forget.py"
    program.write_text(INVALIDATE_EXAMPLE)
    cache = f"redis://127.0.0.1:{server.port}"
    environment = os.environ | {"SHOP_CACHE": cache, "SHOP_DATABASE": database}
    change = "update people set name = %s where id = 50"
    with (
        psycopg.connect(database, autocommit=True) as other_connection,
        redis.from_url(cache) as client,
    ):
        other_connection.execute(CHANGE_TRIGGER_SQL.replace("on users", "on people").encode())
        assert client.get("user:50") == ANN_JSON
        other_connection.execute(change, ("Bob",))
        assert client.get("user:50") == ANN_JSON, "nobody has told the node yet"
        with subprocess.Popen([sys.executable, str(program)], env=environment) as listener:
            try:
                wait_for(lambda: b"Bob" in (client.get("user:50") or b""))
                other_connection.execute(change, ("Cid",))
                wait_for(lambda: b"Cid" in (client.get("user:50") or b""))
            finally:
                listener.kill()
                other_connection.execute("drop trigger noted on people")


def test_cache_verify_reports_and_repairs_stale_keys(
    server: ServerProcess, database: str, tmp_path: Path
) -> None:
    path = write_example_extension(database, tmp_path)

    def verify(*options: str) -> tuple[int, dict[str, Any]]:
        args = ["cache", "verify", str(path), f"127.0.0.1:{server.port}", "--json", *options]
        code, out, errors = run_command(args, os.environ, "", 60)
        assert out, errors
        return code, json.loads(out)

    with redis.Redis(port=server.port) as client, psycopg.connect(database) as other_connection:
        client.flushall()
        client.mget([f"user:{id}" for id in range(60, 70)])
        client.set("other", 1)
        assert verify()[1]["wrong"] == []
        other_connection.execute("update people set name = 'Eve' where id = 61")
        other_connection.execute("delete from people where id = 62")
        other_connection.commit()
        code, report = verify()
        assert (code, report["keys"], report["compared"]) == (1, 10, 10)
        wrong = {each["key"]: each["row"] for each in report["wrong"]}
        assert wrong == {"user:61": ANN_JSON.decode().replace("Ann", "Eve", 1), "user:62": None}
        assert verify("--sample", "3")[1]["compared"] == 3
        assert verify("--repair")[0] == 0
        assert b"Eve" in (client.get("user:61") or b"")
        assert verify()[0] == 0


def test_cache_reader_shares_loaded_values_with_redis_clients(
    server: ServerProcess, database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SHOP_DATABASE", database)
    namespace: dict[str, Any] = {}
    exec(LOAD_EXAMPLE, namespace)
    load_user = DECLARED_SOURCES.pop()
    with Cache(f"redis://127.0.0.1:{server.port}", timeout="1m").blocking as cache:
        user, before = cache.reader(load_user), sequence_value(database, "loads")
        assert [user(70), user(id=70), user(1070)] == [ANN_JSON.decode(), ANN_JSON.decode(), None]
        with redis.Redis(port=server.port) as client:
            assert client.get("user:70") == ANN_JSON
        assert sequence_value(database, "loads") == before + 1
        with pytest.raises(ValueError, match="no key"):
            user("7:0")
