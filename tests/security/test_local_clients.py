"""Only a client that is known to be on this machine gets the privileges of a local client."""

import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

from clustrio.node.platforms import sockets
from clustrio.node.runtime.clients import listeners
from clustrio.node.runtime.clients.dataplane import DataPlane

from ..support.data_plane import SocketPairClient, run_pass
from ..support.memory_node import MemoryNode
from ..support.platforms import IS_LINUX
from ..support.trio_server import connect, running_server, send_and_receive
from ..support.waiting import wait_for

_PRIVILEGED_REQUESTS = b"DEBUG POPULATE 5\r\nCONFIG SET dbfilename planted\r\nSET done 1\r\n"


def _node_with_local_privileges() -> MemoryNode:
    return MemoryNode(enable_debug_command="local", enable_protected_configs="local")


def _serve_until_done(plane: DataPlane, node: MemoryNode) -> None:
    def is_done() -> bool:
        run_pass(plane)
        return bool(node.call("EXISTS", "done"))

    wait_for(is_done)


def _granted_privileges(node: MemoryNode) -> tuple[bool, bool]:
    return node.call("EXISTS", "key:0") == 1, node.machine.config.dbfilename == "planted"


@pytest.mark.skipif(not IS_LINUX, reason="other systems discard the input of a reset connection")
@pytest.mark.parametrize("resets", [False, True], ids=["connected", "reset"])
@pytest.mark.parametrize("is_local", [False, True], ids=["remote", "local"])
def test_resetting_connection_before_accept_does_not_change_privileges(
    is_local: bool, resets: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The machine may have no address outside 127.0.0.0/8.
    monkeypatch.setattr(listeners, "is_loopback_host", lambda ip: ip == "127.0.0.1")
    source = "127.0.0.1" if is_local else "127.0.0.2"
    node = _node_with_local_privileges()
    plane = DataPlane(node.machine)
    addresses: list[str] = []
    with ExitStack() as stack:
        stack.callback(plane.close_all)
        listener = stack.enter_context(sockets.listen_tcp("127.0.0.1", 0, 1))
        plane.listen(listener, lambda _, peer: addresses.append(peer.address))
        client = socket.create_connection(listener.getsockname(), 60, (source, 0))
        stack.enter_context(client)
        port = client.getsockname()[1]
        client.sendall(_PRIVILEGED_REQUESTS)
        if resets:
            sockets.reset_on_close(client)
            client.close()
        _serve_until_done(plane, node)
    assert _granted_privileges(node) == (is_local, is_local)
    assert addresses == [f"{source}:{port}"]


def test_client_without_known_address_is_remote() -> None:
    node = _node_with_local_privileges()
    plane = DataPlane(node.machine)
    client = SocketPairClient(plane)
    with ExitStack() as stack:
        stack.callback(plane.close_all)
        stack.enter_context(client.socket)
        client.send(_PRIVILEGED_REQUESTS)
        _serve_until_done(plane, node)
    assert _granted_privileges(node) == (False, False)


async def test_client_of_unix_socket_is_local(tmp_path: Path) -> None:
    async with (
        running_server(tmp_path, "enable-debug-command local"),
        await connect(tmp_path) as client,
    ):
        assert await send_and_receive(client, b"DEBUG POPULATE 1\r\n", 5) == b"+OK\r\n"


@pytest.mark.parametrize(
    ("accepted", "shown", "is_local"),
    [
        (("127.0.0.1", 5), "127.0.0.1:5", True),
        (("::1", 5, 0, 0), "[::1]:5", True),
        (("::ffff:127.0.0.1", 5, 0, 0), "127.0.0.1:5", True),
        (("10.1.2.3", 5), "10.1.2.3:5", False),
        (("10.1.2.3", 0), "10.1.2.3:0", False),
        (("::ffff:10.1.2.3", 5, 0, 0), "10.1.2.3:5", False),
        (("2001:db8::1", 5, 0, 0), "[2001:db8::1]:5", False),
        (None, "?:0", False),
    ],
)
def test_tcp_peer_is_local_only_with_loopback_address(
    accepted: object, shown: str, is_local: bool
) -> None:
    peer = listeners._tcp_peer(accepted)
    assert (peer.address, peer.is_local) == (shown, is_local)
