"""Check that every cluster setting that CONFIG SET accepts can be encoded for nodes.conf and the
cluster bus.
"""

from random import Random
from typing import Final

import pytest

from clustrio.gossip.model.inputs import LinkAccepted, MessageReceived
from clustrio.gossip.model.nodes_conf import StoredCluster, decode_nodes_conf, encode_nodes_conf
from clustrio.gossip.model.outputs import Send
from clustrio.gossip.protocol.messages import Header, MessageFlag, NodeFlag, Ping
from clustrio.gossip.protocol.wire import decode_untrusted, encode
from clustrio.node.cluster.options import GOSSIP_DIRECTIVES

from ...support.clustered_node import SilentBus
from ...support.memory_node import Failure, MemoryNode

UNKNOWN_NODE_HEADER: Final = Header(
    "f" * 40, 0, 0, 0, 1, 2, NodeFlag.PRIMARY, "", 0, True, MessageFlag.EXT_DATA
)
NUMERIC_VALUES: Final = ("0", "1", "55535", "55536", "65535", "65536", "2147483647")
STRING_VALUES: Final = (
    "",
    "yes",
    "no",
    "auto",
    "node 1",
    "a/b_c",
    "10.0.0.1",
    "::1%eth0",
    "host-1.example.org",
)
BOUNDARY_LENGTHS: Final = (1, 45, 46, 255, 256)
CHARACTERS: Final = "aZ09-._/:%, =\t\r\n\0\x7f!@[]\"'\\üß名\udcff"
RANDOM_VALUE_COUNT: Final = 100


class RoundTripBus(SilentBus):
    """A bus that encodes each packet and saved configuration, and checks that it can be decoded
    again.
    """

    def __init__(self) -> None:
        super().__init__()
        self.sent_count = 0

    def save_nodes_conf(self, stored: StoredCluster, must_sync: bool) -> None:
        assert decode_nodes_conf(encode_nodes_conf(stored)).myself.ip == stored.myself.ip

    def send(self, order: Send) -> None:
        assert decode_untrusted(encode(order.message)) == order.message
        self.sent_count += 1


@pytest.mark.parametrize("name", GOSSIP_DIRECTIVES)
def test_accepted_cluster_settings_round_trip_through_nodes_conf_and_bus(
    name: str, seed: int
) -> None:
    random = Random(f"{seed} {name}")
    texts = [*NUMERIC_VALUES, *STRING_VALUES, *("x" * length for length in BOUNDARY_LENGTHS)]
    texts += [
        "a" * random.randrange(3) + "".join(random.choices(CHARACTERS, k=random.choice((1, 2, 5))))
        for _ in range(RANDOM_VALUE_COUNT)
    ]
    node = MemoryNode(cluster_enabled="yes")
    bus = RoundTripBus()
    cluster = node.machine.enable_cluster_mode(bus, None)
    accepted = 0
    for text in texts:
        reply = node.call("CONFIG", "SET", name, text.encode("utf-8", "surrogateescape"))
        assert reply == "OK" or isinstance(reply, Failure)
        accepted += reply == "OK"
        cluster.process_bus_input(LinkAccepted(-accepted - 1, "10.0.0.2", "10.0.0.1"))
        cluster.process_bus_input(MessageReceived(-accepted - 1, Ping(UNKNOWN_NODE_HEADER)))
    assert accepted
    assert bus.sent_count >= accepted


@pytest.mark.parametrize(
    ("name", "text", "reason"),
    [
        ("cluster-announce-human-nodename", "node 1", "it may only contain alphanumeric"),
        ("cluster-announce-human-nodename", "x" * 256, "at most 255 characters"),
        ("cluster-announce-ip", "10.0.0.1 ", "an IP address or a host name of at most 45"),
        ("cluster-announce-ip", "x" * 46, "an IP address or a host name of at most 45"),
    ],
)
def test_invalid_cluster_announce_value_error_describes_allowed_format(
    name: str, text: str, reason: str
) -> None:
    node = MemoryNode(cluster_enabled="yes")
    reply = node.call("CONFIG", "SET", name, text)
    assert isinstance(reply, Failure)
    assert reason in reply
