"""Commands that apply to the whole keyspace, of which each shard only holds a part.

A reply either covers all shards or comes with a note that it doesn't. If any shard fails to
respond, the whole command fails.
"""

from collections.abc import Iterator, Sequence
from contextlib import closing
from itertools import chain
from typing import Final

from ...node.cluster_client.channel import Reply
from ...node.cluster_client.replies import TypedReply
from ...node.cluster_client.topology import parse_cluster_slots
from ...slots.address import Address
from .connection import ClusterConnection

_FAN_OUT_COMMANDS: Final = frozenset({b"keys", b"dbsize"})
#: Cluster-wide alternatives to suggest. The CLI never deletes data on nodes the user didn't name.
_CLUSTER_WIDE_ALTERNATIVES: Final = {
    b"scan": "clustrio cli --scan",
    **{
        name.lower(): f"clustrio cluster call --only-primaries {name.decode()}"
        for name in (b"FLUSHALL", b"FLUSHDB", b"RANDOMKEY")
    },
}


def call(client: ClusterConnection, args: Sequence[bytes]) -> tuple[TypedReply, str]:
    """Run a command. Return its reply, and a note if it only covers one of several shards."""
    name = args[0].lower()
    if name not in _FAN_OUT_COMMANDS and name not in _CLUSTER_WIDE_ALTERNATIVES:
        return client.call(args), ""
    primaries = _primaries(client)
    if (
        primaries
        and name in _FAN_OUT_COMMANDS
        and client.follows_redirects
        and client.queued_multi_commands is None
    ):
        return _merge_replies([_call_on_node(client, address, args) for address in primaries]), ""
    reply = client.call(args)
    if reply.is_error or not primaries or len(primaries) == 1 or _is_forwarding_enabled(client):
        return reply, ""
    advice = (
        f"; to cover all shards, use '{_CLUSTER_WIDE_ALTERNATIVES[name]}'"
        if name in _CLUSTER_WIDE_ALTERNATIVES
        else ""
    )
    return (
        reply,
        f"the reply from {client.address} covers only 1 of {len(primaries)} shards{advice}",
    )


def scan(client: ClusterConnection, options: Sequence[bytes]) -> Iterator[TypedReply]:
    """Yield the keys of all shards, or of this node if it's standalone or `--no-redirects` is set.

    If a node returns an error, yield it as the last item.
    """
    primaries = _primaries(client) if client.follows_redirects else []
    for address in primaries or [client.address]:
        with closing(client.direct_connection(address)) as node:
            cursor = None
            while cursor != b"0":
                reply = node.call([b"SCAN", cursor or b"0", *options])
                if reply.is_error:
                    yield reply
                    return
                cursor = reply.items[0].text
                yield from reply.items[1].items


def _primaries(client: ClusterConnection) -> list[Address]:
    """Return the primaries that own slots, or an empty list for a standalone server."""
    client.connect()
    # Use a separate connection, since the user's may be in a transaction or rely on forwarding.
    with closing(client.direct_connection(client.address)) as node:
        rows = parse_cluster_slots(
            _to_untyped_reply(node.call_on_own_behalf("CLUSTER", "SLOTS")), client.address.host
        )
        return sorted({nodes[0] for _, nodes in rows})


def _to_untyped_reply(reply: TypedReply) -> Reply:
    return [*map(_to_untyped_reply, reply.items)] if isinstance(reply.value, tuple) else reply.value


def _call_on_node(client: ClusterConnection, address: Address, args: Sequence[bytes]) -> TypedReply:
    with closing(client.direct_connection(address)) as node:
        return node.call(args)


def _merge_replies(replies: list[TypedReply]) -> TypedReply:
    if failure := next((reply for reply in replies if reply.is_error), None):
        return failure
    if isinstance(replies[0].value, int):
        return TypedReply(b":", sum(reply.number for reply in replies))
    return TypedReply(
        replies[0].type_byte, tuple(chain.from_iterable(each.items for each in replies))
    )


def _is_forwarding_enabled(client: ClusterConnection) -> bool:
    """Return whether the node forwards commands to the other shards itself."""
    with closing(client.direct_connection(client.address)) as node:
        return _to_untyped_reply(node.call_on_own_behalf("CONFIG", "GET", "cluster-forward")) == [
            b"cluster-forward",
            b"yes",
        ]
