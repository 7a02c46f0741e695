"""Sample data histories, and the replication handshake that exchanges them."""

from clustrio.node.persistence.stored_history import HistoryRecord
from clustrio.node.replication.replica import Handshake, HandshakeStep, ReplicaHandshakeParams
from clustrio.slots.history import (
    BRANCH_TIPS_MAX,
    PRIMARY_START_COUNT_MAX,
    UNFINISHED_BRANCH_OFFSET,
    BranchTip,
    History,
)

from .raw import encode_command

REPLID = b"d" * 40
OLD_REPLID = b"a" * 40


def encode_request(*args: str) -> bytes:
    return encode_command([text.encode() for text in args])


def handshake_with_history_reply(reply: bytes, history: History | None) -> tuple[Handshake, object]:
    """Run a cluster node's handshake up to the reply to REPLCONF history. Also return its PSYNC."""
    me = ReplicaHandshakeParams(None, None, 7001, None, "e" * 40, history=history)
    handshake = Handshake(me, (OLD_REPLID, 700))
    handshake.build_first_command()
    sent = handshake.on_line(b"+PONG")
    assert isinstance(sent, bytes)
    assert sent.endswith(encode_request("REPLCONF", "history", f"{OLD_REPLID.decode()}:700"))
    while handshake._pending_steps[0] is not HandshakeStep.HISTORY:
        handshake.on_line(b"+OK")
    return handshake, handshake.on_line(reply)


#: The longest record that is valid.
LONGEST_RECORD = HistoryRecord(
    "z" * 40,
    10**18 - 1,
    tuple(
        BranchTip(
            UNFINISHED_BRANCH_OFFSET,
            PRIMARY_START_COUNT_MAX,
            UNFINISHED_BRANCH_OFFSET - n,
            f"{n:016x}",
        )
        for n in reversed(range(BRANCH_TIPS_MAX))
    ),
)
