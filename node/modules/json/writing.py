"""Commands that modify JSON documents.

For a path that starts with `$`, the reply is a list with one element per match. For a legacy path,
it is the last of those elements.

Cached documents are modified in place, so a command must not fail after making its first change.

`root` is a list whose only element is the parsed document. That gives the document a container like
any other value, so the same code can replace either. `copies` yields a newly parsed list of the
request's values for each location that receives them.
"""

import math
import operator
from collections.abc import Callable, Iterator, Sequence
from itertools import chain, repeat
from typing import Any, Final

from attrs import evolve

from ....extension import (
    OK,
    Error,
    Key,
    Status,
    budget,
    command,
    parse_integer,
    resp_version,
    unchanged,
)
from .documents import Document, parse_argument
from .paths import PARSED_TO_JSON_SIZE_RATIO, Path, parse_path_argument
from .queries import ROOT_LOCATION, Location, Match, Query, container_of, depth_of
from .reading import (
    MISSING_KEY_ERROR,
    MISSING_PATH_ERROR,
    SYNTAX_ERROR,
    parse_reply_format,
    to_expand_format_reply,
    wrong_type_error,
)
from .serialization import (
    DOCUMENT_DEPTH_MAX,
    INPUT_DEPTH_MAX,
    INTEGER_RANGE,
    TOO_DEEP_ERROR,
    nesting_depth,
    parse,
    serialize,
)

_NOT_AT_ROOT_ERROR: Final = "new objects must be created at the root"
#: The number of array elements moved per budget step.
_ARRAY_SHIFTS_PER_BUDGET_STEP: Final = 128
_INT64_RANGE: Final = range(-(1 << 63), 1 << 63)
_NUMBER_TYPES: Final = (int, float)


def _iter_freshly_parsed_values(*texts: bytes) -> Iterator[list[Any]]:
    """Yield fresh parses of the arguments forever, so that no two locations share objects."""
    first = [*map(parse_argument, texts)]
    return chain((first,), ([*map(parse, texts)] for _ in repeat(None)))


def _outermost_locations(matches: Sequence[Match]) -> list[Location]:
    """Return the distinct locations that aren't nested in another match."""
    locations = dict.fromkeys(location for _, location in matches)

    def is_inside(location: Location) -> bool:
        outer = location[0]
        while outer is not None and outer not in locations:
            outer = outer[0]
        return outer is not None

    return [location for location in locations if not is_inside(location)]


# --- set, merge and delete -----------------------------------------------------------------------


def _locations_for_json_set(
    path: Path, value: Any, new: bytes, condition: bytes | None = None
) -> list[Location]:
    """Return the locations JSON.SET writes to: the path's matches, or a new object key."""
    locations = [] if condition == b"NX" else _outermost_locations(path.find(value))
    if not locations and condition != b"XX":
        locations = _locations_for_new_object_key(path, value)
    _check_size_and_depth(locations, new)
    return locations


def _check_size_and_depth(locations: Sequence[Location], *texts: bytes) -> None:
    """Raise Error if the values are too large or too deeply nested for these locations."""
    _charge_for_value_copies(len(locations), sum(map(len, texts)), len(texts))
    remaining_depth = DOCUMENT_DEPTH_MAX - max(map(depth_of, locations), default=0)
    if remaining_depth < INPUT_DEPTH_MAX and remaining_depth < max(
        nesting_depth(parse(text)) for text in texts
    ):
        raise Error(TOO_DEEP_ERROR)


def _charge_for_value_copies(count: int, length: int, value_count: int = 1) -> None:
    """Charge the budget for multiple copies. One copy costs no more than the request."""
    if count > 1:
        budget().spend(
            count * (3 * value_count + length / 64), count * length * PARSED_TO_JSON_SIZE_RATIO
        )


def _locations_for_new_object_key(path: Path, value: Any) -> list[Location]:
    steps = path.query.simple_path_keys
    if steps is None:
        raise Error("wrong static path")
    name = steps[-1]
    if type(name) is int:
        if path.find(value):
            return []
        raise Error("array index out of range")
    parents = Query(path.query.segments[:-1]).find(value, value)
    return [
        (location, name)
        for parent, location in parents
        if type(parent) is dict and name not in parent
    ]


def _store_at_locations(
    root: list[Any], locations: Sequence[Location], copies: Iterator[list[Any]]
) -> list[Any]:
    """Store a value at each location, and return the replaced values.

    Locations that an earlier change removed are skipped.
    """
    replaced = []
    for location in locations:
        try:
            container = container_of(location, root)
            name = location[1]
            if (type(container) is dict) == (type(name) is str):
                replaced.append(container.get(name) if type(name) is str else container[name])
                container[name] = next(copies)[0]
        except KeyError, IndexError, TypeError:
            continue
    return replaced


@command("JSON.SET key path value [condition:oneof(NX|XX)]", "write denyoom")
def json_set(key: Key[Document], path: bytes, value: bytes, *options: bytes) -> Status | None:
    """Set a value in a document, or create a document."""
    if b"FPHA" in map(bytes.upper, options):
        raise Error("FPHA is not supported: documents are stored as text, with all their digits")
    condition = options[0].upper() if options else None
    if len(options) > 1 or condition not in (None, b"NX", b"XX"):
        raise Error(SYNTAX_ERROR)
    parsed = parse_path_argument(path)
    copies = _iter_freshly_parsed_values(value)
    document = key.value
    if document is None:
        if condition == b"XX":
            return None
        if not parsed.is_root:
            raise Error(_NOT_AT_ROOT_ERROR)
        key.value = Document(serialize(next(copies)[0]))
    elif parsed.is_root:
        if condition == b"NX":
            return unchanged(None)
        document.store_modified_value(next(copies)[0])
    else:
        root = [document.parsed_value()]
        locations = _locations_for_json_set(parsed, root[0], value, condition)
        if not locations:
            return unchanged(None)
        replaced = _store_at_locations(root, locations, copies)
        document.store_modified_value(root[0], len(value) * len(locations), replaced)
    return OK


@command("JSON.MSET (key path value)...", "write denyoom")
def json_mset(triplets: list[tuple[Key[Document], bytes, bytes]]) -> Status:
    """Set values in several documents."""
    keys: dict[bytes, Key[Document]] = {}
    changes: list[tuple[Key[Document], Sequence[Location], Iterator[list[Any]], int]] = []
    for named, path, value in triplets:
        key = keys.setdefault(named.name, named)
        parsed = parse_path_argument(path)
        copies = _iter_freshly_parsed_values(value)
        locations: Sequence[Location] = (ROOT_LOCATION,)
        if not parsed.is_root:
            if key.value is None:
                raise Error(_NOT_AT_ROOT_ERROR)
            locations = _locations_for_json_set(parsed, key.value.parsed_value(), value)
        changes.append((key, locations, copies, len(value) * len(locations)))
    for key, locations, copies, added_bytes in changes:
        document = key.value
        root = [None if document is None else document.parsed_value()]
        replaced = _store_at_locations(root, locations, copies)
        if document is None:
            key.value = Document(serialize(root[0]))
        else:
            document.store_modified_value(root[0], added_bytes, replaced)
    return OK


@command("JSON.MERGE key path value", "write denyoom")
def json_merge(key: Key[Document], path: bytes, value: bytes) -> Status | None:
    """Merge a value into a document; null deletes a key."""
    parsed = parse_path_argument(path)
    copies = _iter_freshly_parsed_values(value)
    document = key.value
    if document is None:
        if not parsed.is_root:
            raise Error(_NOT_AT_ROOT_ERROR)
        key.value = Document(serialize(next(copies)[0]))
        return OK
    root = [document.parsed_value()]
    locations = [location for _, location in parsed.find(root[0])]
    _check_size_and_depth(locations, value)
    removed: list[Any] = []
    for location in locations:
        try:
            container = container_of(location, root)
            name = location[1]
            container[name] = _apply_merge_patch(container[name], next(copies)[0], removed)
        except KeyError, IndexError, TypeError:
            continue  # Removed by the merge into an enclosing value.
    if not locations:
        locations = _locations_for_json_set(parsed, root[0], value)
        _store_at_locations(root, locations, copies)
    if not locations:
        return unchanged(None)
    document.store_modified_value(root[0], len(value) * len(locations), removed)
    return OK


def _apply_merge_patch(value: Any, patch: Any, removed: list[Any]) -> Any:
    """Apply a JSON merge patch (RFC 7396), and append the values that it replaces to `removed`."""
    if type(patch) is not dict or type(value) is not dict:
        removed.append(value)
    if type(patch) is not dict:
        return patch
    merged = value if type(value) is dict else {}
    for key, part in patch.items():
        if part is None:
            removed.append({key: merged.pop(key, None)})
        else:
            merged[key] = _apply_merge_patch(merged.get(key), part, removed)
    return merged


@command("JSON.FORGET key [path]", "write")
@command("JSON.DEL key [path]", "write")
def json_del(key: Key[Document], path: bytes = b".") -> int:
    """Delete values and return the number deleted."""
    parsed = parse_path_argument(path)
    document = key.value
    if document is None:
        return 0
    if parsed.is_root:
        key.value = None
        return 1
    root = [document.parsed_value()]
    locations = _outermost_locations(parsed.find(root[0]))
    if not locations:
        return unchanged(0)
    # Deleting an array element shifts the later ones, so delete from the end.
    targets = [(container_of(location, root), location[1]) for location in locations]
    targets.sort(key=lambda target: target[1] if type(target[1]) is int else 0, reverse=True)
    removed = [[name, container.pop(name)] for container, name in targets]
    if root[0]:
        document.store_modified_value(root[0], removed=removed)
    else:
        key.value = None
    return len(locations)


@command("JSON.CLEAR key [path]", "write")
def json_clear(document: Document | None, path: bytes = b".") -> int:
    """Empty arrays and objects, set numbers to 0, and return the number cleared."""
    parsed = parse_path_argument(path)
    if document is None:
        raise Error(MISSING_KEY_ERROR)
    root = [document.parsed_value()]
    matches = [
        (value, location)
        for value, location in parsed.find(root[0])
        if value and type(value) in (list, dict, *_NUMBER_TYPES)
    ]
    removed = []
    for value, location in reversed(matches):
        if type(value) in _NUMBER_TYPES:
            container_of(location, root)[location[1]] = 0
        else:
            removed.append(value.copy())
            value.clear()
    if not matches:
        return unchanged(0)
    document.store_modified_value(root[0], removed=removed)
    return len(matches)


# --- numbers, strings and booleans ----------------------------------------------------------------


def _find_typed_matches(
    document: Document | None, path: Path, types: Sequence[type], expected: str
) -> tuple[Document, list[Any], list[Match | None]]:
    """Return the document, its value wrapped in a list, and the path's matches.

    Matches of the wrong type are replaced by None.
    """
    if document is None:
        raise Error(MISSING_KEY_ERROR)
    root = [document.parsed_value()]
    matches = [match if type(match[0]) in types else None for match in path.find(root[0])]
    if path.is_legacy and not any(matches):
        raise Error(f"{MISSING_PATH_ERROR} or not {expected}")
    return document, root, matches


def _last_match_reply(replies: Sequence[Any], matches: Sequence[Match | None]) -> Any:
    return [reply for reply, match in zip(replies, matches, strict=True) if match is not None][-1]


def _reply_for_path_matches(
    path: Path, matches: Sequence[Match | None], replies: Sequence[Any]
) -> Any:
    if not any(matches):
        return unchanged(replies)
    return _last_match_reply(replies, matches) if path.is_legacy else replies


def _replace_matches(
    document: Document | None,
    path: Path,
    types: Sequence[type],
    expected: str,
    change: Callable[[Any], Any],
    added_bytes: int = 0,
    reply: Callable[[Any], Any] = lambda value: value,
) -> Any:
    """Apply `change` to each match of the given types, and pass the results to `reply`."""
    document, root, matches = _find_typed_matches(document, path, types, expected)
    _charge_for_value_copies(len(matches), added_bytes)
    # A path such as `$[0, 0]` can match the same location twice.
    latest: dict[Location, Any] = {}
    replies: list[Any] = []
    for match in matches:
        if match is None:
            replies.append(None)
            continue
        value, location = match
        latest[location] = change(latest.get(location, value))
        replies.append(reply(latest[location]))
    for location, value in latest.items():
        container_of(location, root)[location[1]] = value
    if latest:
        document.store_modified_value(root[0], added_bytes * len(matches))
    return _reply_for_path_matches(path, matches, replies)


def _apply_arithmetic(
    document: Document | None, path: bytes, operand: bytes, calculate: Callable[[Any, Any], Any]
) -> Any:
    parsed = parse_path_argument(path)
    other = parse_argument(operand)
    if type(other) not in _NUMBER_TYPES:
        raise Error("bad input number")

    def change(number: Any) -> Any:
        result = calculate(number, other)
        if type(result) is int:
            # If both operands fit in a signed integer, the result must too.
            is_signed = number in _INT64_RANGE and other in _INT64_RANGE
            if result not in (_INT64_RANGE if is_signed else INTEGER_RANGE):
                raise Error("numeric overflow")
        if not math.isfinite(result):
            raise Error("result is not a number")
        return result

    if resp_version() == 3:
        return _replace_matches(
            document, evolve(parsed, is_legacy=False), _NUMBER_TYPES, "a number", change
        )
    return serialize(_replace_matches(document, parsed, _NUMBER_TYPES, "a number", change))


@command("JSON.NUMINCRBY key path value", "write")
def json_numincrby(document: Document | None, path: bytes, value: bytes) -> Any:
    """Add to numbers; return the results."""
    return _apply_arithmetic(document, path, value, operator.add)


@command("JSON.NUMMULTBY key path value", "write")
def json_nummultby(document: Document | None, path: bytes, value: bytes) -> Any:
    """Multiply numbers; return the results."""
    return _apply_arithmetic(document, path, value, operator.mul)


def _power(base: Any, exponent: Any) -> Any:
    if type(base) is type(exponent) is int and exponent >= 0:
        # Higher powers overflow unless the base is 0, 1 or -1, where only parity matters.
        return base ** min(exponent, 64 + exponent % 2)
    try:
        return math.pow(base, exponent)
    except ValueError, OverflowError:
        return math.nan


@command("JSON.NUMPOWBY key path value", "write")
def json_numpowby(document: Document | None, path: bytes, value: bytes) -> Any:
    """Raise numbers to a power; return the results."""
    return _apply_arithmetic(document, path, value, _power)


@command("JSON.TOGGLE key path", "write")
def json_toggle(document: Document | None, path: bytes) -> Any:
    """Toggle boolean values and return the results."""
    parsed = parse_path_argument(path)
    replies = _replace_matches(
        document, parsed, types=(bool,), expected="a bool", change=operator.not_
    )
    if parsed.is_legacy:
        return serialize(replies)
    return [reply if reply is None else int(reply) for reply in replies]


@command("JSON.STRAPPEND key [path] value", "write denyoom")
def json_strappend(document: Document | None, *args: bytes) -> Any:
    """Append to strings and return their lengths in bytes."""
    if len(args) > 2:
        raise Error(SYNTAX_ERROR)
    parsed = parse_path_argument(args[0] if len(args) == 2 else b".")
    addition = parse_argument(args[-1])
    if type(addition) is not str:
        raise wrong_type_error("string")
    return _replace_matches(
        document,
        parsed,
        types=(str,),
        expected="a string",
        change=lambda text: text + addition,
        added_bytes=len(args[-1]),
        reply=lambda text: len(text.encode()),
    )


# --- arrays --------------------------------------------------------------------------------------


def _edit_arrays(
    document: Document | None,
    path: bytes,
    edit: Callable[[list[Any]], Any],
    added: Sequence[bytes] = (),
    is_allowed: Callable[[list[Any]], bool] = lambda array: True,
    removed: Sequence[Any] = (),
) -> Any:
    """Call `edit` on each matching array and return the results.

    If `edit` removes elements, it must append them to the list that is passed as `removed`.
    """
    parsed = parse_path_argument(path)
    document, root, matches = _find_typed_matches(document, parsed, (list,), "an array")
    arrays = [
        (match_index, match) for match_index, match in enumerate(matches) if match is not None
    ]
    if not all(is_allowed(array) for _, (array, _) in arrays):
        raise Error("index out of bounds")
    if len(arrays) > 1:
        budget().spend(
            sum(1 + len(array) / _ARRAY_SHIFTS_PER_BUDGET_STEP for _, (array, _) in arrays)
        )
    if added:
        _check_size_and_depth([(location, 0) for _, (_, location) in arrays], *added)
    replies: list[Any] = [None] * len(matches)
    # Edit inner arrays first, because editing an outer array may remove them.
    for match_index, (array, _) in reversed(arrays):
        replies[match_index] = edit(array)
    if arrays:
        document.store_modified_value(root[0], sum(map(len, added)) * len(arrays), removed)
    return _reply_for_path_matches(parsed, matches, replies)


@command("JSON.ARRAPPEND key path value...", "write denyoom")
def json_arrappend(document: Document | None, path: bytes, *values: bytes) -> Any:
    """Append to arrays; return their lengths."""
    copies = _iter_freshly_parsed_values(*values)

    def edit(array: list[Any]) -> int:
        array.extend(next(copies))
        return len(array)

    return _edit_arrays(document, path, edit, values)


@command("JSON.ARRINSERT key path index value...", "write denyoom")
def json_arrinsert(document: Document | None, path: bytes, index: int, *values: bytes) -> Any:
    """Insert into arrays before a position; return their lengths."""
    copies = _iter_freshly_parsed_values(*values)

    def edit(array: list[Any]) -> int:
        start = index + len(array) if index < 0 else index
        array[start:start] = next(copies)
        return len(array)

    return _edit_arrays(
        document, path, edit, values, lambda array: -len(array) <= index <= len(array)
    )


@command("JSON.ARRPOP key [FORMAT format:oneof(STRINGS|EXPAND1|EXPAND)] [path] [index]", "write")
def json_arrpop(document: Document | None, *args: bytes) -> Any:
    """Remove elements from arrays; return them."""
    output_format = b"STRINGS"
    if len(args) > 1 and args[0].upper() == b"FORMAT":
        output_format = parse_reply_format(args[1], output_format)
        args = args[2:]
    path = args[0] if args else b"."
    if output_format != b"STRINGS" and parse_path_argument(path).is_legacy:
        raise Error("Legacy paths are supported only with FORMAT STRINGS")
    index = parse_integer(args[1]) if len(args) > 1 else -1
    if index is None:
        raise Error("value is not an integer or out of range")
    removed: list[Any] = []

    def edit(array: list[Any]) -> Any:
        if not array:
            return None
        element = array.pop(min(max(index + len(array) if index < 0 else index, 0), len(array) - 1))
        removed.append(element)
        return (
            serialize(element)
            if output_format == b"STRINGS"
            else to_expand_format_reply(element, output_format)
        )

    popped = _edit_arrays(document, path, edit, removed=removed)
    return popped if removed else unchanged(popped)


@command("JSON.ARRTRIM key path start stop", "write")
def json_arrtrim(document: Document | None, path: bytes, start: int, stop: int) -> Any:
    """Remove all elements of arrays that are not in a range; return the lengths."""
    removed: list[Any] = []

    def edit(array: list[Any]) -> int:
        first = max(start + len(array), 0) if start < 0 else start
        last = max(stop + len(array), 0) if stop < 0 else stop
        removed.extend(array[:first] + array[max(first, last + 1) :])
        array[:] = array[first : last + 1]
        return len(array)

    return _edit_arrays(document, path, edit, removed=removed)
