"""`--one-slot`: transparently store all client keys in a single slot.

The proxy prefixes each key in a request with a hash tag, so `queue` becomes `{jobs}queue`, and
strips the tag from keys in replies. Requests never need to be split: they all go to the slot's
owner, which runs transactions and scripts as a standalone server would.
"""

import hashlib
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final

from ...node.cluster_client.raw import split_raw_elements
from ...node.dispatch.registry import Command, CommandSpec
from ...node.resp.encoder import OK, array, bulk, integer
from ...node.runtime.forwarding.splitting import (
    Args,
    CrossNodePlanner,
    RequestPart,
    RequestPlan,
    resolve_last_ids,
    split_transaction,
)
from ...slots.hashing import key_slot
from ...slots.keyspec import InvalidKeySpecError, key_positions
from ...slots.randomness import RandomGenerator
from .script_source import POP_COMMANDS_RETURNING_KEY, wrap_script

_SORT_COMMANDS: Final = ("sort", "sort_ro")
#: The path of indexes that leads to the keys in each command's reply. `_KEY_PATH_WILDCARD`
#: matches every element.
_KEY_PATH_WILDCARD: Final = -1
_KEY_PATHS_IN_REPLY: Final[dict[str, tuple[int, ...]]] = {
    "keys": (_KEY_PATH_WILDCARD,),
    "scan": (1, _KEY_PATH_WILDCARD),
    **dict.fromkeys(POP_COMMANDS_RETURNING_KEY, (0,)),
    **dict.fromkeys(("xread", "xreadgroup"), (_KEY_PATH_WILDCARD, 0)),
}
#: The size limit of the script cache. Clients must resend scripts that were evicted.
_SCRIPT_CACHE_BYTES_MAX: Final = 16 << 20
_SCRIPT_CACHE_ENTRY_OVERHEAD: Final = 300
#: A digest that matches no script, to make the node reply with NOSCRIPT.
_UNKNOWN_SCRIPT_SHA: Final = b"0" * 40
_RANDOMKEY_SAMPLE_SIZE: Final = b"1000"
_DELETE_TAGGED_KEYS_SCRIPT: Final = b"""\
local cursor = '0'
repeat
    local reply = redis.call('SCAN', cursor, 'MATCH', KEYS[1] .. '*', 'COUNT', 1000)
    cursor = reply[1]
    for _, key in ipairs(reply[2]) do redis.call('UNLINK', key) end
until cursor == '0'
return redis.status_reply('OK')"""


class OneSlotRewriter:
    """Rewrites the requests of all proxy clients, as a replacement for `splitting.split`."""

    def __init__(self, name: str) -> None:
        self.tag: Final = b"{%b}" % name.encode()
        self.slot: Final = key_slot(self.tag)
        #: Script sources, keyed by the digest of the original, unwrapped script.
        self._script_source_by_sha: OrderedDict[bytes, bytes] = OrderedDict()
        self._script_cache_bytes = 0
        self._handlers_by_command: Final[
            dict[str, Callable[[Args, RandomGenerator], RequestPlan]]
        ] = {
            "dbsize": self._handle_dbsize,
            "flushall": self._handle_flush,
            "flushdb": self._handle_flush,
            "randomkey": self._handle_randomkey,
            "script|exists": self._handle_script_exists,
            "script|flush": self._handle_script_flush,
            "script|load": self._handle_script_load,
        }

    def split(
        self,
        command: Command,
        args: Args,
        primaries: Sequence[int],
        rng: RandomGenerator,
        combine: CrossNodePlanner,
    ) -> RequestPlan:
        """Return the commands to send for a request, and a function that builds the reply."""
        special = self._handlers_by_command.get(command.full_name)
        if special is not None:
            return special(args, rng)
        spec = command.spec
        plan_request = partial(self._plan_one_command, merge=partial(self._remove_tag, spec))
        return resolve_last_ids(command, self._add_tag(spec, args), plan_request)

    def split_transaction(
        self, requests: Sequence[tuple[Command, Args]], watched: Sequence[bytes]
    ) -> RequestPlan:
        """Like `split`, but for the commands queued between MULTI and EXEC."""
        tagged = [(command, self._add_tag(command.spec, args)) for command, args in requests]
        (part,) = split_transaction(tagged, ()).parts

        def untag(reply: bytes) -> bytes:
            if not reply.startswith(b"*") or reply.startswith(b"*-"):
                return reply
            replies = zip(requests, split_raw_elements(reply), strict=True)
            return array([self._remove_tag(command.spec, each) for (command, _), each in replies])

        return self._plan_commands(part.commands, untag)

    def _plan_one_command(
        self, args: Args, merge: Callable[[bytes], bytes | RequestPlan]
    ) -> RequestPlan:
        return self._plan_commands([args], merge)

    def _plan_commands(
        self, commands: Sequence[Args], merge: Callable[[bytes], bytes | RequestPlan]
    ) -> RequestPlan:
        def merge_or_fail(replies: list[bytes]) -> bytes | RequestPlan:
            (reply,) = replies
            # Some error messages contain keys.
            return reply.replace(self.tag, b"") if reply.startswith(b"-") else merge(reply)

        return RequestPlan([RequestPart(self.slot, commands)], merge_or_fail)

    # --- adding and removing the tag --------------------------------------------------------------

    def _add_tag(self, spec: CommandSpec, args: Args) -> Args:
        """Return a request with the hash tag added to its keys."""
        rewritten = [*args]
        try:
            positions = [position for position, _ in key_positions(spec.key_specs, args)]
        except InvalidKeySpecError:
            return rewritten  # Let the node report the error.
        name = spec.full_name
        if name in _SORT_COMMANDS:
            positions += _sort_pattern_positions(args)
        elif name == "keys":
            positions.append(1)
        elif name == "scan":
            # The last MATCH applies.
            rewritten[2:2] = [b"MATCH", b"*"]
            positions += [
                at + 1
                for at in range(2, len(rewritten) - 1, 2)
                if rewritten[at].upper() == b"MATCH"
            ]
        elif name in ("eval", "eval_ro"):
            self._cache_script(args[1])
            rewritten[1] = wrap_script(args[1], self.tag)
        elif name in ("evalsha", "evalsha_ro"):
            script = self._script_source_by_sha.get(args[1].lower())
            if script is None:
                rewritten[1] = _UNKNOWN_SCRIPT_SHA
            else:
                # Send EVAL instead, because the node may not have the script after a failover.
                rewritten[:2] = [name.replace("sha", "").encode(), wrap_script(script, self.tag)]
                self._script_source_by_sha.move_to_end(args[1].lower())
        for position in positions:
            rewritten[position] = self.tag + rewritten[position]
        return rewritten

    def _remove_tag(self, spec: CommandSpec, reply: bytes) -> bytes:
        """Return a reply with the hash tag removed from its keys."""
        path = _KEY_PATHS_IN_REPLY.get(spec.full_name)
        return reply if path is None else self._remove_tag_at_path(reply, path)

    def _remove_tag_at_path(self, reply: bytes, path: tuple[int, ...]) -> bytes:
        kind = reply[:1]
        size = reply[1 : reply.find(b"\r\n")]
        if not path:
            return bulk(_bulk_contents(reply).removeprefix(self.tag)) if kind == b"$" else reply
        if kind not in b"*%" or size == b"-1":
            return reply
        found = split_raw_elements(reply)
        (position, *rest) = path
        if kind == b"%":
            # In RESP3, XREAD replies with a map whose keys are the stream names.
            chosen = range(0, len(found), 2)
            rest = []
        else:
            chosen = (
                range(len(found))
                if position == _KEY_PATH_WILDCARD
                else range(position, position + 1)
            )
        for index in chosen:
            found[index] = self._remove_tag_at_path(found[index], (*rest,))
        return b"%b%b\r\n%b" % (kind, size, b"".join(found))

    def untag_notification(self, channel: bytes, message: bytes) -> tuple[bytes, bytes] | None:
        """Strip the tag from a keyspace notification, or return None if its key has no tag."""
        if channel.startswith(b"__keyspace@"):
            database, mark, key = channel.partition(b"__:")
            untagged = key.removeprefix(self.tag)
            return None if untagged == key else (database + mark + untagged, message)
        if channel.startswith(b"__keyevent@"):
            untagged = message.removeprefix(self.tag)
            return None if untagged == message else (channel, untagged)
        return channel, message

    # --- scripts ---------------------------------------------------------------------------------

    def _cache_script(self, script: bytes) -> bytes:
        """Cache a script for EVALSHA, and return its digest."""
        digest = hashlib.sha1(script, usedforsecurity=False).hexdigest().encode()
        if digest not in self._script_source_by_sha:
            self._script_cache_bytes += len(script) + _SCRIPT_CACHE_ENTRY_OVERHEAD
        self._script_source_by_sha[digest] = script
        self._script_source_by_sha.move_to_end(digest)
        while self._script_cache_bytes > _SCRIPT_CACHE_BYTES_MAX:
            _, oldest = self._script_source_by_sha.popitem(last=False)
            self._script_cache_bytes -= len(oldest) + _SCRIPT_CACHE_ENTRY_OVERHEAD
        return digest

    def _handle_script_load(self, args: Args, rng: RandomGenerator) -> RequestPlan:
        """Handle SCRIPT LOAD, forwarding the script so that the node validates it."""
        script = args[2]
        rewritten = [*args[:2], wrap_script(script, self.tag)]
        return self._plan_one_command(rewritten, lambda reply: bulk(self._cache_script(script)))

    def _handle_script_exists(self, args: Args, rng: RandomGenerator) -> RequestPlan:
        found = [integer(digest.lower() in self._script_source_by_sha) for digest in args[2:]]
        return RequestPlan([], lambda replies: array(found))

    def _handle_script_flush(self, args: Args, rng: RandomGenerator) -> RequestPlan:
        """Handle SCRIPT FLUSH locally, because other clients may use the nodes' scripts."""
        self._script_source_by_sha.clear()
        self._script_cache_bytes = 0
        return RequestPlan([], lambda replies: OK)

    # --- commands that affect all keys ------------------------------------------------------------

    def _handle_dbsize(self, args: Args, rng: RandomGenerator) -> RequestPlan:
        """Handle DBSIZE. Untagged keys in the same slot are also counted, but are rare."""
        return self._plan_one_command(
            [b"CLUSTER", b"COUNTKEYSINSLOT", b"%d" % self.slot], lambda reply: reply
        )

    def _handle_randomkey(self, args: Args, rng: RandomGenerator) -> RequestPlan:
        def pick(reply: bytes) -> bytes | RequestPlan:
            keys = [
                key
                for key in map(_bulk_contents, split_raw_elements(reply))
                if key.startswith(self.tag)
            ]
            if keys:
                return bulk(rng.choice(keys).removeprefix(self.tag))
            # Let the node produce the null reply, in the client's protocol version.
            return self._plan_one_command(
                [b"EVAL", b"return false", b"1", self.tag], lambda null: null
            )

        return self._plan_one_command(
            [b"CLUSTER", b"GETKEYSINSLOT", b"%d" % self.slot, _RANDOMKEY_SAMPLE_SIZE], pick
        )

    def _handle_flush(self, args: Args, rng: RandomGenerator) -> RequestPlan:
        """Handle FLUSHALL and FLUSHDB by deleting only the keys that have the tag."""
        return self._plan_one_command(
            [b"EVAL", _DELETE_TAGGED_KEYS_SCRIPT, b"1", self.tag], lambda reply: reply
        )


def _bulk_contents(reply: bytes) -> bytes:
    """Return the contents of a bulk string."""
    return reply.partition(b"\r\n")[2][:-2]


def _sort_pattern_positions(args: Args) -> Iterator[int]:
    """Yield the positions of SORT's BY and GET patterns, which refer to other keys."""
    position = 2
    while position < len(args) - 1:
        option = args[position].upper()
        if option in (b"BY", b"GET") and args[position + 1] != b"#":
            yield position + 1
        position += {b"BY": 2, b"GET": 2, b"STORE": 2, b"LIMIT": 3}.get(option, 1)
