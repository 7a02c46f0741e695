"""The checker, number of seeds and options needed to detect each injected bug."""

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


#: Three members, a fast network and many requests.
THREE_MEMBER_OPTIONS: Final[Mapping[str, object]] = {
    "shard_sizes": (3,),
    "spares": 0,
    "latency_ms": 1,
    "jitter_ms": 0,
    "loss_percent": 0,
    "clock_skew_ppm": 0,
    "read_leases": True,
    "full_sync_ms": 0,
    "request_interval_ms": 20,
    "write_share": 0.5,
    "fault_interval_ms": 700,
    "fault_length_ms": 2_000,
}
#: Two members and a witness.
WITNESS_OPTIONS: Final[Mapping[str, object]] = {
    **THREE_MEMBER_OPTIONS,
    "shard_sizes": (2,),
    "has_witness": True,
    "faults": ("kill", "isolate", "pair-partition", "pause"),
}
#: One fault at a time, after which the shard must respond again quickly.
SINGLE_FAULT_OPTIONS: Final[Mapping[str, object]] = {
    "reply_deadline_ms": 3_000,
    "fault_length_ms": 4_000,
}
#: One graceful shutdown at a time, during which no request may block for long.
ROLLING_RESTART_OPTIONS: Final[Mapping[str, object]] = {
    **WITNESS_OPTIONS,
    "faults": ("stop",),
    "reply_deadline_ms": 1_500,
    "fault_length_ms": 300,
    "reply_hold_limit_ms": 100,
}
#: Clients rarely write, so a partitioned replica doesn't fall behind immediately.
READ_HEAVY_OPTIONS: Final[Mapping[str, object]] = {**THREE_MEMBER_OPTIONS, "write_share": 0.002}
#: Many writers, which leave long uncommitted log tails.
WRITE_HEAVY_OPTIONS: Final[Mapping[str, object]] = {
    **THREE_MEMBER_OPTIONS,
    "client_count": 20,
    "request_interval_ms": 1_000,
    "write_share": 1.0,
}

#: Bugs too rare for random runs, and the story in `tests/data/durable` that detects each.
SCENARIO_FILE_BY_RARE_BUG: Final[Mapping[str, str]] = {
    "commit_old_terms": "new_term",
    "read_before_new_term_commits": "new_term",
    "hand_over_to_stopping": "stop_two",
}
#: Bugs that this simulator misses. `make mutants` plants them in real nodes.
BUGS_FOR_REAL_NODES: Final = frozenset({"drop_promise_on_restart", "lease_since_answer"})

BUG_SEARCHES: Final[Mapping[str, BugSearch]] = {
    "vote_without_comparing_logs": BugSearch("complete", 100),
    "compare_offsets_only": BugSearch(
        "complete", 100, {**WRITE_HEAVY_OPTIONS, "fault_length_ms": 1_000, "faults": ("isolate",)}
    ),
    "vote_twice": BugSearch("one", 100),
    "vote_with_incomplete_log": BugSearch(
        "complete", 100, {**THREE_MEMBER_OPTIONS, "faults": ("power", "power", "kill", "isolate")}
    ),
    "vote_during_promise": BugSearch(
        "owner", 100, {**READ_HEAVY_OPTIONS, "faults": ("pair-partition",)}
    ),
    "ack_after_vote": BugSearch(
        "fresh",
        100,
        {
            **THREE_MEMBER_OPTIONS,
            "clock_skew_ppm": 1_500_000,
            "write_share": 1.0,
            "faults": ("resign",),
        },
    ),
    "count_live_members": BugSearch("complete", 100),
    "ack_before_log_write": BugSearch(
        "complete",
        100,
        {**THREE_MEMBER_OPTIONS, "faults": ("disk-latency", "disk-latency", "kill", "isolate")},
    ),
    "keep_uncommitted_tail": BugSearch("complete", 100),
    "delete_log_before_full_sync": BugSearch(
        "alive",
        100,
        {
            **THREE_MEMBER_OPTIONS,
            "full_sync_ms": 3_000,
            "full_sync_probability": 1.0,
            "faults": ("isolate", "kill"),
        },
    ),
    "ignore_promises_during_full_sync": BugSearch(
        "alive",
        100,
        {
            **THREE_MEMBER_OPTIONS,
            "full_sync_ms": 3_000,
            "full_sync_probability": 1.0,
            "keeps_one_member_down": True,
            "faults": ("isolate", "kill"),
        },
    ),
    "two_member_changes": BugSearch(
        "one",
        100,
        {
            **THREE_MEMBER_OPTIONS,
            "spares": 1,
            "fault_interval_ms": 300,
            "faults": ("membership", "isolate"),
        },
    ),
    "check_lease_first": BugSearch("owner", 100, {**THREE_MEMBER_OPTIONS, "faults": ("pause",)}),
    "answer_dirty_reads": BugSearch("fresh", 100, {**THREE_MEMBER_OPTIONS, "faults": ("isolate",)}),
    "forget_held_replies": BugSearch("alive", 100),
    "never_step_down": BugSearch(
        "alive", 100, {**THREE_MEMBER_OPTIONS, **SINGLE_FAULT_OPTIONS, "faults": ("one-way",)}
    ),
    "witness_forgets_leading_node": BugSearch("complete", 100),
    "witness_votes_before_catch_up": BugSearch("complete", 100, WITNESS_OPTIONS),
    "never_wait_for_other_member": BugSearch(
        "alive", 100, {**WITNESS_OPTIONS, **SINGLE_FAULT_OPTIONS, "faults": ("kill",)}
    ),
    "apply_stale_witness_updates": BugSearch("one", 100, {**WITNESS_OPTIONS, "jitter_ms": 100}),
    "witness_votes_for_removed_node": BugSearch(
        "complete",
        100,
        {**WITNESS_OPTIONS, "spares": 1, "faults": ("kill", "membership", "membership")},
    ),
    "skip_fsync_when_alone": BugSearch(
        "alive", 100, {**WITNESS_OPTIONS, "faults": ("power", "isolate")}
    ),
    "stop_unannounced": BugSearch("prompt", 100, ROLLING_RESTART_OPTIONS),
    "wait_for_syncing_member": BugSearch(
        "prompt",
        100,
        {**ROLLING_RESTART_OPTIONS, "full_sync_ms": 300, "full_sync_probability": 1.0},
    ),
    "bypass_witness_on_stop": BugSearch(
        "complete",
        100,
        {**WITNESS_OPTIONS, "faults": ("stop", "stop", "pair-partition", "kill")},
    ),
    "notify_before_handover_commits": BugSearch(
        "owner",
        100,
        {
            **THREE_MEMBER_OPTIONS,
            "shard_sizes": (3, 2),
            "faults": ("move-slots", "isolate", "kill"),
        },
    ),
    "apply_duplicate_handover": BugSearch(
        "alive",
        100,
        {
            **THREE_MEMBER_OPTIONS,
            "shard_sizes": (3, 2),
            "faults": ("move-slots", "move-slots", "isolate"),
        },
    ),
}
