"""The documented limits that a run can reach, which end it with the verdict LIMIT.

A limit excuses no check. The check fails and the run ends as usual, so no other check has to model
the aftermath. The failure is only renamed, and only if the limit's cause has been observed on the
very nodes that the check examines (see `ViolationReporter.attribute_to`).

Each limit needs a strict expected failure, and an entry in docs/pages/how/consistency.md. It only
counts as shared with Redis if the same faults do the same harm there, at the default node timeout.
"""

from enum import Enum
from typing import Final

#: A series fails if more of its runs reach a limit, because a cause may be hiding a bug.
MAX_LIMITS_PER_1000_RUNS: Final = 5


class KnownLimit(Enum):
    """A limit, by the name under which results are published."""

    #: A restarted primary doesn't compare its data with a replica that it has forgotten.
    FORGOTTEN_REPLICA = "forgotten replica (shared with Redis)"
    #: A replica whose primary has lost writes reports a key that has since arrived as missing.
    DISCONNECTED_REPLICA = "disconnected replica (shared with Redis)"
    #: A voter and its successor are on different sides of a partition, and each side counts one.
    REPLACED_VOTER = "replaced voter (shared with Redis)"
    #: The same after an election before the node timeout, which Redis wouldn't have held.
    REPLACED_VOTER_AFTER_FAST_FAILOVER = "replaced voter after a fast failover (Clustrio's own)"
    #: A voter misses or refuses the first replica's request, and then votes for its sibling.
    SPLIT_VOTE = "split vote (shared with Redis)"
