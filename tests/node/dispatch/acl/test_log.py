"""The ACL log: how denials are merged into entries, and how its length is limited."""

from clustrio.node.dispatch.acl.denials import DenialReason
from clustrio.node.dispatch.acl.log import AclLog


def log_key_denial(
    log: AclLog, subject: bytes, now_ms: int, maximum: int = 100, user: bytes = b"a"
) -> None:
    log.add(DenialReason.KEY, b"toplevel", subject, user, b"id=%d" % now_ms, now_ms, maximum)


def test_acl_log_merges_identical_denials_within_one_minute() -> None:
    log = AclLog()
    log_key_denial(log, b"x", 1_000)
    log_key_denial(log, b"y", 2_000)
    log_key_denial(log, b"x", 61_000)
    entries = list(log.newest(10))
    assert [(entry.denied_object, entry.count, entry.id) for entry in entries] == [
        (b"x", 2, 0),
        (b"y", 1, 1),
    ]
    assert (entries[0].created_ms, entries[0].updated_ms) == (1_000, 61_000)
    assert entries[0].client_info == b"id=61000"
    log_key_denial(log, b"x", 121_001)
    log_key_denial(log, b"x", 121_001, user=b"b")
    assert [entry.count for entry in log.newest(10)] == [1, 1, 2, 1]
    assert log.denial_counts[DenialReason.KEY] == 5


def test_acl_log_drops_oldest_and_merges_only_with_ten_newest_entries() -> None:
    log = AclLog()
    for number in range(11):
        log_key_denial(log, b"%d" % number, 0)
    log_key_denial(log, b"0", 0)
    assert len(log) == 12
    log_key_denial(log, b"new", 0, maximum=3)
    assert [entry.denied_object for entry in log.newest(10)] == [b"new", b"0", b"10"]
    log_key_denial(log, b"newer", 0, maximum=0)
    assert len(log) == 0
