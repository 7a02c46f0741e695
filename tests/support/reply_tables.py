"""Tables of requests and their replies, for a node in memory.

    SET key "a value" -> OK
    MGET key none     -> [a value, nil]
    INCR key          -> -ERR value is not an integer...

Requests are split as by a shell. Replies are written without quotes, errors begin with `-`, and
`...` at the end stands for any rest. A request without `->` only has to succeed.
"""

import shlex

from .memory_node import DecodedReply, Failure, MemoryClient


def format_reply(reply: DecodedReply) -> str:
    """Format a reply in the notation of the tables."""
    match reply:
        case None:
            return "nil"
        case Failure():
            return f"-{reply}"
        case bytes():
            return reply.decode("ascii", "backslashreplace")
        case list():
            return f"[{', '.join(map(format_reply, reply))}]"
        case dict():
            pairs = (f"{format_reply(key)}: {format_reply(each)}" for key, each in reply.items())
            return f"{{{', '.join(pairs)}}}"
    return str(reply)


def assert_replies(client: MemoryClient, table: str) -> None:
    """Send each request of a table, and fail with a list of all lines that got an unexpected
    reply.
    """
    mismatches = []
    for line in table.strip().splitlines():
        request, _, expected = map(str.strip, line.partition(" -> "))
        reply = client.call(*shlex.split(request))
        text = format_reply(reply)
        if expected.endswith("..."):
            text = f"{text[: len(expected) - 3]}..."
        if text != expected if expected else isinstance(reply, Failure):
            mismatches.append(f"{request} -> {format_reply(reply)}, not {expected or 'a success'}")
    assert not mismatches, "\n".join(mismatches)
