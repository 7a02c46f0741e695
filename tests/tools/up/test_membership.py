"""Which nodes of a local cluster count as removed, given what each node lists."""

import pytest

from clustrio.node.cluster_client.nodes import parse_nodes
from clustrio.tools.discovery.membership import View, removed_ports


def view_of(ports: str) -> View:
    """Return a view that lists these ports, of which port 1 owns all slots.

    The ports after a `+` are in a handshake.
    """
    members, _, handshakes = ports.partition("+")
    return parse_nodes(
        "".join(
            f"id{port} 127.0.0.1:{port}@1 {'handshake' if port in handshakes else 'master'} "
            f"- 0 0 1 connected{' 0-16383' * (port == '1' and port in members)}\n"
            for port in members + handshakes
        )
    )


@pytest.mark.parametrize(
    ("lists", "removed"),
    [
        pytest.param(["123", "123", ""], set(), id="dead member"),
        pytest.param(["", "", ""], set(), id="all dead"),
        pytest.param(["12", "12", "3"], {3}, id="reset"),
        pytest.param(["", "", "3"], {3}, id="only the reset node runs"),
        pytest.param(["12", "12", ""], {3}, id="removed and dead"),
        pytest.param(["12", "12", "1234", "1234"], {3, 4}, id="removed while down, and restarted"),
        pytest.param(["123", "", "13"], set(), id="new member that never met a dead one"),
        pytest.param(["12", "12", "3+1"], set(), id="new node has sent MEET"),
        pytest.param(["12+3", "12", "3"], set(), id="member has sent MEET"),
        pytest.param(["12+3", "12", "13"], set(), id="member has answered MEET"),
        pytest.param(["12+3", "12", ""], {3}, id="handshake with a removed, dead node"),
    ],
)
def test_removed_ports(lists: list[str], removed: set[int]) -> None:
    assert removed_ports({n: view_of(each) for n, each in enumerate(lists, 1)}) == removed
