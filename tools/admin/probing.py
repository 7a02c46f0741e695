"""Verify that every slot serves, by sending its owner a request as a client would.

A list of known problems would miss the next reason for which a node rejects requests.
"""

import time
from typing import Final

from ...slots.hashing import hash_tag_for_slot
from ...slots.slotset import SlotSet
from .connection import Connection
from .failures import AdminError
from .topology import Cluster

#: A migration or a failover closes slots for a moment, and changes their owner.
_RETRY_DELAYS_S: Final = (0.1, 0.4)


def find_unserved_slots(cluster: Cluster) -> tuple[SlotSet, dict[str, str]]:
    """Return the slots for which no request has succeeded, and an error from each owner."""
    unverified = SlotSet.full()
    delays_s = list(_RETRY_DELAYS_S)
    while True:
        errors: dict[str, str] = {}
        if cluster.uncovered_slots() or not all(n.is_reachable for n in cluster.active_primaries):
            delays_s.clear()  # This outage isn't just a moment.
        for node in cluster.primaries:
            if node.is_reachable and (slots := node.nodes_line.slots & unverified):
                try:
                    served, error = _probe(node.connection, slots)
                except AdminError as failure:
                    served = SlotSet()
                    error = failure.text
                    delays_s.clear()  # Don't wait for the same timeout again.
                unverified -= served
                if error:
                    errors[node.name] = error
        if not (unverified and delays_s):
            return unverified, errors
        time.sleep(delays_s.pop(0))
        cluster.refresh()


def _probe(connection: Connection, slots: SlotSet) -> tuple[SlotSet, str]:
    """Return the slots that a node serves, and its first error for the others."""
    keys = [b"clustrio-check:{%b}" % hash_tag_for_slot(slot) for slot in slots]
    # An empty SETRANGE is checked like any write, but changes nothing and isn't a cache miss.
    for name, *args in (("SETRANGE", "0", ""), ("EXISTS",)):
        # Test the permission with one key, because thousands of denials would flood the ACL log.
        (first,) = connection.call_pipeline([(name, keys[0], *args)])
        if not str(first).startswith("NOPERM"):
            replies = connection.call_pipeline([(name, key, *args) for key in keys])
            errors = {
                slot: str(reply)
                for slot, reply in zip(slots, replies, strict=True)
                if isinstance(reply, Exception)
            }
            return slots - SlotSet.of(errors), next(iter(errors.values()), "")
    return SlotSet(), f"{first!s} (allow SETRANGE or EXISTS on the keys clustrio-check:*)"
