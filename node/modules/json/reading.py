"""Commands that read JSON documents.

For a path that starts with `$`, the reply is a list with one element per match. For a legacy path,
it is the result for the first match.
"""

from collections.abc import Callable, Sequence
from sys import maxsize
from typing import Any, Final

from ....extension import Error, Key, Status, budget, command, resp_version
from .conditions import json_equal
from .documents import Document, parse_argument
from .paths import PARSED_TO_JSON_SIZE_RATIO, Path, parse_path_argument, serialize_matches
from .serialization import nesting_depth, parse, serialize, serialize_indented

MISSING_KEY_ERROR: Final = "could not perform this operation on a key that doesn't exist"
MISSING_PATH_ERROR: Final = "Path does not exist"
SYNTAX_ERROR: Final = "syntax error"
_INTEGER_MAX: Final = (1 << 63) - 1
#: The number of bytes serialized per budget step.
_JSON_BYTES_PER_BUDGET_STEP: Final = 256
_POINTER_BYTES: Final = 8
#: Memory overhead per line until all lines are joined.
_INDENT_LINE_OVERHEAD_BYTES: Final = 100
_TYPE_NAMES: Final[dict[type, str]] = {
    type(None): "null",
    bool: "boolean",
    int: "integer",
    float: "number",
    str: "string",
    list: "array",
    dict: "object",
}


def first_match(found: Sequence[Any]) -> Any:
    """Return the first match, as legacy paths require. Raise Error if there is none."""
    if not found:
        raise Error(MISSING_PATH_ERROR)
    return found[0]


# --- values --------------------------------------------------------------------------------------


@command(
    "JSON.GET key [INDENT indent] [NEWLINE newline] [SPACE space] "
    "[FORMAT format:oneof(STRING|EXPAND1|EXPAND)] [path...]",
    "readonly",
)
def json_get(document: Document | None, *args: bytes) -> Any:
    """Return values as JSON."""
    layout = {b"INDENT": b"", b"NEWLINE": b"", b"SPACE": b""}
    output_format = b"STRING"
    paths: list[Path] = []
    rest = iter(args)
    for arg in rest:
        option = arg.upper()
        if option in layout or option == b"FORMAT":
            argument = next(rest, None)
            if argument is None:
                raise Error(SYNTAX_ERROR)
            if option in layout:
                layout[option] = argument
            else:
                output_format = parse_reply_format(argument, b"STRING")
        elif option != b"NOESCAPE":  # Accepted for compatibility with RedisJSON 1.
            paths.append(parse_path_argument(arg))
    paths = paths or [parse_path_argument(b".")]
    if document is None:
        return None
    if output_format != b"STRING":
        value = document.parsed_value()
        return [
            [
                to_expand_format_reply(each, output_format)
                for each in _charge_for_reply_conversion(path.matching_values(value))
            ]
            for path in paths
        ]
    text = _build_get_reply(document, paths)
    return _indent_json(text, *layout.values()) if any(layout.values()) else text


def _build_get_reply(document: Document, paths: Sequence[Path]) -> bytes:
    """Build the JSON.GET reply. If any path starts with `$`, none is treated as legacy."""
    is_whole_document = len(paths) == 1 and paths[0].is_root
    if is_whole_document and paths[0].is_legacy:
        return document.text
    budget().limit_to_reply()
    if is_whole_document:
        return _charge_budget_for_text(b"[%b]" % document.text)
    value = document.parsed_value()
    is_legacy = all(path.is_legacy for path in paths)

    def text_of(path: Path) -> bytes:
        found = path.matching_values(value)
        return _charge_budget_for_text(
            serialize(first_match(found)) if is_legacy else serialize_matches(found)
        )

    if len(paths) == 1:
        return text_of(paths[0])
    by_name = {path.text: path for path in paths}
    return b"{%b}" % b",".join(
        serialize(name) + b":" + text_of(path) for name, path in by_name.items()
    )


def _charge_budget_for_text(text: bytes) -> bytes:
    budget().spend(size_bytes=len(text))
    return text


def _serialized_length(value: Any) -> int:
    length = len(serialize(value))
    budget().spend(1 + length / _JSON_BYTES_PER_BUDGET_STEP)
    return length


def _charge_for_reply_conversion(values: list[Any]) -> list[Any]:
    """Charge the budget for converting these values to replies element by element."""
    budget().limit_to_reply()
    for value in values:
        length = _serialized_length(value)
        is_container = type(value) is dict or type(value) is list
        budget().spend(
            *((length / 16, length * PARSED_TO_JSON_SIZE_RATIO) if is_container else (0, length))
        )
    return values


def _indent_json(text: bytes, indent: bytes, newline: bytes, space: bytes) -> bytes:
    budget().limit_to_reply()
    lines = text.count(b",") + 2 * (text.count(b"[") + text.count(b"{"))
    budget().spend(lines, lines * (_INDENT_LINE_OVERHEAD_BYTES + len(newline) + len(space)))
    value = parse(text, maxsize)
    budget().spend(size_bytes=lines * nesting_depth(value) * len(indent))
    return serialize_indented(value, indent, newline, space)


def parse_reply_format(arg: bytes, default_format: bytes) -> bytes:
    """Parse the FORMAT option, which must be `default_format` or one of the RESP3 formats."""
    if resp_version() < 3:
        raise Error("FORMAT argument is not supported on RESP2")
    if arg.upper() not in (default_format, b"EXPAND1", b"EXPAND"):
        raise Error("wrong reply format")
    return arg.upper()


def to_expand_format_reply(value: Any, output_format: bytes) -> Any:
    """Convert a value to a reply. EXPAND1 serializes strings, arrays and objects as JSON."""
    if type(value) is int and value > _INTEGER_MAX:
        return float(value)
    if output_format == b"EXPAND1" and type(value) in (str, list, dict):
        return serialize(value)
    if type(value) is list:
        return [to_expand_format_reply(each, output_format) for each in value]
    if type(value) is dict:
        return {key: to_expand_format_reply(each, output_format) for key, each in value.items()}
    return value


@command("JSON.MGET key... path", "readonly")
def json_mget(keys: list[Key[Document]], path: bytes) -> list[bytes | None]:
    """Return the values at a path of several documents as JSON."""
    parsed = parse_path_argument(path)
    replies: list[bytes | None] = []
    for key in keys:
        try:
            document = key.value
            replies.append(None if document is None else _build_get_reply(document, [parsed]))
        except Error:  # Wrong type, or no such path.
            replies.append(None)
    return replies


@command("JSON.RESP key [path]", "readonly")
def json_resp(document: Document | None, path: bytes = b".") -> Any:
    """Return a value as RESP arrays, strings and numbers."""
    parsed = parse_path_argument(path)
    if document is None:
        return None
    replies = [
        _to_resp(value)
        for value in _charge_for_reply_conversion(parsed.matching_values(document.parsed_value()))
    ]
    return first_match(replies) if parsed.is_legacy else replies


def _to_resp(value: Any) -> Any:
    if type(value) is bool:
        return Status(b"true" if value else b"false")
    if type(value) is list:
        return [Status(b"["), *map(_to_resp, value)]
    if type(value) is dict:
        return [Status(b"{"), *(part for pair in value.items() for part in map(_to_resp, pair))]
    return to_expand_format_reply(value, b"EXPAND")


@command("JSON.ARRINDEX key path value [start] [stop]", "readonly")
def json_arrindex(
    document: Document | None, path: bytes, value: bytes, start: int = 0, stop: int = 0
) -> Any:
    """Return the position of a value in an array, or -1."""
    parsed = parse_path_argument(path)
    target = parse_argument(value)
    if document is None:
        raise Error(MISSING_PATH_ERROR)

    def position(array: Any) -> int | None:
        if type(array) is not list:
            return None
        # A stop of 0 means the end. Out-of-range indexes are clamped to the array.
        last = stop if stop > 0 else max(0, stop + len(array))
        first = max(0, start + len(array)) if start < 0 else min(start, len(array) - 1)
        indexes = range(len(array))[max(first, 0) : last]
        # Unlike in filters, 1.0 isn't equal to 1 here.
        budget().spend(len(indexes) / 4)
        same = (each for each in indexes if type(array[each]) is type(target))
        return next((each for each in same if json_equal(array[each], target)), -1)

    replies = [*map(position, parsed.matching_values(document.parsed_value()))]
    if not parsed.is_legacy:
        return replies
    if first_match(replies) is None:
        raise wrong_type_error("array")
    return replies[0]


# --- types and lengths ---------------------------------------------------------------------------


@command("JSON.TYPE key [path]", "readonly")
def json_type(document: Document | None, path: bytes = b".") -> Any:
    """Return the types of values."""
    parsed = parse_path_argument(path)
    reply: Any = None
    if document is not None:
        reply = [
            _TYPE_NAMES[type(value)] for value in parsed.matching_values(document.parsed_value())
        ]
        if parsed.is_legacy:
            reply = reply[0] if reply else None
    return [reply] if resp_version() == 3 else reply


def wrong_type_error(expected: str) -> Error:
    """Return the error for a legacy path that matches a value of the wrong type."""
    return Error(f"wrong type of path value - expected {expected}", "WRONGTYPE")


def _reply_with_match_lengths(
    document: Document | None,
    path: bytes,
    kind: type,
    measure: Callable[[Any], Any],
    type_error: Error,
) -> Any:
    """Apply `measure` to each match of the given type and return the reply."""
    parsed = parse_path_argument(path)
    if document is None:
        if parsed.is_legacy:
            return None
        raise Error(MISSING_KEY_ERROR)
    found = parsed.matching_values(document.parsed_value())
    if not parsed.is_legacy:
        return [measure(value) if type(value) is kind else None for value in found]
    if not found and kind is dict:
        return None  # RedisJSON only does this for objects.
    value = first_match(found)
    if type(value) is not kind:
        raise type_error
    return measure(value)


def _missing_or_wrong_type_error(kind: str) -> Error:
    return Error(f"{MISSING_PATH_ERROR} or not {kind}")


def _utf8_byte_length(text: str) -> int:
    budget().spend(len(text) / _JSON_BYTES_PER_BUDGET_STEP)
    return len(text.encode())


@command("JSON.STRLEN key [path]", "readonly")
def json_strlen(document: Document | None, path: bytes = b".") -> Any:
    """Return the length of a string in bytes."""
    type_error = wrong_type_error("string")
    return _reply_with_match_lengths(document, path, str, _utf8_byte_length, type_error)


@command("JSON.ARRLEN key [path]", "readonly")
def json_arrlen(document: Document | None, path: bytes = b".") -> Any:
    """Return the length of an array."""
    return _reply_with_match_lengths(
        document, path, list, len, _missing_or_wrong_type_error("an array")
    )


@command("JSON.OBJLEN key [path]", "readonly")
def json_objlen(document: Document | None, path: bytes = b".") -> Any:
    """Return the number of keys of an object."""
    return _reply_with_match_lengths(document, path, dict, len, wrong_type_error("object"))


def _list_object_keys(value: dict[str, Any]) -> list[str]:
    budget().spend(len(value), _POINTER_BYTES * len(value))
    return [*value]


@command("JSON.OBJKEYS key [path]", "readonly")
def json_objkeys(document: Document | None, path: bytes = b".") -> Any:
    """Return the keys of an object."""
    return _reply_with_match_lengths(
        document, path, dict, _list_object_keys, _missing_or_wrong_type_error("an object")
    )


@command("JSON.DEBUG subcommand:oneof(MEMORY|HELP) [key] [path]", "readonly", keys="2")
def json_debug(subcommand: bytes, key: Key[Document] | None = None, path: bytes = b".") -> Any:
    """Return the memory usage of values."""
    if subcommand == b"HELP":
        return ["MEMORY <key> [path] - the memory of values in bytes", "HELP - this text"]
    if key is None:
        raise Error(SYNTAX_ERROR)
    parsed = parse_path_argument(path)
    document = key.value
    found = [] if document is None else parsed.matching_values(document.parsed_value())
    sizes = [*map(_serialized_length, found)]
    if not parsed.is_legacy:
        return sizes
    return 0 if document is None else first_match(sizes)
