"""Validate and send console commands and edits.

Every command that the page composes goes through `Console._validate_command`. While the view is
locked, it only allows commands that the server flags as read-only, plus a short allowlist. Some
commands are blocked even when the view is unlocked.
"""

from collections.abc import Callable, Sequence
from typing import Final

import hiredis

from ...node.cluster_client.channel import Command
from ...node.cluster_client.replies import TypedReply
from ...node.resp.exact_parser import split_inline
from ..admin.failures import AdminError, UnreachableError
from ..admin.screen import Json
from ..cli.replies import escape_unprintable, format_pretty
from ..common.wire import Reply
from .keys import HOT_KEY_SAMPLING_DECOY_COMMAND
from .names import escape_bytes
from .nodes import NodePool, as_text, require_list
from .values import DECODED_BYTES_MAX, PAGE_BYTES, content_hash


def _command_set(text: str) -> frozenset[str]:
    return frozenset(text.split())


#: Commands that are always blocked, because they destroy data, stall a node, or change the state of
#: the connection that all of the page's requests share.
_FORBIDDEN_COMMANDS: Final = _command_set(
    "keys flushall flushdb swapdb monitor debug shutdown wait waitaof migrate subscribe psubscribe "
    "ssubscribe unsubscribe punsubscribe sunsubscribe multi exec discard watch unwatch select auth "
    "hello reset quit readonly readwrite asking client lcs"
)
#: Commands that are safe to run, although they aren't flagged as read-only.
_UNFLAGGED_READONLY_COMMANDS: Final = _command_set(
    "ping echo time info role lastsave slowlog|get slowlog|len latency|latest latency|history "
    "memory|stats cluster|info cluster|nodes cluster|shards cluster|slots cluster|keyslot "
    "cluster|countkeysinslot command|count command|info command|docs acl|whoami module|list "
    "pubsub|numsub"
)
#: Commands that may be flagged as read-only, but modify state or run arbitrary code.
_UNSAFE_READONLY_COMMANDS: Final = _command_set("touch pfcount eval_ro evalsha_ro fcall_ro")
#: The search commands that really are read-only. Some versions of the search module flag all of
#: their commands as read-only.
_READONLY_SEARCH_COMMANDS: Final = _command_set(
    "ft.search ft.aggregate ft.info ft._list ft.explain"
)
#: Commands that are flagged as fast, but return an entire value.
_FULL_VALUE_COMMANDS: Final = _command_set("get getdel getex getset mget")
#: Commands that aren't flagged as fast, but whose cost barely depends on the size of the key.
_BOUNDED_COST_COMMANDS: Final = _command_set(
    "hscan sscan zscan lindex lset unlink rename setrange object|encoding object|freq "
    "object|idletime object|refcount json.type json.objlen json.arrlen xinfo|groups"
)
_INDEX_RANGE_COMMANDS: Final = _command_set("lrange zrange zrevrange getrange")
_REQUESTED_ELEMENTS_MAX: Final = 1000
_KEYS_PER_COMMAND_MAX: Final = 100


class ReadOnlyViewError(AdminError):
    """The command may write, but the view is locked."""


class Console:
    """Validates commands and sends them to the right node."""

    def __init__(self, nodes: NodePool, is_unlocked: Callable[[], bool]) -> None:
        self._nodes = nodes
        self._are_writes_allowed = is_unlocked

    def run(self, line: str) -> dict[str, Json]:
        """Run a command line in `clustrio cli` syntax. Raise AdminError if it is rejected."""
        args = split_inline(line.encode(errors="surrogatepass"))
        if not args:
            raise AdminError("a quote is not closed" if line.strip() else "no command", "try again")
        key = self._validate_command(args)
        if args[0].lower() == b"dbsize" and not args[1:]:
            total = sum(node.call_for_int("DBSIZE") for node in self._nodes.primaries)
            return {"reply": f"(integer) {total}", "node": None}
        try:
            node, (_, reply) = self._nodes.send_to_owner(
                key, [HOT_KEY_SAMPLING_DECOY_COMMAND, args], may_retry=False
            )
        except UnreachableError as failure:
            raise AdminError(failure.text, "the command may or may not have run") from None
        text = "\n".join(map(escape_unprintable, _format_reply(reply).splitlines()))
        return {
            "reply": text[:PAGE_BYTES] + " (cut)" if len(text) > PAGE_BYTES else text,
            "node": node.display_number if self._nodes.is_cluster else None,
            "may_have_written": self._are_writes_allowed(),
        }

    def apply_edit(
        self, args: Sequence[bytes], read_command: Sequence[bytes], version: str
    ) -> None:
        """Apply an edit using optimistic locking.

        If `read_command` isn't empty, that command is run first, and the edit is only applied if
        its reply still matches `version`.
        """
        key = self._validate_command(args)
        if key is None or (read_command and self._validate_command(read_command) != key):
            raise AdminError("an edit must affect exactly one key", "use the console")
        node = self._nodes.owner_of(key)
        commands: list[Command] = [args]
        with node.lock:
            try:
                node.call("WATCH", key)
                if read_command:
                    now = node.call(*read_command)
                    if not isinstance(now, bytes) or content_hash(now) != version:
                        raise _concurrent_change_error()
                if args[0].upper() == b"HSET":
                    # HSET clears a field's TTL, so restore it afterwards. Servers without field
                    # expiration return an error here, which is ignored.
                    field = ("FIELDS", 1, args[2])
                    match node.call_pipeline([("HPEXPIRETIME", key, *field)]):
                        case [[int(at_ms)]] if at_ms > 0:
                            commands.append(("HPEXPIREAT", key, at_ms, *field))
                node.call("MULTI")
                queued = node.call_pipeline(commands)
                (results,) = node.call_pipeline([("EXEC",)])
            except AdminError:
                # Closing the connection also discards the WATCH and MULTI state.
                node.close()
                raise
        if results is None:
            raise _concurrent_change_error()
        for reply in [*queued, *(results if isinstance(results, list) else [results])]:
            if isinstance(reply, hiredis.ReplyError):
                raise node.reply_error(args, reply)

    def _validate_command(self, args: Sequence[bytes]) -> bytes | None:
        """Raise AdminError if a command isn't allowed. Otherwise, return its first key, if any."""
        first = as_text(args[0]).lower()
        if first in _FORBIDDEN_COMMANDS:
            hint = "search for a pattern instead" if first == "keys" else "use 'clustrio cli'"
            raise AdminError(f"this page never sends {first.upper()}", hint)
        name, flags = self._lookup_command_info(args)
        title = name.replace("|", " ").upper()
        if name not in _UNFLAGGED_READONLY_COMMANDS:
            if flags & {"blocking", "admin"}:
                raise AdminError(f"this page never sends {title}", "use 'clustrio cli'")
            is_reading = (
                "readonly" in flags
                and "write" not in flags
                and name not in _UNSAFE_READONLY_COMMANDS
            )
            if name.startswith("ft."):
                is_reading = name in _READONLY_SEARCH_COMMANDS
            if not is_reading and not self._are_writes_allowed():
                raise ReadOnlyViewError(
                    f"{title} may write, and the page is read-only", "unlock it"
                )
        _, (found,) = self._nodes.send_to_owner(None, [("COMMAND", "GETKEYS", *args)])
        keys = [key for key in found if isinstance(key, bytes)] if isinstance(found, list) else []
        count = _requested_element_count(name, args)
        if len(keys) > _KEYS_PER_COMMAND_MAX or (count or 0) > _REQUESTED_ELEMENTS_MAX:
            raise AdminError(f"{title} requests too much data", "request a smaller range")
        if count is None and not _has_bounded_cost(name, flags, args):
            for key in keys:
                self._require_small_key(key, title)
        return keys[0] if keys else None

    def _lookup_command_info(self, args: Sequence[bytes]) -> tuple[str, frozenset[str]]:
        """Look up the full name and flags of a command or subcommand using COMMAND INFO."""
        command = ("COMMAND", "INFO", b"|".join(args[:2]), args[0])
        node, (reply,) = self._nodes.send_to_owner(None, [command])
        for entry in require_list(node, command, reply):
            match entry:
                case [bytes(name), _, list(flags), *_] if b"|" not in args[0]:
                    return as_text(name).lower(), frozenset(map(as_text, flags))
        raise AdminError(
            f"the server has no command {escape_bytes(args[0][:50])}", "check the spelling"
        )

    def _require_small_key(self, key: bytes, title: str) -> None:
        node, (size,) = self._nodes.send_to_owner(key, [("MEMORY", "USAGE", key)])
        if isinstance(size, Exception):
            raise node.reply_error(["MEMORY"], size)
        if isinstance(size, int) and size > DECODED_BYTES_MAX:
            raise AdminError(
                f"{title} may read all {size / 1e6:,.0f} MB of {escape_bytes(key)}",
                "open the key, which reads it page by page, or request a range",
            )


def _concurrent_change_error() -> AdminError:
    return AdminError("someone else has changed the key since you opened it", "reload the key")


def _requested_element_count(name: str, args: Sequence[bytes]) -> float | None:
    """Return the number of elements that a command requests, or None if it isn't specified.

    Byte ranges are scaled so that PAGE_BYTES corresponds to _REQUESTED_ELEMENTS_MAX elements.
    """
    upper = [arg.upper() for arg in args]
    try:
        if name in _INDEX_RANGE_COMMANDS and not {b"BYSCORE", b"BYLEX"} & set(upper[4:]):
            start, end = int(args[2]), int(args[3])
            unit = PAGE_BYTES / _REQUESTED_ELEMENTS_MAX if name == "getrange" else 1
            return max(0, end - start) / unit if (start < 0) == (end < 0) else None
        if name.endswith("scan") or name in ("xrange", "xrevrange"):
            # COUNT can be repeated (the server uses the last one), so check every occurrence.
            positions = [index for index in range(2, len(args) - 1) if upper[index] == b"COUNT"]
            counts = [int(args[index + 1]) for index in positions if args[index + 1].isdigit()]
            return max(counts, default=None)
        if name.startswith("z") and "range" in name and upper[-3] == b"LIMIT":
            return int(args[-1]) + int(args[-2]) if int(args[-1]) >= 0 else None
        if name.endswith(("randmember", "randfield", "pop", "popmin", "popmax")):
            return abs(int(args[2])) if args[2:] else 1
    except ValueError, IndexError:
        # Let the server report the syntax error.
        return None
    return None


def _has_bounded_cost(name: str, flags: frozenset[str], args: Sequence[bytes]) -> bool:
    """Return whether a command is cheap regardless of the size of its keys."""
    match name:
        case "set":
            return b"GET" not in map(bytes.upper, args[3:])
        case "memory|usage":
            return len(args) == 3
        case "json.get":
            return len(args) == 3 and args[2] not in (b"$", b".") and b".." not in args[2]
    return name in _BOUNDED_COST_COMMANDS or ("fast" in flags and name not in _FULL_VALUE_COMMANDS)


def _format_reply(reply: Reply) -> str:
    # Show status replies and multiline text such as INFO without quotes. The parser doesn't
    # distinguish a status reply from a bulk string.
    if isinstance(reply, bytes) and (reply in (b"OK", b"PONG") or b"\r\n" in reply):
        return as_text(reply[: PAGE_BYTES + 1])
    return format_pretty(_to_typed_reply(reply))


def _to_typed_reply(reply: Reply) -> TypedReply:
    match reply:
        case list():
            return TypedReply(b"*", tuple(map(_to_typed_reply, reply)))
        case int():
            return TypedReply(b":", reply)
        case bytes() | None:
            return TypedReply(b"$", reply and reply[:PAGE_BYTES])
    return TypedReply(b"-", str(reply).encode(errors="replace"))


def commands_for_autocomplete() -> list[Json]:
    """Return the commands for autocompletion, using the same table as `clustrio cli`."""
    # Imported lazily, because it loads all commands.
    from ..cli.command_syntax import command_specs, full_command_name, usage_line

    return [
        {"name": full_command_name(each), "usage": usage_line(each), "summary": each.summary}
        for name, spec in sorted(command_specs().items())
        if name.lower() not in _FORBIDDEN_COMMANDS
        for each in spec.subcommands.values() or [spec]
    ]
