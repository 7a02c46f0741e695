"""Formats replies as human-readable text, raw data or JSON."""

from typing import Final

from ...node.cluster_client.replies import TypedReply

_ITEM_NUMBER_SUFFIX_BY_TYPE: Final = {b"~": "~", b"%": "#"}
_AGGREGATE_TYPE_NAMES: Final = {b"*": "array", b"%": "hash", b"~": "set", b">": "push"}
_ESCAPES: Final = {
    ord("\\"): "\\\\",
    ord('"'): '\\"',
    ord("\n"): "\\n",
    ord("\r"): "\\r",
    ord("\t"): "\\t",
    7: "\\a",
    8: "\\b",
}


def quote_bytes(data: bytes) -> str:
    """Quote a byte string, escaping everything except printable ASCII."""
    letters = (
        _ESCAPES.get(byte) or (chr(byte) if 32 <= byte < 127 else f"\\x{byte:02x}") for byte in data
    )
    return f'"{"".join(letters)}"'


def escape_unprintable(text: str) -> str:
    """Escape unprintable characters, which could otherwise control the terminal."""
    return "".join(each if each.isprintable() else repr(each)[1:-1] for each in text)


def format_pretty(reply: TypedReply, indent: str = "") -> str:
    """Format a reply with types, like redis-cli in a terminal."""
    match reply:
        case (_, None):
            return "(nil)"
        case (_, tuple()):
            return _format_aggregate(reply, indent)
        case (b"$", bytes(data)):
            return quote_bytes(data)
        case (b"-" | b"!", _):
            return f"(error) {reply_text(reply)}"
        case (b":" | b",", _):
            return f"({'integer' if reply.type_byte == b':' else 'double'}) {reply_text(reply)}"
    return reply_text(reply)


def _format_aggregate(reply: TypedReply, indent: str) -> str:
    if not reply.items:
        return f"(empty {_AGGREGATE_TYPE_NAMES[reply.type_byte]})"
    is_map = reply.type_byte == b"%"
    count = len(reply.items) // (2 if is_map else 1)
    width = len(str(count))
    inner = indent + " " * (width + 2)
    lines = []
    for number in range(count):
        head = f"{number + 1:>{width}}{_ITEM_NUMBER_SUFFIX_BY_TYPE.get(reply.type_byte, ')')} "
        if is_map:
            key, value = reply.items[2 * number : 2 * number + 2]
            text = f"{format_pretty(key, inner)} => {format_pretty(value, inner)}"
        else:
            text = format_pretty(reply.items[number], inner)
        # The caller has already written the start of the first line.
        lines.append((indent if number else "") + head + text)
    return "\n".join(lines)


def format_raw(reply: TypedReply) -> bytes:
    """Format a reply for other programs: only the data, one element per line."""
    match reply:
        case (_, None):
            return b""
        case (_, int(number)):
            return b"%d" % number
        case (b"%", tuple(items)):
            pairs = zip(items[::2], items[1::2], strict=True)
            return b"\n".join(format_raw(key) + b" " + format_raw(value) for key, value in pairs)
        case (_, tuple(items)):
            return b"\n".join(map(format_raw, items))
        case (b"#", _):
            return b"(true)" if reply.value == b"t" else b"(false)"
        case (b"=", _):
            # A verbatim string starts with its format, such as `txt:`.
            return reply.text[4:]
    return reply.text


def reply_text(reply: TypedReply) -> str:
    """Return a reply's raw data as a string."""
    return format_raw(reply).decode(errors="replace")


Json = str | int | float | bool | None | list["Json"] | dict[str, "Json"]


def as_json(reply: TypedReply) -> Json:
    """Convert a reply to JSON; an error becomes `{"error": text}`."""
    match reply:
        case (_, None):
            return None
        case (_, int(number)):
            return number
        case (b"%", tuple(items)):
            pairs = zip(items[::2], items[1::2], strict=True)
            return {
                format_raw(key).decode(errors="replace"): as_json(value) for key, value in pairs
            }
        case (_, tuple(items)):
            return [as_json(item) for item in items]
        case (b"(", _):
            return int(reply.text)
        case (b",", _):
            return _json_number(reply.text.decode())
        case (b"#", _):
            return reply.value == b"t"
        case (b"-" | b"!", _):
            return {"error": reply_text(reply)}
    return format_raw(reply).decode(errors="backslashreplace")


def _json_number(text: str) -> Json:
    """Parse a double. Infinity and NaN stay strings, since JSON can't represent them."""
    number = float(text)
    return number if abs(number) < float("inf") else text
