"""Keep an overloaded cluster of more than 12 nodes from adding to its own load.

Several rules send extra packets when a node is late: a primary turns to the voters for its `lease`,
`host_checks` ping third nodes, and `announcements` repeat a verdict. That helps if one node has
failed. If all nodes are slow, the extra packets keep them slow, long after the cause has ended.

Those rules therefore wait for `delay_ms`, which grows with the recent round trips to other shards.
It never extends a lease or the node timeout. A wrong estimate therefore loses no data, but it can
hold back writes, and delay a host check or the broadcast of a FAIL.

The estimate is the second-slowest node of the last few seconds. The slowest may just have been
paused. An average or the latest replies would be too hopeful: under overload, round trips vary
widely, and a few quick ones would start the next burst.
"""

from typing import Final

from ..actions import succession
from ..model.config import TICK_MS
from ..model.state import ClusterState, Node
from ..model.turn import GossipTurn

#: A node is late after this many of the recent round trips.
_ROUND_TRIPS_UNTIL_LATE: Final = 3
#: Slow replies count for one to two periods of this length.
_PERIOD_MS: Final = 4_000
#: The replies that a partition has delayed look like an overload, so the delay needs a limit.
_DELAY_MAX_MS: Final = 3_000


def record_round_trip(turn: GossipTurn, sender: Node, round_trip_ms: int) -> None:
    """Record how long a member has taken to answer a ping."""
    state = turn.state
    if not state.is_large_cluster or succession.is_in_own_shard(state, sender):
        return
    recent = state.failures.round_trips
    if turn.now >= recent.period_ends_at:
        if delay_ms(state):
            turn.wake_at(turn.now)  # The deadlines that include the delay may now be earlier.
        recent.period_ends_at = turn.now + _PERIOD_MS
        recent.estimate_ms = recent.second_slowest_ms
        recent.slowest_node_id = ""
        recent.slowest_ms = 0
        recent.second_slowest_ms = 0
    if sender.node_id != recent.slowest_node_id:
        faster_of_both_ms = min(round_trip_ms, recent.slowest_ms)
        recent.second_slowest_ms = max(recent.second_slowest_ms, faster_of_both_ms)
    if round_trip_ms > recent.slowest_ms:
        recent.slowest_node_id = sender.node_id
        recent.slowest_ms = round_trip_ms
    recent.estimate_ms = max(recent.estimate_ms, recent.second_slowest_ms)


def delay_ms(state: ClusterState) -> int:
    """Return how much longer to wait for a late node before sending extra packets."""
    if not state.is_large_cluster:
        return 0  # The estimate may be left over from when the cluster was larger.
    late_after_ms = _ROUND_TRIPS_UNTIL_LATE * state.failures.round_trips.estimate_ms
    return min(max(late_after_ms - TICK_MS, 0), _DELAY_MAX_MS)
