"""JSONPath query evaluation.

A query consists of segments, such as `.name`, `[0, -1]` or `..[?@.price > 5]`. Each segment selects
children of the values matched by the previous one.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, Final

from attrs import field, frozen

from ....extension import budget

#: The location of a value: its container's location, and its key or index. The document itself is
#: treated as element 0 of a list, so that it has a location too.
Location = tuple["Location | None", str | int]
Match = tuple[Any, Location]
KeyAndChildValue = tuple[str | int, Any]
#: Called with an object or array, and the whole document.
Selector = Callable[[Any, Any], Iterable[KeyAndChildValue]]

ROOT_LOCATION: Final[Location] = (None, 0)
#: The memory used by a match and its location.
_MATCH_OVERHEAD_BYTES: Final = 120


@frozen
class Segment:
    """A path segment, which selects children or, with `..`, all descendants."""

    selectors: Sequence[Selector]
    is_recursive: bool = False
    #: The name or index, if the segment consists of nothing else.
    single_key_or_index: str | int | None = None


@frozen
class Query:
    """A parsed JSONPath query."""

    segments: Sequence[Segment]
    #: Set if the query consists only of names and indexes, and so has at most one match.
    simple_path_keys: Sequence[str | int] | None = field(init=False)

    @simple_path_keys.default
    def _compute_simple_path_keys(self) -> Sequence[str | int] | None:
        steps = [
            segment.single_key_or_index
            for segment in self.segments
            if segment.single_key_or_index is not None
        ]
        return steps if len(steps) == len(self.segments) else None

    def find(self, start: Any, document: Any) -> list[Match]:
        """Return all matches relative to `start`, in document order."""
        if self.simple_path_keys is not None:
            return _follow_simple_path(self.simple_path_keys, start)
        found: list[Match] = [(start, ROOT_LOCATION)]
        for segment in self.segments:
            found = _apply_segment(segment, found, document)
        return found


def _follow_simple_path(steps: Sequence[str | int], value: Any) -> list[Match]:
    location = ROOT_LOCATION
    for step in steps:
        if type(value) is dict:
            if step not in value:
                return []
        elif type(value) is list and type(step) is int:
            if step < 0:
                step += len(value)
            if not 0 <= step < len(value):
                return []
        else:
            return []
        location = (location, step)
        value = value[step]
    return [(value, location)]


def _apply_segment(segment: Segment, matches: Sequence[Match], document: Any) -> list[Match]:
    """Apply a segment to the previous matches, charging the budget.

    With `..` or `[0, 0]`, a short query can match far more values than the document contains.
    """
    found: list[Match] = []
    remaining_budget = budget()
    remaining_budget.spend(len(matches))
    for match in matches:
        for value, location in _walk_containers(match) if segment.is_recursive else (match,):
            if type(value) is dict or type(value) is list:
                for selector in segment.selectors:
                    before = len(found)
                    found += [(child, (location, key)) for key, child in selector(value, document)]
                    remaining_budget.spend(1 + (len(found) - before) / 2)
                    remaining_budget.check(len(found) * _MATCH_OVERHEAD_BYTES)
    return found


def _walk_containers(match: Match) -> Iterator[Match]:
    """Yield a value and all objects and arrays nested in it, in pre-order."""
    stack = [match]
    spend = budget().spend
    while stack:
        value, location = stack.pop()
        yield value, location
        if type(value) is dict or type(value) is list:
            spend(len(value) / 2)
            stack += [
                (child, (location, key))
                for key, child in reversed([*select_all_children(value, None)])
                if type(child) is dict or type(child) is list
            ]


def depth_of(location: Location) -> int:
    """Return the nesting depth of a location."""
    depth = 0
    parent = location[0]
    while parent is not None:
        depth += 1
        parent = parent[0]
    return depth


def container_of(location: Location, root: list[Any]) -> Any:
    """Return the container that holds a location. `root` is a list wrapping the document."""
    parent = location[0]
    return root if parent is None else container_of(parent, root)[parent[1]]


# --- selectors -----------------------------------------------------------------------------------


def select_all_children(value: Any, document: Any) -> Iterable[KeyAndChildValue]:
    """Select all children, for `*`."""
    return value.items() if type(value) is dict else enumerate(value)


def name_selector(name: str) -> Selector:
    """Return the selector for `.name` or `['name']`."""

    def select(value: Any, document: Any) -> Iterable[KeyAndChildValue]:
        return ((name, value[name]),) if type(value) is dict and name in value else ()

    return select


def index_selector(position: int) -> Selector:
    """Return the selector for `[position]`."""

    def select(value: Any, document: Any) -> Iterable[KeyAndChildValue]:
        if type(value) is not list or not -len(value) <= position < len(value):
            return ()
        return ((position % len(value), value[position]),)

    return select


def slice_selector(start: int | None, stop: int | None, step: int | None) -> Selector:
    """Return the selector for `[start:stop:step]`."""

    def select(value: Any, document: Any) -> Iterable[KeyAndChildValue]:
        if type(value) is not list or step == 0:
            return ()
        positions = range(len(value))[start:stop:step]
        return ((position, value[position]) for position in positions)

    return select


def filter_selector(condition: Callable[[Any, Any], Any], steps: int) -> Selector:
    """Return the selector for `[?condition]`, which costs at least `steps` per child."""

    def select(value: Any, document: Any) -> Iterable[KeyAndChildValue]:
        budget().spend(steps * len(value))
        return (
            child for child in select_all_children(value, document) if condition(child[1], document)
        )

    return select
