"""The rules for naming a node on the command line, which all commands share."""

import re
from typing import Final

from ...slots.address import Address
from ...slots.hashing import SLOT_COUNT, key_slot
from .errors import LocalServerError
from .state_files import RunningCluster, running_clusters

#: A shorter prefix of an ID could be a node number or a port, and match a node by accident.
ID_PREFIX_CHARS_MIN: Final = 6
#: What precedes the colon in a target, which names a node by its current role, as in `primary:1`.
TARGET_KINDS: Final = ("node", "primary", "replica", "key")
#: A longer number is a port, since hosts can have these names too, as in `primary:6379`.
_TARGET_PATTERN: Final = re.compile(r"(node|primary|replica):[0-9]{1,3}|key:.+", re.DOTALL)
TARGET_FORMS: Final = "primary:N or replica:N for shard N, or key:KEY for the primary of a key"
NODE_FORMS: Final = (
    f"HOST:PORT, a unique port, at least {ID_PREFIX_CHARS_MIN} characters of its ID, or key:KEY "
    "for the primary of a key; in a local cluster, also its number, or primary:N or replica:N for "
    "shard N"
)
#: The hosts at which the nodes of a local cluster can be reached.
LOCAL_HOSTS: Final = ("127.0.0.1", "localhost")


def is_id_prefix(text: str, node_id: str) -> bool:
    """Return whether an argument is a valid abbreviation of a node ID."""
    return len(text) >= ID_PREFIX_CHARS_MIN and node_id.startswith(text.lower())


def is_target(text: str) -> bool:
    """Return whether a name has a form such as `primary:1` or `key:jobs`."""
    return _TARGET_PATTERN.fullmatch(text) is not None


def slot_of_target(target: str, shard_count: int) -> int:
    """Return a slot of the shard that `key:KEY`, `primary:N` or `replica:N` refers to.

    Shard N is the owner of the middle of the Nth slot range that the cluster started with.
    """
    kind, _, value = target.partition(":")
    if kind == "key":
        # A key from the command line isn't necessarily valid UTF-8.
        return key_slot(value.encode(errors="surrogateescape"))
    number = int(value)
    if not 1 <= number <= shard_count:
        raise LocalServerError(f"there is no shard {number}: use 1 to {shard_count}")
    return SLOT_COUNT * (2 * number - 1) // (2 * shard_count)


def local_cluster_at(address: Address) -> RunningCluster | None:
    """Return the cluster of `clustrio up` that has a node at this address, if there is one."""
    running = running_clusters() if address.host in LOCAL_HOSTS else []
    return next((state for state in running if address.port in state.ports), None)


def addresses_by_number(seed: Address) -> dict[str, Address]:
    """Return the numbered nodes of the local cluster at `seed`. Other clusters have no numbers."""
    state = local_cluster_at(seed)
    ports = state.ports if state else []
    return {str(number): Address(LOCAL_HOSTS[0], port) for number, port in enumerate(ports, 1)}
