"""Tests that cached values are invalidated after a commit changes their database rows."""

from collections.abc import Sequence
from typing import Any

import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column
from sqlalchemy.pool import StaticPool

from clustrio import Cache

from .polling import wait_for_value, wait_until

pytestmark = pytest.mark.slow
SERVERS = ["clustrio"]


class Base(DeclarativeBase):
    pass


class Row(Base):
    __tablename__ = "rows"
    id: Mapped[int] = mapped_column(primary_key=True)
    text: Mapped[str]


class Note(Base):
    __tablename__ = "notes"
    id: Mapped[int] = mapped_column(primary_key=True)


class Country(Base):
    __tablename__ = "countries"
    code: Mapped[str] = mapped_column(primary_key=True)


def test_invalidate_on_commit_fires_only_on_outer_sqlalchemy_commit(url: str) -> None:
    engine = create_engine("sqlite://", poolclass=StaticPool)
    Base.metadata.create_all(engine)
    with Cache(url, timeout="1m").blocking as cache, Session(engine) as session:

        @cache.of("row:{id}", ttl="1h")
        def text(id: int) -> int:
            return text.stats.loads

        text.invalidate_on_commit(Row)
        assert text(1) == 1
        session.add(Row(id=1, text="old"))
        session.flush()
        assert text(1) == 1, "not before the commit"
        session.commit()
        assert text(1) == 2
        with session.begin_nested():
            session.get_one(Row, 1).text = "new"
        assert text(1) == 2, "a savepoint is no commit"
        session.commit()
        assert text(1) == 3
        session.get_one(Row, 1).text = "never"
        session.flush()
        session.rollback()
        session.commit()
        assert text(1) == 3
        session.delete(session.get_one(Row, 1))
        session.commit()
        assert text(1) == 4
    engine.dispose()


async def test_commit_invalidates_async_function_of_the_blocking_cache(cache: Cache) -> None:
    async def load(id: int) -> int:
        return int(text.stats.loads)

    text: Any = cache.blocking.of("async row:{id}")(load)
    text.invalidate_on_commit(Note)
    engine = create_engine("sqlite://", poolclass=StaticPool)
    Base.metadata.create_all(engine)
    assert await text(1) == 1
    with Session(engine) as session:
        session.add(Note(id=1))
        session.commit()
    engine.dispose()
    assert await text(1) == 2


@pytest.mark.parametrize(
    ("key", "arguments", "message"),
    [
        ("a:{id}:{language}", [Row], "one argument"),
        ("b:{id}", [Row(id=1)], "not a Django or SQLAlchemy model"),
        ("c:{id}", [dict], "not a Django or SQLAlchemy model"),
        ("d:{id}", [Country], "has no `id`"),
        ("e:{id}", [Country, "code"], "must be a function"),
    ],
)
def test_invalidate_on_commit_rejects_a_registration_that_cannot_work(
    key: str, arguments: list[Any], message: str
) -> None:
    load: Any = (lambda id, language="en": id) if "language" in key else (lambda id: id)
    with pytest.raises(TypeError, match=message):
        Cache("memory:").of(key)(load).invalidate_on_commit(*arguments)


def test_ignored_argument_is_not_needed_to_change_a_value() -> None:
    with Cache("memory:") as cache:
        price: Any = cache.of("price:{id}")(lambda id, _session: _session)
        assert price(1, "old") == "old"
        price.invalidate(id=1)
        assert price(1, "new") == "new"
        price.set(1, "set")
        assert (price(1, "unused"), price.key(1)) == ("set", "price:1")
        with pytest.raises(TypeError, match="'id'"):
            price.invalidate(_session="only")


async def test_cache_outbox_invalidates_listed_keys_and_tags(cache: Cache) -> None:
    rows = {1: "old", 2: "old"}
    table: dict[int, str] = {}

    @cache.of("written elsewhere:{id}", ttl="1h", tags=["all"])
    async def text(id: int) -> str:
        return rows[id]

    @cache.outbox(every="10ms")
    async def changes(done: Sequence[int]) -> dict[int, str]:
        for number in done:
            del table[number]
        return dict(table)

    assert await text.get_many([1, 2]) == {1: "old", 2: "old"}
    rows[1] = "new"
    rows[2] = "new"
    table[5] = text.key(1)
    await wait_for_value(text, 1, "new")
    assert await text(2) == "old"
    table[4] = "tag:all"
    await wait_for_value(text, 2, "new")
    await wait_until(lambda: not table)
