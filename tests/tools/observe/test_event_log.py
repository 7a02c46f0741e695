"""Tests of EventLog, which turns the reports of nodes into the events that users see."""

from clustrio.tools.observe.event_log import Event, EventLog, ReportFields
from clustrio.tools.observe.plans import ClusterPlanReply
from clustrio.tools.observe.sentences import describe_event

from ...support.event_logs import SHARD_SLOT_RANGES, make_event_log


def summarize_events(events: list[Event], *names: str) -> list[object]:
    """Return each event as a tuple of its kind and the requested fields."""
    return [(event["what"], *(event[name] for name in names if name in event)) for event in events]


def test_event_log_reports_each_step_of_failover() -> None:
    log = make_event_log()
    assert summarize_events(log.record_fault(0, 1, "kill", "you", {}), "n", "fault") == [
        ("fault", 1, "kill")
    ]
    suspicion = log.handle_report(1000, "id2", "NodeSuspected", {"node_id": "id1"})
    assert summarize_events(suspicion, "n", "by", "count", "needed") == [("suspected", 1, 2, 1, 2)]
    # Replicas have no vote, and no node is counted twice.
    assert not log.handle_report(1001, "id5", "NodeSuspected", {"node_id": "id1"})
    assert not log.handle_report(1001, "id2", "NodeSuspected", {"node_id": "id1"})
    log.handle_report(1002, "id3", "NodeSuspected", {"node_id": "id1"})
    found = log.handle_report(1003, "id3", "NodeFailed", {"node_id": "id1", "via": "QUORUM"})
    assert summarize_events(found, "n", "needed", "voters") == [("failed", 1, 2, 3)]
    # The other nodes receive the FAIL message.
    assert not log.handle_report(1004, "id2", "NodeFailed", {"node_id": "id1", "via": "MESSAGE"})
    asked = log.handle_report(1010, "id4", "VotesAsked", {"epoch": 7})
    assert summarize_events(asked, "n", "place", "epoch") == [("asks", 4, 1, 7)]
    vote = log.handle_report(1012, "id4", "VoteReceived", {"by": "id2", "count": 1, "needed": 2})
    assert summarize_events(vote, "by", "to", "count") == [("vote", 2, 4, 1)]
    assert not log.handle_report(1014, "id4", "ElectionWon", {"epoch": 7})
    won = log.handle_report(1014, "id4", "BecamePrimary", {"reason": "ELECTED", "former": "id1"})
    assert summarize_events(won, "n", "place", "after", "from", "to", "ranges") == [
        ("elected", 4, 1, 1014),
        ("slots", 1, 4, [[0, 5460]]),
    ]
    # Other nodes adopting the new slot owner causes no further event.
    taken: ReportFields = {"node_id": "id4", "slots": SHARD_SLOT_RANGES[0], "config_epoch": 7}
    assert not log.handle_report(1015, "id2", "SlotsTaken", taken)
    assert log.record_fault_removed(3000, 1)
    assert log.syncing_nodes == [1]
    assert log.is_unknowingly_replaced(1)
    role = log.handle_report(3050, "id1", "BecameReplica", {"primary": "id4", "reason": "X"})
    assert summarize_events(role, "n", "of", "why") == [("role", 1, 4, "replaced")]
    assert not log.is_unknowingly_replaced(1)
    assert summarize_events(log.record_in_sync(3100, 1), "n") == [("ready", 1)]
    assert not log.syncing_nodes


def test_outdated_claim_of_a_former_primary_is_not_taken_for_an_election() -> None:
    log = make_event_log()
    log.handle_report(1, "id4", "ElectionWon", {"epoch": 7})
    log.handle_report(1, "id4", "BecamePrimary", {"reason": "ELECTED", "former": "id1"})
    log.handle_report(2, "id1", "BecameReplica", {"primary": "id4", "reason": "X"})
    # A node that has never heard from node 4 accepts what node 1 had claimed after its restart.
    taken: ReportFields = {"node_id": "id1", "slots": SHARD_SLOT_RANGES[0], "config_epoch": 1}
    assert not log.handle_report(3, "id6", "SlotsTaken", taken)
    assert (log.primary_of(1), log.is_unknowingly_replaced(4)) == (4, False)


def test_event_log_failover_duration_ignores_earlier_cleared_suspicion() -> None:
    log = make_event_log()
    for start_ms in (0, 70_000):
        log.handle_report(start_ms + 1000, "id2", "NodeSuspected", {"node_id": "id1"})
        if not start_ms:
            log.handle_report(1500, "id2", "NodeRecovered", {"node_id": "id1"})
    won = log.handle_report(71_300, "id4", "BecamePrimary", {"reason": "ELECTED", "former": "id1"})
    assert won[0]["after"] == 1300


def test_event_log_reports_stuck_failover_without_majority() -> None:
    log = make_event_log()
    log.record_fault(0, 1, "kill", "you", {})
    log.record_fault(0, 2, "kill", "you", {})
    events = log.handle_report(1000, "id3", "NodeSuspected", {"node_id": "id1"})
    assert summarize_events(events, "voters", "needed") == [("suspected", 2), ("stuck", 1, 2)]


def test_event_log_reports_orphaned_slots_if_failed_primary_has_no_replica() -> None:
    log = make_event_log(replicas=0)
    log.record_fault(0, 1, "kill", "you", {})
    events = log.handle_report(1000, "id3", "NodeFailed", {"node_id": "id1", "via": "QUORUM"})
    assert summarize_events(events, "slots") == [("failed",), ("orphaned", 5461)]


def test_event_log_tracks_moved_slots_and_ignores_older_epoch_claims() -> None:
    log = make_event_log()
    taken: ReportFields = {"node_id": "id2", "slots": "0-99", "config_epoch": 9}
    events = log.handle_report(10, "id3", "SlotsTaken", taken)
    assert summarize_events(events, "from", "to", "ranges", "why") == [
        ("slots", 1, 2, [[0, 99]], "moved")
    ]
    outdated: ReportFields = {"node_id": "id1", "slots": "0-99", "config_epoch": 1}
    assert not log.handle_report(11, "id4", "SlotsTaken", outdated)
    assert len(log.slots_of(2)) == 5462 + 100


def test_event_log_infers_election_before_winner_reports_it() -> None:
    log = make_event_log()
    log.record_fault(0, 1, "kill", "you", {})
    taken: ReportFields = {"node_id": "id4", "slots": SHARD_SLOT_RANGES[0], "config_epoch": 7}
    events = log.handle_report(1100, "id2", "SlotsTaken", taken)
    assert summarize_events(events, "n", "epoch", "from", "to") == [
        ("elected", 4, 7),
        ("slots", 1, 4),
    ]
    assert not log.handle_report(
        1101, "id4", "BecamePrimary", {"reason": "ELECTED", "former": "id1"}
    )


def test_event_log_ignores_unknown_nodes_and_unknown_report_kinds() -> None:
    log = make_event_log()
    assert not log.handle_report(0, "stranger", "VotesAsked", {"epoch": 1})
    assert not log.handle_report(0, "id1", "NoSuchEvent", {})
    assert not log.handle_report(0, "id1", "NodeSuspected", {"node_id": "stranger"})


def test_event_log_clears_failure_known_only_from_fail_message() -> None:
    log = make_event_log()
    log.handle_report(0, "id5", "NodeFailed", {"node_id": "id1", "via": "MESSAGE"})
    assert not log.handle_report(1, "id2", "NodeRecovered", {"node_id": "id1"})
    assert summarize_events(
        log.handle_report(2, "id5", "NodeRecovered", {"node_id": "id1"}), "left"
    ) == [("cleared", 0)]


def make_node_plan(state: str, shards: int = 3, version: int = 1) -> ClusterPlanReply:
    return ClusterPlanReply(
        state, "node-1 is why", shards, 1, cluster_id="ours", shape_version=version
    )


def event_log_with_wiped_node(replicas: int) -> EventLog:
    """Return a log in which node 1 has restarted empty, while its former identity still owns its
    slots.
    """
    log = make_event_log(replicas)
    log.cluster_plan = make_node_plan("done")
    log.record_fault(0, 1, "wipe", "you", {})
    assert summarize_events(log.record_empty_restart(1, 1, "new1")) == [("empty",)]
    return log


def test_wiped_node_regains_its_number_once_old_identity_has_no_slots() -> None:
    log = event_log_with_wiped_node(1)
    assert not log.handle_report(
        2, "new1", "BecameReplica", {"primary": "id2", "reason": "COMMAND"}
    )
    won = log.handle_report(3, "id4", "BecamePrimary", {"reason": "ELECTED", "former": "id1"})
    assert summarize_events(won, "n", "of") == [
        ("elected", 4),
        ("slots",),
        ("renewed", 1),
        ("role", 1, 2),
    ]
    assert (log.fault_of(1), log.syncing_nodes) == (None, [1])
    # Reports about the former identity don't apply to the new node.
    assert not log.handle_report(4, "id2", "NodeFailed", {"node_id": "id1", "via": "QUORUM"})
    step: ReportFields = {"verb": "forget", "reason": "node-2 forgets the former node-1"}
    (event,) = log.handle_report(5, "id2", "StepTaken", step)
    assert describe_event(event) == "node 2 forgets the former node 1"


def test_event_log_gives_wiped_node_its_old_slots_after_takeover() -> None:
    log = event_log_with_wiped_node(0)
    log.handle_report(2, "new1", "BecameReplica", {"primary": "id1", "reason": "COMMAND"})
    taken = log.handle_report(2, "new1", "BecamePrimary", {"reason": "TAKEOVER", "former": "id1"})
    assert summarize_events(taken) == [("renewed",)]
    assert (log.fault_of(1), log.slots_of(1).text()) == (None, SHARD_SLOT_RANGES[0])


def test_event_for_new_replica_of_wiped_node_does_not_mention_sync() -> None:
    log = event_log_with_wiped_node(0)
    (event,) = log.handle_report(2, "id2", "BecameReplica", {"primary": "id1", "reason": "COMMAND"})
    assert describe_event(event) == "node 2 is now a replica of node 1"


def test_event_log_ignores_plan_report_with_older_version() -> None:
    log = make_event_log()
    log.cluster_plan = make_node_plan("done")
    assert not log.record_plan(0, make_node_plan("done"))
    grown = log.record_plan(1, make_node_plan("waiting", 4, version=2))
    assert list(map(describe_event, grown)) == [
        "the target size is now 4 shards with 1 replica each",
        "",
    ]
    assert not log.record_plan(2, make_node_plan("done"))
    (blocked,) = log.record_plan(3, make_node_plan("blocked", 4, version=2))
    assert describe_event(blocked) == "operator action needed: node 1 is why"
    (done,) = log.record_plan(4, make_node_plan("done", 4, version=2))
    assert describe_event(done) == "the cluster is healthy: 4 shards with 1 replica each"
