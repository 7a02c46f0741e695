"""Path arguments of the JSON commands.

A path that starts with `$` matches any number of values. All others, such as `.a.b`, `a.b` and
`["a"]`, are legacy paths from RedisJSON 1, for which commands reply with a single value.
"""

from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Final

from attrs import frozen

from ....extension import Error, budget
from .queries import Match, Query
from .serialization import TOO_DEEP_ERROR, serialize
from .syntax import parse_path

_CACHED_PATH_LENGTH_MAX: Final = 200
#: The approximate ratio of a value's parsed size to its serialized size.
PARSED_TO_JSON_SIZE_RATIO: Final = 8
_SMALL_SCALAR_TYPES: Final = {int, float, bool, type(None)}


@frozen
class Path:
    """A parsed path."""

    text: str
    #: Whether this is a legacy path, for which commands reply with a single value.
    is_legacy: bool
    query: Query

    @property
    def is_root(self) -> bool:
        return not self.query.segments

    def find(self, document: Any) -> list[Match]:
        """Return all matching values with their locations. Raise Error if nested too deeply."""
        try:
            return self.query.find(document, document)
        except RecursionError:
            raise Error(TOO_DEEP_ERROR) from None

    def matching_values(self, document: Any) -> list[Any]:
        return [value for value, _ in self.find(document)]


def serialize_matches(values: Sequence[Any]) -> bytes:
    """Serialize matches within the budget, since a large value can match many times."""
    if {*map(type, values)} <= _SMALL_SCALAR_TYPES:
        return serialize(values)
    text = bytearray(b"[")
    remaining_budget = budget()
    for value in values:
        text += serialize(value) if len(text) == 1 else b"," + serialize(value)
        remaining_budget.check(len(text))
    text += b"]"
    return bytes(text)


def parse_path_argument(text: bytes) -> Path:
    """Parse a path. Raise Error if it is invalid."""
    if len(text) <= _CACHED_PATH_LENGTH_MAX:
        return _parse_cached(text)
    budget().spend(2 * len(text))
    return _parse_uncached(text)


def _parse_uncached(text: bytes) -> Path:
    try:
        path = text.decode()
        if path == "$" or path.startswith(("$.", "$[")):
            return Path(path, is_legacy=False, query=parse_path(path))
        if path == ".":
            modern = "$"
        elif path.startswith("."):
            modern = f"${path}"
        else:
            modern = f"$.{path}"
        return Path(path, is_legacy=True, query=parse_path(modern))
    except UnicodeDecodeError:
        raise Error("Couldn't parse as UTF-8 string") from None
    except RecursionError:
        raise Error(TOO_DEEP_ERROR) from None


_parse_cached: Final = lru_cache(1000)(_parse_uncached)
