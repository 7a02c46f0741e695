"""The guides' applications under gunicorn, uWSGI, uvicorn and Celery, and on PostgreSQL."""

import os
import re
import shutil
import socket
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import httpx2
import psycopg
import pytest

import clustrio
from clustrio import Server

from ...support.postgres import restart_postgres, start_postgres
from ...support.waiting import GENEROUS_TIMEOUT_S, wait_for
from . import postgres_projects

pytestmark = [pytest.mark.slow, pytest.mark.nightly, pytest.mark.posix]

GUIDES: Final = Path(clustrio.__file__).parent / "docs/pages/use"
#: Debian's name for uWSGI with the plugin for this version of Python.
UWSGI: Final = f"uwsgi_python{sys.version_info.major}{sys.version_info.minor}"
DJANGO_APPLICATION: Final = "django.core.wsgi:get_wsgi_application()"
#: The guide's application has no view that writes.
DJANGO_ADDITIONS: Final = """
from shop.models import Product

def write(request, id, price):
    Product(id, price).save()
    return JsonResponse({})

urlpatterns += [path("products/<int:id>/<int:price>", write)]
"""
#: The guide's database is a dict, which the workers wouldn't share.
FASTAPI_ADDITIONS: Final = """
from pathlib import Path

class Files:
    def get(self, id, default):
        path = Path(f"{id}.json")
        return Product.model_validate_json(path.read_text()) if path.exists() else default

    def __setitem__(self, id, new):
        Path(f"{id}.json").write_text(new.model_dump_json())

database = Files()

@app.get("/missing/{id}")
@cache.of("missing:{id}")
async def missing(id: int) -> Product:
    raise HTTPException(404, os.getpid())
"""
#: Uses the cache before the workers are forked. Looking up the hostname takes a worker thread.
EARLY_USE_APPLICATION: Final = """
import os
from pathlib import Path
from clustrio import Cache

cache = Cache(os.environ["REDIS_URL"].replace("127.0.0.1", "localhost"), timeout="1m")

@cache.of("price", local_ttl="1h")
def price() -> int:
    return int(Path("price").read_text())

while price.explain()[1] != "local copy":
    pass

def application(environ, start_response):
    start_response("200 OK", [])
    return [b'{"price": %d}' % price()]
"""
CELERY_TASKS: Final = """
import os, signal
from celery import Celery
from clustrio import Cache

app = Celery(broker=os.environ["REDIS_URL"], backend=os.environ["REDIS_URL"])
cache = Cache(os.environ["REDIS_URL"], timeout="1m")
cache.blocking.set("imported", True)

@cache.of("report")
def report(_hangs: bool) -> str:
    while _hangs:
        signal.pause()
    return "done"

@app.task(name="run")
def run(hangs):
    return report(hangs)

if __name__ == "__main__":
    error = run.apply_async([True], soft_time_limit=1).get(120, propagate=False)
    assert type(error).__name__ == "SoftTimeLimitExceeded", error
    assert run.delay(False).get(120) == "done"
"""


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    with Server(tmp_path / "data", options={"appendonly": "yes"}) as server:
        yield server


def write_project(guide: str, directory: Path, extended_file: str, additions: str) -> None:
    page = (GUIDES / guide).read_text()
    for name, code in re.findall(r"```python\n# (\S+)\n(.*?)```", page, re.DOTALL):
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(code + additions * (name == extended_file))


@contextmanager
def running(command: str, directory: Path, server: Server) -> Iterator[subprocess.Popen[bytes]]:
    """Run uWSGI or a Python module. Its output goes to the file `log`."""
    environment = {**os.environ, "REDIS_URL": server.url}
    if (directory / "settings.py").exists():
        environment["DJANGO_SETTINGS_MODULE"] = "settings"
    python = [] if command.startswith(UWSGI) else [sys.executable, "-m"]
    with (
        (directory / "log").open("w") as log,
        subprocess.Popen(
            [*python, *command.split()], cwd=directory, env=environment, stdout=log, stderr=log
        ) as process,
    ):
        try:
            yield process
        finally:
            process.terminate()


@contextmanager
def serving(command: str, directory: Path, server: Server) -> Iterator[httpx2.Client]:
    """Run a web server on the socket `{socket}`."""
    # The path of a socket must be short.
    with TemporaryDirectory() as short:
        # Each request opens a connection, which any worker may accept.
        client = httpx2.Client(
            transport=httpx2.HTTPTransport(uds=f"{short}/web"),
            base_url="http://localhost",
            headers={"Connection": "close"},
            timeout=GENEROUS_TIMEOUT_S,
        )

        def is_up() -> bool:
            assert process.poll() is None, (directory / "log").read_text()
            with socket.socket(socket.AF_UNIX) as probe:
                return probe.connect_ex(f"{short}/web") == 0

        with client, running(command.format(socket=f"{short}/web"), directory, server) as process:
            wait_for(is_up)
            yield client


def prices(client: httpx2.Client) -> set[int]:
    """Return the prices, or else the status codes, of concurrent requests for one product."""
    with ThreadPoolExecutor(4) as pool:
        replies = pool.map(client.get, ["/products/1"] * 20)
    return {each.json()["price"] if each.is_success else each.status_code for each in replies}


@pytest.mark.parametrize("options", ["--preload --max-requests 9", "--threads 4"])
def test_django_guide_works_under_gunicorn(options: str, server: Server, tmp_path: Path) -> None:
    write_project("django.md", tmp_path, "shop/urls.py", DJANGO_ADDITIONS)
    with closing(sqlite3.connect(tmp_path / "db")) as database:
        database.execute("create table shop_product (id integer primary key, price integer)")
    command = f"gunicorn --workers 2 {options} --bind unix:{{socket}}"
    with serving(f"{command} {DJANGO_APPLICATION}", tmp_path, server) as client:
        assert prices(client) == {404}
        for price in (10, 20):
            client.put(f"/products/1/{price}").raise_for_status()
            assert prices(client) == {price}
        server.restart()
        wait_for(lambda: prices(client) == {20})
        server.stop()
        client.put("/products/1/30").raise_for_status()
    assert "1 invalidations undelivered, so keys such as price:1" in (tmp_path / "log").read_text()


def test_fastapi_guide_works_under_uvicorn(server: Server, tmp_path: Path) -> None:
    write_project("fastapi.md", tmp_path, "shop.py", FASTAPI_ADDITIONS)
    with serving("uvicorn --workers 2 --uds {socket} shop:app", tmp_path, server) as client:

        def write(price: int) -> None:
            client.put("/products/1", json={"name": "cup", "price": price}).raise_for_status()

        def has_both_workers_raised() -> bool:
            reply = client.get("/missing/1")
            assert reply.status_code == 404
            workers.add(reply.json()["detail"])
            return len(workers) == 2

        workers: set[int] = set()
        wait_for(has_both_workers_raised)
        assert prices(client) == {404}
        for price in (10, 20):
            write(price)
            assert prices(client) == {price}
        with server.stop():
            write(30)
            assert prices(client) == {30}
        with server.client() as direct:
            wait_for(lambda: direct.ping() and not direct.exists("product:1"))
        assert prices(client) == {30}
        server.stop()
        write(40)
    assert "1 invalidations undelivered" in (tmp_path / "log").read_text()


@pytest.mark.skipif(shutil.which(UWSGI) is None, reason="install uwsgi-plugin-python3")
def test_cache_that_was_used_during_import_works_under_uwsgi(
    server: Server, tmp_path: Path
) -> None:
    (tmp_path / "shop.py").write_text(EARLY_USE_APPLICATION)
    (tmp_path / "price").write_text("10")
    command = (
        f"{UWSGI} --master --processes 3 --threads 2 --die-on-term --need-app --harakiri 30 "
        f"--virtualenv {sys.prefix} --http-socket {{socket}} --module shop"
    )
    with serving(command, tmp_path, server) as client, server.client() as direct:
        assert prices(client) == {10}
        (tmp_path / "price").write_text("20")
        direct.delete("price")
        wait_for(lambda: prices(client) == {20})


def test_time_limit_of_celery_task_does_not_fail_the_next_task(
    server: Server, tmp_path: Path
) -> None:
    (tmp_path / "tasks.py").write_text(CELERY_TASKS)
    with running("celery --app tasks worker --concurrency 1", tmp_path, server):
        subprocess.run(
            [sys.executable, "tasks.py"],
            cwd=tmp_path,
            env={**os.environ, "REDIS_URL": server.url},
            check=True,
        )


@pytest.fixture(scope="module")
def database_packages(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the packages that only these tests need."""
    directory = tmp_path_factory.mktemp("packages")
    lock_file = Path(clustrio.__file__).parent / "tools/dev/locks/databases.txt"
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--require-hashes", "--no-deps"]
    subprocess.run([*pip, "--target", str(directory), "--requirement", str(lock_file)], check=True)
    return directory


@pytest.mark.postgres
@pytest.mark.parametrize("options", ["", ', stale="1h"'], ids=["default", "stale"])
@pytest.mark.parametrize("name", postgres_projects.PROJECTS)
def test_application_releases_its_postgres_connections_and_survives_a_restart(
    name: str,
    options: str,
    server: Server,
    database_packages: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    project = postgres_projects.PROJECTS[name]
    if project.guide:
        write_project(project.guide, tmp_path, "", "")
    project.adapt(tmp_path, options)
    monkeypatch.setenv("PYTHONPATH", str(database_packages), prepend=os.pathsep)

    def execute(statement: str) -> None:
        with psycopg.connect(address) as connection:
            connection.execute(statement)

    def has_served(loads: int, price: int) -> bool:
        assert prices(client) == {price}, (tmp_path / "log").read_text()[-3000:]
        return bool(client.get("/usage").json()["loads"] >= loads)

    with start_postgres() as address:
        for setting in address.split():
            key, _, value = setting.partition("=")
            monkeypatch.setenv("PG" + key.replace("dbname", "database").upper(), value)
        execute(postgres_projects.SCHEMA)
        with serving(project.command, tmp_path, server) as client:
            wait_for(lambda: has_served(20, price=10))
            wait_for(lambda: client.get("/usage").json()["checked out"] == 0)
            restart_postgres(address)
            execute("update prices set price = 20")
            wait_for(lambda: prices(client) == {20})
            wait_for(lambda: client.get("/usage").json()["checked out"] == 0)
