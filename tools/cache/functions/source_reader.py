"""Python functions that read the values of sources. See `node/sources/`.

A source serves both plain GETs from any client and Python callers, so each value is only stored
once. It runs on the server side, and only runs in this process if the nodes don't respond.
"""

import typing
from collections.abc import Awaitable, Callable
from inspect import isawaitable
from typing import Any, Final, cast

import anyio.to_thread

from ....node.sources.declaring import SourceFunction
from ..errors import LoadFailedError, ServerError, UnavailableError
from ..storage.cache_state import CacheState

#: Use a dedicated connection, because a reply that waits for a load delays all later replies.
_SOURCE_READ_LINK_NAME: Final = "sources"


def make_source_reader[**P, R](
    opened: CacheState, source: SourceFunction[P, Awaitable[R]] | SourceFunction[P, R]
) -> Callable[P, Awaitable[R]]:
    """Return an async function that reads the keys of a source."""
    decode = _make_value_decoder(source)

    async def read(*args: P.args, **kwargs: P.kwargs) -> R:
        key = source.key_of(*args, **kwargs)
        try:
            found = await opened.store.call(key, ["GET", key], use=_SOURCE_READ_LINK_NAME)
        except UnavailableError:
            return cast("R", await _run_source_locally(source, args, kwargs))
        except ServerError as failure:
            if "LOADFAILED" not in str(failure):
                raise
            raise LoadFailedError(str(failure)) from None
        return cast("R", decode(found) if isinstance(found, bytes) else None)

    read.__name__ = source.__name__
    read.__doc__ = source.__doc__
    return read


async def _run_source_locally(
    source: SourceFunction[..., Any], args: tuple[object, ...], kwargs: dict[str, object]
) -> Any:
    if source.is_async:
        found = source(*args, **kwargs)
        return await found if isawaitable(found) else found
    return await anyio.to_thread.run_sync(lambda: source(*args, **kwargs))


def _make_value_decoder(source: SourceFunction[..., Any]) -> Callable[[bytes], object]:
    """Return a function that converts a stored string to the source's declared return type."""
    declared = typing.get_type_hints(source).get("return", bytes)
    kinds = {declared, *typing.get_args(declared)}
    for kind in (int, float):
        if kind in kinds:
            return kind
    return bytes.decode if str in kinds else bytes
