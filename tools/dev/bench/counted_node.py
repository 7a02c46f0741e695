"""The node that `instructions.py` runs under Callgrind. Its argument is its configuration.

It has no timers, and only acts on the control bytes from its standard input, each of which it
echoes when it is done.
"""

import os
import socket
import ssl
import sys
from typing import Final

import trio

from clustrio.gossip.core import GossipCore
from clustrio.gossip.model.inputs import ConfigChanged
from clustrio.gossip.model.nodes_conf import decode_nodes_conf
from clustrio.gossip.serving.availability import skip_startup_delay
from clustrio.node.config import Config
from clustrio.node.core import CommandStats
from clustrio.node.replication.replica import FullResync, LinkState
from clustrio.node.runtime.cluster.bus import Bus
from clustrio.node.runtime.replication.primary_stream import StreamApplier
from clustrio.node.runtime.server import Server
from clustrio.node.runtime.system.garbage import tune_garbage_collector
from clustrio.node.runtime.system.log import RedisLog
from clustrio.node.runtime.system.nodes_file import NodesFile
from clustrio.node.runtime.system.tls import TlsSocket
from clustrio.slots.hashing import SLOT_COUNT
from clustrio.tools.local.shape import HOST

from .settings.scenarios import AWAY_SLOT, IMPORTING_SLOT

#: Serve all pending input.
SERVE = b"s"
#: Write the counts to a new file.
DUMP_COUNTS = b"d"
#: Accept one connection as a TLS client.
ACCEPT_TLS = b"t"
#: Accept one connection as the link to a primary.
ACCEPT_PRIMARY = b"p"
PEER_ID: Final = "b" * 40
_READ_BYTES: Final = 65536


def _enable_cluster_mode(server: Server) -> None:
    """Make the node a primary with nearly all slots. Its bus is never started."""
    own = " ".join(
        str(slot) for slot in range(SLOT_COUNT) if slot not in (AWAY_SLOT, IMPORTING_SLOT)
    )
    stored = decode_nodes_conf(
        f"{'a' * 40} {HOST}:1@2 myself,master - 0 0 1 connected {own}\n"
        f"{PEER_ID} {HOST}:3@4 master - 0 0 2 connected {AWAY_SLOT} {IMPORTING_SLOT}\n"
        "vars currentEpoch 2 lastVoteEpoch 0\n".encode()
    )
    # The lease ends in real time, so on a busy machine the cluster would tick during a workload.
    GossipCore.may_serve_until = sys.maxsize  # type: ignore[assignment, method-assign]
    bus = Bus(server.machine, server.log, NodesFile("nodes.conf", server.persistence.disk))
    cluster = server.machine.enable_cluster_mode(bus, stored)
    skip_startup_delay(cluster.core.state, server.machine.clock.monotonic_ms)
    cluster.process_bus_input(ConfigChanged(cluster.core.config))


def _add_tls_client(server: Server, client: socket.socket, context: ssl.SSLContext) -> None:
    incoming = ssl.MemoryBIO()
    outgoing = ssl.MemoryBIO()
    tls = context.wrap_bio(incoming, outgoing, server_side=True)
    client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    while incoming.write(client.recv(_READ_BYTES)):
        try:
            tls.do_handshake()
            break
        except ssl.SSLWantReadError:
            client.sendall(outgoing.read())
    server.plane.add_client(TlsSocket(client.detach(), tls, incoming, outgoing))


def _follow_primary(server: Server, link: socket.socket) -> None:
    """Apply the input of a link as a replication stream, and answer each read with `+OK`."""
    replication = server.machine.replication
    replication.on_full_sync_loaded(FullResync(PEER_ID.encode(), 0))
    replication.on_link_state(LinkState.CONNECTED)
    applier = StreamApplier(server.plane, server.machine.connect_client(f"{HOST}:1", ""))

    def on_readable() -> None:
        if data := link.recv(_READ_BYTES):
            expected_offset = replication.offset + len(data)
            applier.apply(data)
            link.sendall(b"+OK" if replication.offset == expected_offset else b"-not applied")
        else:
            server.plane.remove_reader(link.fileno())
            link.close()

    server.plane.add_reader(link.fileno(), on_readable)


def main() -> None:
    config = Config()
    config.load(f"maxmemory 2gb\nmaxmemory-policy allkeys-lru\n{sys.argv[1]}")
    config.load("cluster-node-timeout 86400000\nmin-replicas-max-lag 86400")
    config.load("slowlog-log-slower-than -1")
    config.load("save ''\nappendfsync no\nenable-debug-command yes")
    server = Server(config, RedisLog(os.devnull, config.loglevel))
    # Under Callgrind, a few commands take long enough to count as a burst, or as slow.
    server.machine.request_loop.slow_ns = sys.maxsize
    server.plane.command_totals = CommandStats()
    if config.cluster_enabled:
        _enable_cluster_mode(server)
    if config.appendonly and not trio.run(server.persistence.load_at_start, lambda: None):
        sys.exit("cannot create the AOF")
    tls_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls_context.load_cert_chain("node.pem")
    tls_context.set_ecdh_curve("prime256v1")
    tune_garbage_collector()
    listener = socket.create_server((HOST, 0))
    server.plane.listen(listener, server.client_rejection_error)
    print(listener.getsockname()[1], flush=True)
    while control_byte := os.read(0, 1):
        if control_byte == DUMP_COUNTS:
            os.getppid()  # Callgrind is told to write its counts before this function.
        elif control_byte == ACCEPT_TLS:
            _add_tls_client(server, listener.accept()[0], tls_context)
        elif control_byte == ACCEPT_PRIMARY:
            _follow_primary(server, listener.accept()[0])
        while control_byte == SERVE and server.plane.serve_until(sys.maxsize):
            pass
        if config.min_replicas_to_write:
            server.machine.replication.gate_checks.update_write_deadline()  # As a tick would.
        os.write(1, control_byte)


if __name__ == "__main__":
    main()
