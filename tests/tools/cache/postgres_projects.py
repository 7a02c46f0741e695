"""Applications on PostgreSQL, with small connection pools, short TTLs and slow queries.

Each serves `/products/1` and `/usage`, and finds the database through `PGHOST` and the like.
"""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from attrs import frozen

#: The tables of the guides are views that take longer than the default `soft_timeout`.
SCHEMA: Final = """
create table prices as select 1 as id, 10 as price;
create view shop_product as select id, price from prices, pg_sleep(0.12);
create view users as select id, price::text as name from shop_product;
"""
_GUNICORN: Final = "gunicorn --threads 4 --bind unix:{socket} "
_UVICORN: Final = "uvicorn --uds {socket} "
_POOL: Final = "pool_size=3, max_overflow=0, pool_timeout=20"

_DJANGO_SETTINGS: Final = """
DATABASES["default"] = {
    "ENGINE": "django.db.backends.postgresql",
    "NAME": "postgres",
    "OPTIONS": {"pool": {"min_size": 1, "max_size": 2, "timeout": 20}},
}
"""
_DJANGO_URLS: Final = """
from django.db import connection

def usage(request):
    pool = connection.pool.get_stats()
    checked_out = pool["pool_size"] - pool["pool_available"]
    return JsonResponse({"loads": price.stats.loads, "checked out": checked_out})

urlpatterns += [path("usage", usage)]
"""
_ASYNC_ENGINE: Final = f"""
from sqlalchemy import text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

engine = create_async_engine("postgresql+psycopg://", {_POOL})
Session = async_sessionmaker(engine)
"""
_USAGE_ROUTE: Final = """
@app.get("/usage")
def usage():
    return {"loads": %s.stats.loads, "checked out": %s.pool.checkedout()}
"""
_FASTAPI_QUERY: Final = """async with Session() as session:
        price = await session.scalar(text("select price from shop_product"))
    return Product(name="cup", price=price)"""
#: The request uses its session again after the call, which a background refresh would disturb.
_FASTAPI_WITH_SESSION: Final = """
import os
from fastapi import Depends, FastAPI
from clustrio import Cache

app, cache = FastAPI(), Cache(os.environ["REDIS_URL"])

async def get_session():
    async with Session() as session:
        yield session

@cache.of("price:{id}", ttl="10m")
async def price(id: int, _session) -> int:
    return await _session.scalar(text("select price from shop_product"))

@app.get("/products/{id}")
async def read(id: int, session=Depends(get_session)):
    found = await price(id, session)
    await session.execute(text("select"))
    return {"price": found}
"""
_SQLALCHEMY_ROUTES: Final = """
from fastapi import FastAPI

app = FastAPI()

@app.get("/products/{id}")
async def read(id: int):
    return {"price": int(await name(id))}
"""
_FLASK: Final = f"""
import os
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from clustrio import Cache

app, cache = Flask("shop"), Cache(os.environ["REDIS_URL"])
app.config["SQLALCHEMY_DATABASE_URI"] = "postgresql+psycopg://"
db = SQLAlchemy(app, engine_options=dict({_POOL}))

@cache.of("price:{{id}}", ttl="10m")
def price(id: int) -> int:
    return db.session.scalar(db.text("select price from shop_product"))

@app.get("/products/<int:id>")
def read(id):
    return dict(price=price(id))
"""


@frozen
class Project:
    """An application, described by its differences from a guide, if it is based on one."""

    guide: str
    command: str
    #: The code to append to each file.
    additions: Mapping[str, str]
    replacements: Mapping[str, str] = {}

    def adapt(self, directory: Path, options: str) -> None:
        """Change the guide's files, and give the cached function these options and a short TTL."""
        for name, addition in self.additions.items():
            with (directory / name).open("a") as file:
                file.write(addition)
        tuning = {r'ttl="10m"(, stale="1h")?': f'ttl="300ms"{options}'}
        for old, new in {**self.replacements, **tuning}.items():
            (path,) = [each for each in directory.rglob("*.py") if re.search(old, each.read_text())]
            path.write_text(re.sub(old, new, path.read_text()))


PROJECTS: Final = {
    "django": Project(
        "django.md",
        _GUNICORN + "django.core.wsgi:get_wsgi_application()",
        {"settings.py": _DJANGO_SETTINGS, "shop/urls.py": _DJANGO_URLS},
    ),
    "fastapi": Project(
        "fastapi.md",
        _UVICORN + "shop:app",
        {"shop.py": _ASYNC_ENGINE + _USAGE_ROUTE % ("product", "engine")},
        {r"return database.get.*": _FASTAPI_QUERY},
    ),
    "fastapi-session": Project(
        "",
        _UVICORN + "shop:app",
        {"shop.py": _ASYNC_ENGINE + _FASTAPI_WITH_SESSION + _USAGE_ROUTE % ("price", "engine")},
    ),
    "sqlalchemy": Project(
        "sqlalchemy.md",
        _UVICORN + "users:app",
        {"users.py": _SQLALCHEMY_ROUTES + _USAGE_ROUTE % ("name", "engine")},
        {r'"sqlite.*"': f'"postgresql+psycopg://", {_POOL}', r"asyncio.run\(main\(\)\)": ""},
    ),
    "flask-sqlalchemy": Project(
        "", _GUNICORN + "shop:app", {"shop.py": _FLASK + _USAGE_ROUTE % ("price", "db.engine")}
    ),
}
