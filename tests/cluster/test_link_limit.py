"""`cluster-link-sendbuf-limit` closes the link to a peer that doesn't read, instead of buffering
without bound.
"""

from typing import Final

import pytest

from clustrio.tools.dev.bootstrap import running_node_processes, wait_until_ready
from clustrio.tools.local.node import Node

pytestmark = [pytest.mark.slow, pytest.mark.redis_server]

LIMIT_BYTES: Final = 1_000_000
MESSAGE: Final = "m" * 200_000
#: Enough to fill the kernel's socket buffers too.
MESSAGES_MAX: Final = 300


def limit_exceeded_count(node: Node) -> int:
    return int(node.cluster_info()["total_cluster_links_buffer_limit_exceeded"])


def max_send_buffer_bytes(node: Node) -> int:
    """Return the size of the largest send buffer among the node's links."""
    found = [0]
    for row in node.call_list("CLUSTER", "LINKS"):
        assert isinstance(row, list)
        fields = dict(zip(row[::2], row[1::2], strict=True))
        used = fields[b"send-buffer-used"]
        assert isinstance(used, int)
        found.append(used)
    return max(found)


@pytest.mark.parametrize("kind", ["clustrio", "redis"])
def test_cluster_link_is_closed_when_sendbuf_limit_is_exceeded(kind: str) -> None:
    limit = {"cluster-link-sendbuf-limit": str(LIMIT_BYTES)}
    counts = (3, 0) if kind == "clustrio" else (0, 3)
    # The node timeout is so long that no link is reconnected for being idle.
    with running_node_processes(*counts, timeout_ms=60_000, options=limit) as nodes:
        publisher = nodes[0]
        paused = nodes[2]
        assert limit_exceeded_count(publisher) == 0
        paused.pause()
        try:
            sent = 0
            peak_bytes = 0
            while not limit_exceeded_count(publisher) and sent < MESSAGES_MAX:
                publisher.call("PUBLISH", "channel", MESSAGE)
                peak_bytes = max(peak_bytes, max_send_buffer_bytes(publisher))
                sent += 1
            assert limit_exceeded_count(publisher) >= 1
            if kind == "clustrio":
                # Redis only checks the limit ten times per second.
                assert peak_bytes <= LIMIT_BYTES + 2 * len(MESSAGE)
        finally:
            paused.resume()
        wait_until_ready(nodes)
