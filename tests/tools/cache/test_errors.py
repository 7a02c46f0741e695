"""Tests for classifying loader errors. An outage pauses the loader, but an application error
doesn't.
"""

import errno
import socket
import sqlite3
import urllib.error
from collections.abc import Mapping
from contextlib import closing
from email.message import Message
from io import BytesIO

import psycopg
import pytest
import redis
import sqlalchemy.exc
import trio

from clustrio import ABSENT, Absent, Cache, LoaderPausedError
from clustrio.tools.cache.storage.outages import is_outage

#: `make test` doesn't install all the packages that this module imports.
pytestmark = pytest.mark.slow


class HttpError(Exception):
    def __init__(self, status: int) -> None:
        self.status = status


def fake_exception_class(*names: str) -> type[Exception]:
    """Imitate an exception class of a library that isn't installed. The first name is the class,
    and the rest are its bases.
    """
    kind: type[Exception] = Exception
    for name in reversed(names):
        kind = type(name, (kind,), {})
    return kind


def with_cause(error: Exception, cause: Exception) -> Exception:
    error.__cause__ = cause
    return error


def sqlite_error(database: str, statement: str) -> Exception:
    with pytest.raises(sqlite3.Error) as caught, closing(sqlite3.connect(database)) as connection:
        connection.execute(statement)
    return caught.value


def test_timeouts_and_connection_errors_are_classified_as_outages() -> None:
    errors = [
        TimeoutError(),
        trio.TooSlowError(),
        ConnectionResetError(),
        OSError(errno.EHOSTUNREACH, "no route"),
        OSError("Multiple exceptions: Connect call failed"),
        socket.gaierror(socket.EAI_AGAIN, "no name server"),
        urllib.error.URLError(ConnectionRefusedError()),
        redis.ConnectionError(),
        redis.TimeoutError(),
        psycopg.OperationalError("connection refused"),
        psycopg.errors.QueryCanceled(),
        psycopg.errors.TooManyConnections(),
        sqlalchemy.exc.TimeoutError(),
        sqlite_error("/no/such/directory/file", "select 1"),
        fake_exception_class("OperationalError")(2006, "MySQL server has gone away"),
        fake_exception_class("ReadError", "NetworkError", "TransportError")(),
        fake_exception_class("ReadTimeout", "Timeout")(),
        fake_exception_class("ServerDisconnectedError", "ClientConnectionError")(),
        fake_exception_class("AutoReconnect", "ConnectionFailure")(),
        with_cause(HttpError(503), ConnectionRefusedError()),
        ExceptionGroup("", [KeyError(), TimeoutError()]),
    ]
    assert [error for error in errors if not is_outage(error)] == []


def test_errors_caused_by_user_input_are_not_classified_as_outages() -> None:
    circular = ValueError()
    not_found = urllib.error.HTTPError("http://shop/7", 404, "Not Found", Message(), BytesIO())
    not_found.close()
    errors = [
        HttpError(404),
        KeyError(7),
        with_cause(circular, circular),
        FileNotFoundError(),
        OSError(errno.ENAMETOOLONG, "too long"),
        not_found,
        type("HTTPError", (OSError,), {})(),
        fake_exception_class("ConnectionNotFound", "DoesNotExist")(),
        sqlalchemy.exc.NoResultFound(),
        psycopg.errors.NumericValueOutOfRange(),
        psycopg.errors.ProgramLimitExceeded(),
        sqlite_error(":memory:", "no statement"),
        fake_exception_class("OperationalError")(1267, "Illegal mix of collations"),
        with_cause(
            fake_exception_class("OperationalError")(), psycopg.errors.ProgramLimitExceeded()
        ),
    ]
    assert [error for error in errors if is_outage(error)] == []


async def test_cache_loader_is_paused_only_by_outage_errors() -> None:
    async with Cache("memory:") as cache:

        @cache.of(
            "page:{id}",
            ttl="1h",
            retry_delay="1h",
            failure_threshold=10,
            outage_if=lambda error: isinstance(error, HttpError) and error.status == 503,
        )
        async def page(id: int) -> int:
            if id > 100:
                raise HttpError(404 if id < 500 else 503)
            return id

        for id in range(101, 131):
            with pytest.raises(HttpError):
                await page(id)
        assert await page(1) == 1
        for id in range(500, 510):
            with pytest.raises(HttpError):
                await page(id)
        with pytest.raises(LoaderPausedError):
            await page(2)


async def test_absent_if_error_replaces_stale_value_with_absent() -> None:
    rows = {1: 10}
    async with Cache("memory:") as cache:

        @cache.of(
            "row:{id}", ttl=0, stale="1h", soft_timeout="1m", absent_ttl="1h", absent_if=KeyError
        )
        async def row(id: int) -> int | Absent:
            return rows[id]

        assert await row(1) == 10
        del rows[1]
        assert [await row(1), await row(1)] == [ABSENT, ABSENT]
        assert (row.stats.loads, row.stats.failed_loads) == (2, 0)


@pytest.mark.parametrize("error", [KeyError, ValueError, TimeoutError])
async def test_failed_load_many_fails_its_batch_unless_the_error_means_absent(
    error: type[Exception],
) -> None:
    async with Cache("memory:") as cache:

        @cache.of("row:{id}", ttl="1h", absent_ttl="1h", absent_if=KeyError)
        async def row(id: int) -> int | Absent:
            raise AssertionError("load_many serves single calls, too")

        @row.load_many
        async def rows(ids: list[object]) -> Mapping[object, int]:
            if 3 in ids:
                raise error
            return dict.fromkeys(ids, 10)

        if error is KeyError:
            assert await row.get_many([1, 2, 3]) == {1: 10, 2: 10, 3: ABSENT}
            return
        with pytest.raises(error):
            await row.get_many([1, 2, 3])
        assert await row.get_many([1, 2]) == {1: 10, 2: 10}


def test_absent_if_rejects_list_with_type_error() -> None:
    with pytest.raises(TypeError, match="absent_if"):
        Cache("memory:").of("row:{id}", absent_if=[KeyError])  # type: ignore[call-overload]
