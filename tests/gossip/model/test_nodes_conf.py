"""Tests for nodes.conf: reading Redis' files, writing our own, and rejecting corrupt ones."""

import random
from pathlib import Path

import pytest
from attrs import evolve

from clustrio.gossip.model.nodes_conf import (
    CorruptionReason,
    NodesConfError,
    StoredCluster,
    StoredNode,
    decode_nodes_conf,
    encode_nodes_conf,
    format_flags,
)
from clustrio.gossip.protocol.messages import NodeFlag, format_slots

DATA = Path(__file__).parents[2] / "data" / "wire"
A = "a" * 40
B = "0123456789" * 4
C = "f0" * 20
SHARD = "5" * 40
SEED = 20_070_302


def slot_bitmap(*ranges: tuple[int, int]) -> bytes:
    slots = 0
    for first, last in ranges:
        slots |= (1 << last + 1) - (1 << first)
    return slots.to_bytes(2048, "little")


PRIMARY = StoredNode(
    A,
    "127.0.0.1",
    7001,
    17001,
    NodeFlag.MYSELF | NodeFlag.PRIMARY,
    config_epoch=7,
    is_connected=True,
    slots=slot_bitmap((0, 0), (5, 100), (16383, 16383)),
    hostname="me.example.com",
    human_nodename="left/1",
    shard_id=SHARD,
    pport=7003,
)
REPLICA = StoredNode(
    B,
    "fe80::1",
    7002,
    17002,
    NodeFlag.REPLICA | NodeFlag.NOFAILOVER | NodeFlag.PFAIL,
    replica_of=A,
    ping_sent_ms=1_700_000_000_123,
    pong_received_ms=1_700_000_000_456,
    config_epoch=7,
    shard_id=SHARD,
    unknown_aux_fields=(("availability-zone", "eu_1"),),
)
FAILED_NODE = StoredNode(C, "", 0, 0, NodeFlag.PRIMARY | NodeFlag.FAIL | NodeFlag.NOADDR)
CLUSTER = StoredCluster(
    (REPLICA, PRIMARY, FAILED_NODE),
    current_epoch=9,
    last_vote_epoch=8,
    migrating_to=((5, C), (6, C)),
    importing_from=((200, C),),
)
MYSELF_LINE = f"{A} 127.0.0.1:7001@17001 myself,master - 0 0 1 connected 0-100"
VARS_LINE = "vars currentEpoch 6 lastVoteEpoch 5"


def join_lines(*lines: str) -> bytes:
    return ("\n".join(lines) + "\n").encode()


# ---- what Redis wrote ---------------------------------------------------------------------------


def test_nodes_conf_from_redis_with_migration_and_failed_peer_is_parsed() -> None:
    cluster = decode_nodes_conf((DATA / "nodes-7.0-failed.conf").read_bytes())
    failed, successor, _myself, other = cluster.nodes
    assert (cluster.current_epoch, cluster.last_vote_epoch) == (5, 5)
    assert cluster.migrating_to == ((5461, other.node_id),)
    assert cluster.importing_from == ((0, failed.node_id),)
    assert cluster.myself.node_id == "ed8aa92570811c7a71c536ca79cf53d97624fa9a"
    assert cluster.myself.hostname == "node-1.example.com"
    assert format_slots(cluster.myself.slots) == "5461-10922"
    assert failed == StoredNode(
        "fefc8d440d3f232e4bef560ae926170728279d3f",
        "127.0.0.1",
        21703,
        41703,
        NodeFlag.PRIMARY | NodeFlag.FAIL,
        ping_sent_ms=1795254363731,
        pong_received_ms=1795254363000,
        config_epoch=4,
        slots=slot_bitmap((0, 0)),
    )
    assert (successor.config_epoch, successor.is_connected, format_slots(successor.slots)) == (
        5,
        True,
        "1-5460",
    )


@pytest.mark.parametrize("name", ["nodes-7.0-failed.conf", "nodes-7.0-hostnames.conf"])
def test_nodes_conf_from_redis_7_0_round_trips_byte_for_byte(name: str) -> None:
    text = (DATA / name).read_bytes()
    # Redis sorts a node's migrating and importing slots by slot number, as we do.
    assert encode_nodes_conf(decode_nodes_conf(text)) == text


def test_nodes_conf_in_redis_7_2_format_round_trips() -> None:
    text = join_lines(
        f"{A} 127.0.0.1:7001@17001,,tls-port=0,shard-id={SHARD} myself,master - 0 0 1 connected 0",
        f"{B} 127.0.0.1:7002@17002,h.example,tls-port=7012,nodename=left,shard-id={SHARD}"
        f" slave {A} 0 5 1 disconnected",
        VARS_LINE,
    )
    cluster = decode_nodes_conf(text)
    myself, replica = cluster.nodes
    assert (myself.hostname, myself.shard_id, myself.pport) == ("", SHARD, 0)
    assert (replica.hostname, replica.human_nodename) == ("h.example", "left")
    assert (replica.shard_id, replica.pport) == (SHARD, 7012)
    assert decode_nodes_conf(encode_nodes_conf(cluster)) == cluster


# ---- what we write ------------------------------------------------------------------------------


@pytest.mark.parametrize("tls_cluster", [False, True])
def test_nodes_conf_round_trips(tls_cluster: bool) -> None:
    text = encode_nodes_conf(CLUSTER, tls_cluster=tls_cluster)
    assert decode_nodes_conf(text) == CLUSTER


def test_nodes_conf_keeps_redis_7_0_node_lines() -> None:
    assert encode_nodes_conf(CLUSTER).decode().splitlines() == [
        f"{B} fe80::1:7002@17002 slave,fail?,nofailover {A} 1700000000123 1700000000456 7"
        " disconnected",
        f"{A} 127.0.0.1:7001@17001,me.example.com myself,master - 0 0 7 connected 0 5-100 16383"
        f" [5->-{C}] [6->-{C}] [200-<-{C}]",
        f"{C} :0@0 master,fail,noaddr - 0 0 0 disconnected",
        f"vars shard-id:{B} {SHARD}",
        f"vars availability-zone:{B} eu_1",
        f"vars tls-port:{A} 7003",
        f"vars nodename:{A} left/1",
        f"vars shard-id:{A} {SHARD}",
        "vars currentEpoch 9 lastVoteEpoch 8",
    ]


def test_nodes_conf_omits_nodes_in_handshake() -> None:
    handshake_node = StoredNode("e" * 40, "1.2.3.4", 1, 2, NodeFlag.HANDSHAKE, shard_id=SHARD)
    with_handshake_node = evolve(CLUSTER, nodes=(handshake_node, *CLUSTER.nodes))
    assert encode_nodes_conf(with_handshake_node) == encode_nodes_conf(CLUSTER)
    line = f"{'e' * 40} 1.2.3.4:1@2 handshake - 0 0 0 disconnected"
    assert len(decode_nodes_conf(join_lines(line, MYSELF_LINE, VARS_LINE)).nodes) == 1


@pytest.mark.parametrize(
    "node",
    [
        evolve(PRIMARY, hostname="a,shard-id=b"),
        evolve(PRIMARY, hostname="a\nvars currentEpoch 0 lastVoteEpoch 0"),
        evolve(PRIMARY, human_nodename="two words"),
        evolve(PRIMARY, human_nodename="a=b"),
        evolve(PRIMARY, human_nodename="a\x00b"),
        evolve(PRIMARY, ip="1.2.3.4\n"),
        evolve(PRIMARY, shard_id="short"),
        evolve(PRIMARY, node_id=""),
        evolve(PRIMARY, replica_of="A" * 40),
        evolve(PRIMARY, unknown_aux_fields=(("zone", "a b"),)),
    ],
)
def test_nodes_conf_encoder_rejects_values_that_would_corrupt_line(node: StoredNode) -> None:
    with pytest.raises(ValueError, match="cannot be stored in"):
        encode_nodes_conf(evolve(CLUSTER, nodes=(node,)))


def test_node_flags_are_formatted_like_redis() -> None:
    assert format_flags(0xFFFF) == ("myself,master,slave,fail?,fail,handshake,noaddr,nofailover")
    assert format_flags(NodeFlag.MIGRATE_TO) == "noflags"


@pytest.mark.slow
def test_random_clusters_round_trip_through_nodes_conf() -> None:
    rng = random.Random(SEED)
    for _ in range(8):
        owners = [rng.choice((0, 1, 2)) for _ in range(16384)]
        nodes = tuple(
            evolve(
                node,
                slots=sum(1 << slot for slot in range(16384) if owners[slot] == index).to_bytes(
                    2048, "little"
                ),
                config_epoch=rng.randrange(1 << 63),
            )
            for index, node in enumerate(CLUSTER.nodes[: rng.choice((2, 3))])
        )
        cluster = evolve(
            CLUSTER,
            nodes=nodes,
            last_vote_epoch=rng.randrange(1 << 63),
            unclaimed_slots=nodes[0].slots,
        )
        assert decode_nodes_conf(encode_nodes_conf(cluster)) == cluster


# ---- what is read leniently ---------------------------------------------------------------------


def test_nodes_conf_parser_skips_blank_lines_and_unknown_variables() -> None:
    text = join_lines(
        "", MYSELF_LINE, "vars futureThing 1", f"vars shard-id:{B} {SHARD}", VARS_LINE, "", "", ""
    )
    assert decode_nodes_conf(text) == decode_nodes_conf(join_lines(MYSELF_LINE, VARS_LINE))


def test_nodes_conf_without_bus_port_defaults_to_port_plus_10000() -> None:
    cluster = decode_nodes_conf(join_lines(MYSELF_LINE.replace("@17001", ""), VARS_LINE))
    assert cluster.myself.cport == 17001


# ---- what is damaged ----------------------------------------------------------------------------

REPLICA_LINE = f"{B} 127.0.0.1:7002@17002 slave {A} 0 0 1 connected"
CORRUPT_FILES: dict[str, tuple[bytes, int, CorruptionReason]] = {
    "empty": (b"", 1, CorruptionReason.EMPTY),
    "only line ends": (b"\n\n\n", 1, CorruptionReason.EMPTY),
    "zeros": (bytes(100) + b"\n", 1, CorruptionReason.TOO_FEW_FIELDS),
    "not ascii": (join_lines(MYSELF_LINE) + b"\xff\n", 2, CorruptionReason.NOT_ASCII),
    "vars cut off": (join_lines(MYSELF_LINE, VARS_LINE)[:-1], 2, CorruptionReason.NO_FINAL_NEWLINE),
    "vote's last digit cut off": (
        join_lines(MYSELF_LINE, VARS_LINE + "5")[:-2],
        2,
        CorruptionReason.NO_FINAL_NEWLINE,
    ),
    "vars lost": (join_lines(MYSELF_LINE, REPLICA_LINE), 2, CorruptionReason.NO_VARS),
    "vote lost": (join_lines(MYSELF_LINE, "vars currentEpoch 6"), 2, CorruptionReason.NO_VARS),
    "odd vars": (
        join_lines(MYSELF_LINE, "vars currentEpoch 6 lastVoteEpoch"),
        2,
        CorruptionReason.BAD_VARS,
    ),
    "vars twice": (
        join_lines(MYSELF_LINE, VARS_LINE, VARS_LINE),
        3,
        CorruptionReason.DUPLICATE_VARIABLE,
    ),
    "epoch of letters": (
        join_lines(MYSELF_LINE, VARS_LINE.replace("6", "six")),
        2,
        CorruptionReason.BAD_NUMBER,
    ),
    "epoch too large": (
        join_lines(MYSELF_LINE, VARS_LINE.replace("6", str(1 << 63))),
        2,
        CorruptionReason.BAD_NUMBER,
    ),
    "epoch of many digits": (
        join_lines(MYSELF_LINE, VARS_LINE.replace("6", "1" * 5000)),
        2,
        CorruptionReason.BAD_NUMBER,
    ),
    "variable's shard": (
        join_lines(MYSELF_LINE, f"vars shard-id:{A} x", VARS_LINE),
        2,
        CorruptionReason.BAD_NODE_ID,
    ),
    "variable's name": (
        join_lines(MYSELF_LINE, f"vars nodename:{A} a,b", VARS_LINE),
        2,
        CorruptionReason.BAD_AUX,
    ),
    "slots not claimed": (
        join_lines(MYSELF_LINE, "vars not-claimed 5,x", VARS_LINE),
        2,
        CorruptionReason.BAD_SLOTS,
    ),
    "no myself": (
        join_lines(MYSELF_LINE.replace("myself,", ""), VARS_LINE),
        2,
        CorruptionReason.NO_MYSELF,
    ),
    "two myselfs": (
        join_lines(MYSELF_LINE, REPLICA_LINE.replace("slave", "myself,slave"), VARS_LINE),
        2,
        CorruptionReason.DUPLICATE_MYSELF,
    ),
    "node twice": (
        join_lines(REPLICA_LINE, MYSELF_LINE, REPLICA_LINE, VARS_LINE),
        3,
        CorruptionReason.DUPLICATE_NODE,
    ),
    "slot twice": (
        join_lines(MYSELF_LINE, REPLICA_LINE + " 100", VARS_LINE),
        2,
        CorruptionReason.DUPLICATE_SLOT,
    ),
}
BAD_LINES: dict[str, tuple[str, str, CorruptionReason]] = {
    "seven fields": ("connected 0-100", "", CorruptionReason.TOO_FEW_FIELDS),
    "id": (A, A[:-1], CorruptionReason.BAD_NODE_ID),
    "id in capitals": (A, A.upper(), CorruptionReason.BAD_NODE_ID),
    "primary": (" - ", " nobody ", CorruptionReason.BAD_NODE_ID),
    "no port": ("127.0.0.1:7001@17001", "localhost", CorruptionReason.BAD_ADDRESS),
    "address": ("127.0.0.1", "127.0.0.1;", CorruptionReason.BAD_ADDRESS),
    "long address": ("127.0.0.1", "1" * 46, CorruptionReason.BAD_ADDRESS),
    "port": ("7001@", "70011@", CorruptionReason.BAD_NUMBER),
    "signed port": ("7001@", "+7001@", CorruptionReason.BAD_NUMBER),
    "bus port": ("@17001", "@", CorruptionReason.BAD_NUMBER),
    "host name": ("17001 ", "17001,a_b ", CorruptionReason.BAD_HOSTNAME),
    "aux without value": ("17001 ", "17001,,shard-id ", CorruptionReason.BAD_AUX),
    "aux with two values": ("17001 ", "17001,,nodename=a=b ", CorruptionReason.BAD_AUX),
    "aux with a control byte": ("17001 ", "17001,,nodename=a\x01b ", CorruptionReason.BAD_AUX),
    "aux without name": ("17001 ", "17001,,=b ", CorruptionReason.BAD_AUX),
    "aux shard": ("17001 ", "17001,,shard-id=zz ", CorruptionReason.BAD_NODE_ID),
    "aux port": ("17001 ", "17001,,tls-port=99999 ", CorruptionReason.BAD_NUMBER),
    "unknown flag": ("myself,master", "myself,boss", CorruptionReason.BAD_FLAGS),
    "two roles": ("myself,master", "myself,master,slave", CorruptionReason.BAD_FLAGS),
    "myself in handshake": ("myself,master", "myself,handshake", CorruptionReason.BAD_FLAGS),
    "ping": (" 0 0 1 ", " -1 0 1 ", CorruptionReason.BAD_NUMBER),
    "pong": (" 0 0 1 ", " 0 1_0 1 ", CorruptionReason.BAD_NUMBER),
    "epoch": (" 0 0 1 ", " 0 0 1.5 ", CorruptionReason.BAD_NUMBER),
    "link": ("connected", "maybe", CorruptionReason.BAD_LINK_STATE),
    "slot": ("0-100", "16384", CorruptionReason.BAD_SLOTS),
    "slot range": ("0-100", "0-16384", CorruptionReason.BAD_SLOTS),
    "slots backwards": ("0-100", "100-0", CorruptionReason.BAD_SLOTS),
    "slot word": ("0-100", "all", CorruptionReason.BAD_SLOTS),
    "move of no slot": ("0-100", f"[16384->-{A}]", CorruptionReason.BAD_SLOTS),
    "move to nobody": ("0-100", "[5->-x]", CorruptionReason.BAD_SLOTS),
    "half a move": ("0-100", f"[5->-{A}", CorruptionReason.BAD_SLOTS),
    "move without a way": ("0-100", f"[5-{A}]", CorruptionReason.BAD_SLOTS),
}
CORRUPT_FILES |= {
    f"line with a bad {name}": (
        join_lines(REPLICA_LINE, MYSELF_LINE.replace(old, new), VARS_LINE),
        2,
        reason,
    )
    for name, (old, new, reason) in BAD_LINES.items()
}


@pytest.mark.parametrize("name", CORRUPT_FILES)
def test_corrupt_nodes_conf_error_reports_reason_and_line_number(name: str) -> None:
    text, line_number, reason = CORRUPT_FILES[name]
    with pytest.raises(NodesConfError) as caught:
        decode_nodes_conf(text)
    assert (caught.value.reason, caught.value.line_number) == (reason, line_number)
    assert f"line {line_number}: {reason.value}" in str(caught.value)


def test_every_nodes_conf_corruption_reason_has_test_case() -> None:
    assert {reason for _, _, reason in CORRUPT_FILES.values()} == set(CorruptionReason)


def test_nodes_conf_truncated_at_any_offset_is_rejected() -> None:
    text = encode_nodes_conf(CLUSTER)
    for size in range(len(text)):
        with pytest.raises(NodesConfError):
            decode_nodes_conf(text[:size])


@pytest.mark.slow
def test_randomly_mutated_nodes_conf_is_rejected_or_round_trips() -> None:
    rng = random.Random(SEED)
    redis_7_2_line = f"{'e' * 40} ::1:1@2,,tls-port=3,shard-id={SHARD} master - 0 0 0 connected\n"
    text = redis_7_2_line.encode() + encode_nodes_conf(CLUSTER)
    decode_nodes_conf(text)
    corrupt_count = 0
    for _ in range(2_000):
        changed = bytearray(text)
        for _ in range(rng.choice((1, 2, 5))):
            changed[rng.randrange(len(changed))] = rng.randrange(256)
        try:
            cluster = decode_nodes_conf(bytes(changed))
        except NodesConfError:
            corrupt_count += 1
        else:
            assert decode_nodes_conf(encode_nodes_conf(cluster)) == cluster
    assert 1_000 < corrupt_count < 2_000


# ---- the real server ----------------------------------------------------------------------------
