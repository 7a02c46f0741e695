"""The checker, number of seeds and options needed to detect each injected bug.

Random runs find most bugs, but some require a particular kind of cluster or fault. Bugs that random
runs miss have no entry here. `tests/gossip/test_bugs.py` has a scripted scenario for every bug.
"""

from collections.abc import Mapping
from typing import Final

from attrs import Factory, frozen


@frozen
class BugSearch:
    """How to detect one bug."""

    checker_name: str
    #: At least one seed in `range(seed_count)` detects the bug.
    seed_count: int
    #: Options that override those derived from the seed.
    option_overrides: Mapping[str, object] = Factory(dict)


#: Concurrent elections in several shards, on a slow network.
CONCURRENT_ELECTION_OPTIONS: Final[Mapping[str, object]] = {
    "primary_count": 5,
    "node_count": 10,
    "node_timeout_ms": 500,
    "latency_ms": 20,
    "jitter_ms": 60,
    "loss_percent": 5,
    "faults": ("kill", "slow"),
    "fault_interval_ms": 250,
    "fault_phase_ms": 6_000,
    "kill_fraction": 0.49,
    "skips_faults": False,
}

#: Only slot migrations, one after another, on a slow network.
RESHARDING_OPTIONS: Final[Mapping[str, object]] = {
    "node_timeout_ms": 500,
    "latency_ms": 20,
    "jitter_ms": 60,
    "loss_percent": 5,
    "faults": ("reshard",),
    "fault_interval_ms": 150,
    "fault_phase_ms": 20_000,
    "kill_fraction": 0.0,
    "skips_faults": False,
}

#: A long run in which the only faults make nodes temporarily unreachable.
REPEATED_PARTITION_OPTIONS: Final[Mapping[str, object]] = {
    "node_timeout_ms": 1_000,
    "faults": ("partition", "isolate", "pair-partition", "one-way", "pause"),
    "fault_interval_ms": 1_000,
    "fault_length_ms": 1_000,
    "fault_phase_ms": 60_000,
    "kill_fraction": 0.0,
    "skips_faults": False,
}

#: Partitions between pairs of primaries, many of them much longer than the timeout.
#:
#: A failure report about a third primary is stuck in the partition until it's outdated. Its
#: receiver suspects both nodes, and only has a majority if there are at least five primaries. The
#: `failure` checker accepts reports for four timeouts plus one second, so short partitions reveal
#: nothing. The runs are short because even without the bug, the core accepts some stale packets:
#: those on a link that was new when it was cut, or whose node has since responded on another link.
#: Both cases take several partitions to occur.
PAIRWISE_PARTITION_OPTIONS: Final[Mapping[str, object]] = {
    "primary_count": 5,
    "node_count": 5,
    "node_timeout_ms": 1_000,
    "ping_interval_ms": 0,
    "latency_ms": 200,
    "jitter_ms": 0,
    "loss_percent": 0,
    "faults": ("pair-partition",),
    "fault_interval_ms": 800,
    "fault_length_ms": 9_000,
    "fault_phase_ms": 30_000,
    "kill_fraction": 0.0,
    "skips_faults": False,
}

#: Concurrent manual failovers in several shards, on a slow network.
#:
#: Only a manual failover can get the vote of a primary that has just won the same epoch. In other
#: elections, a new voter waits as if it had made a promise.
MANUAL_FAILOVER_RACE_OPTIONS: Final[Mapping[str, object]] = {
    "primary_count": 4,
    "node_count": 8,
    "latency_ms": 20,
    "jitter_ms": 60,
    "loss_percent": 5,
    "faults": ("failover",),
    "fault_interval_ms": 250,
    "fault_phase_ms": 10_000,
    "kill_fraction": 0.0,
    "skips_faults": False,
}

#: Primaries without persistence that restart before a replica is elected.
EMPTY_RESTART_OPTIONS: Final[Mapping[str, object]] = {
    "faults": ("wipe-primary",),
    "fault_interval_ms": 3_000,
    "fault_length_ms": 200,
    "fault_phase_ms": 20_000,
    "kill_fraction": 0.0,
    "skips_faults": False,
}

#: The options from `crashes.py`.
CRASH_RUN_OPTIONS: Final[Mapping[str, object]] = {"crashes": True}

BUG_SEARCHES: Final[Mapping[str, BugSearch]] = {
    "raise_epoch_without_slots": BugSearch("truth", 60),
    "update_with_unclaimed_slots": BugSearch(
        "truth",
        60,
        {"faults": ("isolate", "reshard", "kill"), "fault_interval_ms": 500},
    ),
    "keep_slot_unclaimed_after_setslot": BugSearch("slot-owner", 20, RESHARDING_OPTIONS),
    "resolve_collision_by_id_only": BugSearch(
        "collisions",
        10,
        {"faults": ("bump-epoch",), "fault_interval_ms": 300, "kill_fraction": 0.0},
    ),
    "rank_without_id": BugSearch("elections", 10),
    "elect_without_data": BugSearch(
        "elections",
        300,
        {
            "faults": ("kill", "wipe", "replicate"),
            "primary_count": 3,
            "node_count": 10,
            "full_sync_ms": 3_000,
            "replica_validity_factor": 0,
        },
    ),
    "ignore_rival_win": BugSearch("elections", 10),
    "keep_retry_timer": BugSearch("elections", 40),
    "no_update_on_refusal": BugSearch("refusals", 200),
    "keep_sub_replicas": BugSearch("chains", 120),
    "trust_late_packets": BugSearch("late", 20),
    "trust_stale_links": BugSearch("failure", 400, PAIRWISE_PARTITION_OPTIONS),
    "two_manual_failovers": BugSearch("manual", 20),
    "wait_for_gossip_quorum": BugSearch("failure", 40),
    "no_backoff": BugSearch("reconnects", 20),
    "never_suspect_unpinged_peer": BugSearch("failure", 10, {"fast_failover": False}),
    "trust_wrong_identity": BugSearch("identity", 20),
    "vote_before_sync": BugSearch("durability", 10),
    "vote_twice": BugSearch("votes", 10),
    "vote_after_candidacy": BugSearch("votes", 20, MANUAL_FAILOVER_RACE_OPTIONS),
    "count_old_votes": BugSearch("votes", 40, CONCURRENT_ELECTION_OPTIONS),
    "count_replica_reports": BugSearch("failure", 10),
    "resend_fail_without_quorum": BugSearch("fail-message", 10),
    "trust_old_promises": BugSearch("minority", 300, REPEATED_PARTITION_OPTIONS),
    "serve_after_empty_restart": BugSearch("lost-writes", 10, EMPTY_RESTART_OPTIONS),
    "suspect_on_any_failure": BugSearch(
        "early",
        60,
        {
            **CRASH_RUN_OPTIONS,
            "faults": ("power",),
            "fault_length_ms": 2_000,
            "node_timeout_ms": 2_000,
            "reports_unreachable": True,
        },
    ),
    "suspect_despite_link": BugSearch("early", 20, CRASH_RUN_OPTIONS),
    "suspect_early_in_mixed_cluster": BugSearch("early", 40, CRASH_RUN_OPTIONS),
    "suspect_restarting_node_early": BugSearch("early", 20, CRASH_RUN_OPTIONS),
    "suspect_early_despite_quorum_loss": BugSearch("early", 20, CRASH_RUN_OPTIONS),
    "serve_behind_rejecting_firewall": BugSearch("drill", 20, CRASH_RUN_OPTIONS),
    "keep_fail_flag_after_restart": BugSearch("drill", 40, CRASH_RUN_OPTIONS),
    "early_fail_takes_cluster_down": BugSearch("early", 20, CRASH_RUN_OPTIONS),
    "serve_before_replica_returns": BugSearch("drill", 40, CRASH_RUN_OPTIONS),
    "old_promise_forces_full_timeout": BugSearch("drill", 40, CRASH_RUN_OPTIONS),
}
