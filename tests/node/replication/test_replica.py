"""Tests for the replica's side of the replication handshake."""

import pytest

from clustrio.node.persistence.stored_history import HistoryRecord
from clustrio.node.replication.lineage import PrimaryHistoryReply
from clustrio.node.replication.replica import (
    FullResync,
    Handshake,
    HandshakeStep,
    LinkError,
    PartialResync,
    ReplicaHandshakeParams,
    SnapshotFraming,
    parse_snapshot_header,
)
from clustrio.slots.history import UNFINISHED_BRANCH_OFFSET, BranchTip, History

from ...support.histories import OLD_REPLID, REPLID, encode_request, handshake_with_history_reply

#: The tip from which the primary's branch started. Pings took the stream to offset 681.
FORK_TIP = BranchTip(1, 0, 607, "a" * 16)
HISTORY_OFFER = PrimaryHistoryReply(
    REPLID,
    682,
    HistoryRecord("c" * 40, 900, (FORK_TIP, BranchTip(2, 0, UNFINISHED_BRANCH_OFFSET, "d" * 16))),
)


def new_handshake(
    password: str | None = None, node_id: str | None = None, **options: object
) -> Handshake:
    me = ReplicaHandshakeParams("me" if password else None, password, 7001, None, node_id)
    return Handshake(me, **options)  # type: ignore[arg-type]


def test_replica_handshake_sends_ping_auth_replconf_and_psync() -> None:
    handshake = new_handshake("secret", resume_point=(REPLID, 42))
    assert handshake.build_first_command() == encode_request("PING")
    assert handshake.on_line(b"") == b""
    sent = handshake.on_line(b"-NOAUTH Authentication required.")
    assert sent == (
        encode_request("AUTH", "me", "secret")
        + encode_request("REPLCONF", "listening-port", "7001")
        + encode_request("REPLCONF", "capa", "eof", "capa", "psync2", "capa", "slot-marks")
        + encode_request("REPLCONF", "version", "9.0.0")
    )
    assert handshake.on_line(b"+OK") == b""
    assert handshake.on_line(b"+OK") == b""
    assert handshake.on_line(b"-ERR no such thing") == b""
    assert handshake.on_line(b"+OK") == encode_request("PSYNC", REPLID.decode(), "42")
    assert handshake._pending_steps[0] is HandshakeStep.PSYNC
    assert handshake.on_line(b"+CONTINUE " + REPLID) == PartialResync(REPLID)
    assert len(handshake.ignored_errors) == 1


def test_only_durable_replica_continues_handshake_after_misconf() -> None:
    """Otherwise the primary would have no quorum, and would reject reads as well as writes."""

    class Member:
        def replconf_attach_options(self) -> tuple[bytes, ...]:
            return (b"attach",)

    refusal = b"-MISCONF Redis is configured to save RDB snapshots"
    ordinary = new_handshake(resume_point=None)
    durable = new_handshake(resume_point=None, member=Member())
    ordinary.build_first_command()
    durable.build_first_command()
    with pytest.raises(LinkError, match="MISCONF"):
        ordinary.on_line(refusal)
    sent = durable.on_line(refusal)
    assert isinstance(sent, bytes)
    assert encode_request("REPLCONF", "attach") in sent


def test_cluster_replica_sends_node_id_in_handshake() -> None:
    handshake = new_handshake(resume_point=None, node_id="e" * 40)
    handshake.build_first_command()
    sent = handshake.on_line(b"+PONG")
    assert isinstance(sent, bytes)
    assert encode_request("REPLCONF", "set-cluster-node-id", "e" * 40) in sent


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (b"+CONTINUE", PartialResync(None)),
        (b"+FULLRESYNC " + REPLID + b" 7", FullResync(REPLID, 7)),
        (b"+FULLRESYNC " + REPLID + b" x", LinkError),
        (b"+FULLRESYNC " + REPLID + b" -7", LinkError),
        (b"+FULLRESYNC " + REPLID + b" " + b"9" * 19, LinkError),
        (b"+FULLRESYNC short 7", LinkError),
        (b" ", LinkError),
        (b"-NOMASTERLINK no", LinkError),
        (b"-LOADING wait", LinkError),
        (b"$5", LinkError),
    ],
)
def test_replica_parses_valid_psync_replies_and_rejects_others(
    line: bytes, expected: object
) -> None:
    handshake = new_handshake(resume_point=None, is_failover=True)
    handshake.build_first_command()
    handshake.on_line(b"+PONG")
    handshake.on_line(b"+OK")
    handshake.on_line(b"+OK")
    assert handshake.on_line(b"+OK") == encode_request("PSYNC", "?", "-1", "FAILOVER")
    if expected is LinkError:
        with pytest.raises(LinkError):
            handshake.on_line(line)
    else:
        assert handshake.on_line(line) == expected


def test_replica_at_fork_point_psyncs_from_start_of_new_branch() -> None:
    handshake, psync = handshake_with_history_reply(b"+" + HISTORY_OFFER.encode(), (FORK_TIP,))
    assert psync == encode_request("PSYNC", REPLID.decode(), "682")
    assert handshake.on_line(b"+CONTINUE " + REPLID) == PartialResync(
        REPLID, HISTORY_OFFER.history_record, skipped_to_offset=681
    )


@pytest.mark.parametrize(
    ("offer", "history"),
    [
        pytest.param(HISTORY_OFFER, (FORK_TIP._replace(offset=606),), id="behind"),
        pytest.param(HISTORY_OFFER, (FORK_TIP._replace(offset=608),), id="ahead"),
        pytest.param(HISTORY_OFFER, (FORK_TIP._replace(branch_id="b" * 16),), id="another branch"),
        pytest.param(
            HISTORY_OFFER, (FORK_TIP, BranchTip(2, 0, 800, "d" * 16)), id="on the new branch"
        ),
        pytest.param(HISTORY_OFFER, (), id="empty"),
        pytest.param(HISTORY_OFFER, None, id="may not skip"),
        pytest.param(HISTORY_OFFER._replace(branch_start_offset=0), (FORK_TIP,), id="not offered"),
    ],
)
def test_replica_that_cannot_skip_to_new_branch_psyncs_from_own_offset(
    offer: PrimaryHistoryReply, history: History
) -> None:
    handshake, psync = handshake_with_history_reply(b"+" + offer.encode(), history)
    assert psync == encode_request("PSYNC", OLD_REPLID.decode(), "700")
    assert handshake.on_line(b"+CONTINUE " + REPLID) == PartialResync(
        REPLID, HISTORY_OFFER.history_record
    )


def test_full_resync_after_skip_attempt_keeps_offered_history() -> None:
    handshake, _ = handshake_with_history_reply(b"+" + HISTORY_OFFER.encode(), (FORK_TIP,))
    assert handshake.on_line(b"+FULLRESYNC %b 950" % REPLID) == FullResync(
        REPLID, 950, HISTORY_OFFER.history_record
    )


@pytest.mark.parametrize("line", [b"+CONTINUE", b"+CONTINUE %b", b"+FULLRESYNC %b 950"])
def test_handshake_fails_if_psync_replid_differs_from_history_offer(line: bytes) -> None:
    handshake, _ = handshake_with_history_reply(b"+" + HISTORY_OFFER.encode(), (FORK_TIP,))
    with pytest.raises(LinkError, match="changed its replication ID"):
        handshake.on_line(line.replace(b"%b", b"f" * 40))


def test_handshake_silently_accepts_primary_without_history_support() -> None:
    handshake, psync = handshake_with_history_reply(
        b"-ERR Unrecognized REPLCONF option: history", (FORK_TIP,)
    )
    assert psync == encode_request("PSYNC", OLD_REPLID.decode(), "700")
    assert handshake.on_line(b"+CONTINUE " + REPLID) == PartialResync(REPLID)
    assert not handshake.ignored_errors


@pytest.mark.parametrize(
    "reply",
    [
        b"-LOADING wait",
        b"-NOMASTERLINK wait",
        b"+OK",
        b"+",
        b"+id 1 c:1:\xff",
        b"+id -1 c:1:",
        b"+id " + b"9" * 19 + b" c:1:",
        b"+id 1 c:1: more",
    ],
)
def test_replica_handshake_fails_on_postponed_or_malformed_history_offer(reply: bytes) -> None:
    with pytest.raises(LinkError):
        handshake_with_history_reply(reply, (FORK_TIP,))


@pytest.mark.parametrize("line", [b"-MASTERDOWN", b"-LOADING", b"$5"])
def test_replica_handshake_fails_on_bad_reply_to_ping(line: bytes) -> None:
    handshake = new_handshake(resume_point=None)
    handshake.build_first_command()
    with pytest.raises(LinkError):
        handshake.on_line(line)


def test_replica_handshake_fails_on_wrong_password() -> None:
    handshake = new_handshake("wrong", resume_point=None)
    handshake.build_first_command()
    handshake.on_line(b"-NOAUTH x")
    with pytest.raises(LinkError, match="Unable to AUTH"):
        handshake.on_line(b"-WRONGPASS x")


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        (b"", None),
        (b"$1234", SnapshotFraming(1234, b"")),
        (b"$EOF:" + REPLID, SnapshotFraming(None, REPLID)),
        (b"$EOF:short", LinkError),
        (b"$-1", LinkError),
        (b"-ERR no", LinkError),
        (b"+OK", LinkError),
    ],
)
def test_replica_parses_rdb_transfer_header_as_length_or_eof_mark(
    line: bytes, expected: object
) -> None:
    if expected is LinkError:
        with pytest.raises(LinkError):
            parse_snapshot_header(line)
    else:
        assert parse_snapshot_header(line) == expected


@pytest.mark.parametrize(
    ("lines", "is_unverified"),
    [
        ([b"$40", REPLID], False),
        ([b"-NOPERM User copier has no permissions to run the 'cluster|myid' command"], True),
        ([b"-ERR unknown command 'CLUSTER', with args beginning with: 'MYID' "], True),
        ([b"$40", b"f" * 40], None),
        ([b"-ERR This instance has cluster support disabled"], None),
        ([b"+OK"], None),
    ],
)
def test_replica_handshake_verifies_node_id_of_primary(
    lines: list[bytes], is_unverified: bool | None
) -> None:
    handshake = Handshake(
        ReplicaHandshakeParams(None, None, 7001, None, "e" * 40, REPLID.decode()), None
    )
    handshake.build_first_command()
    handshake.on_line(b"+PONG")
    while handshake._pending_steps[0] is not HandshakeStep.PRIMARY_ID:
        assert handshake.on_line(b"+OK") == b""
    if is_unverified is None:
        with pytest.raises(LinkError, match="is not the primary"):
            [*map(handshake.on_line, lines)]
    else:
        assert [*map(handshake.on_line, [*lines, b"-ERR Unrecognized"])][-1] == encode_request(
            "PSYNC", "?", "-1"
        )
        assert handshake.is_primary_id_unverified == is_unverified
