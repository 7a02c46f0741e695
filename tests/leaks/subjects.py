"""The long-lived processes and objects whose growth is measured."""

from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from tempfile import mkdtemp
from typing import Any

from attrs import field, frozen

import clustrio
from clustrio.tests.leaks.probe import Probe, age_objects, probed_command
from clustrio.tools.local.cluster import with_internal_options
from clustrio.tools.local.internal_options import InternalOptions
from clustrio.tools.local.ports import reserve_port
from clustrio.tools.local.shape import HOST
from clustrio.tools.up.control.port import ControlPort

from ..support.raw import RawClient, simple
from ..support.servers import start_clustrio
from ..support.waiting import LONG_NODE_TIMEOUT_MS, wait_for

_SERVER = "clustrio.node.__main__"
_TOOLS = "clustrio.tools.__main__"
#: Turns off the histories that take longer to fill than a test runs.
_NODE_OPTIONS = (
    "--save", "", "--acllog-max-len", "0", "--latency-tracking", "no",
    "--repl-backlog-size", "16384",
)  # fmt: skip


@frozen
class Subject:
    """Something to measure. A server runs in its own process, and anything else in the test's."""

    #: What the cycles use: a server's client, or the object itself.
    handle: Any
    probe: Probe = lambda function: function()
    #: The ports of a server, by directive.
    ports: dict[str, int] = field(factory=dict)

    def connect(self, directive: str = "port") -> RawClient:
        """Open a new connection to a server."""
        return RawClient(HOST, self.ports[directive])

    def catch_up(self) -> None:
        """Wait until a server has accepted, read and closed everything that has reached it."""
        for _ in range(3):
            assert self.handle.call("PING") == simple("PONG")

    def age(self) -> None:
        """Let everything that a server holds now survive a garbage collection."""
        self.catch_up()
        self.probe(age_objects)


def _start(stack: ExitStack, root: Path, args: list[str], *directives: str) -> Subject:
    """Start a server with a free port for `port` and for each of the directives."""
    ports = {}
    for name in ("port", *directives):
        reserved = reserve_port()
        stack.callback(reserved.release)
        ports[name] = reserved.port
        args = [*args, f"--{name}", str(ports[name])]
    probe = stack.enter_context(probed_command(args, Path(mkdtemp(dir=root))))

    def is_listening() -> bool:
        with suppress(ConnectionError), RawClient(HOST, ports["port"]) as client:
            return client.call("PING") == simple("PONG")
        return False

    wait_for(is_listening)
    return Subject(stack.enter_context(RawClient(HOST, ports["port"])), probe, ports)


def node(stack: ExitStack, root: Path) -> Subject:
    return _start(stack, root, [_SERVER, *_NODE_OPTIONS], "http-port")


def forwarding_node(stack: ExitStack, root: Path) -> Subject:
    args = [_SERVER, *_NODE_OPTIONS, "--cluster-enabled", "yes", "--cluster-forward", "yes"]
    args += ["--cluster-node-timeout", str(LONG_NODE_TIMEOUT_MS)]
    first, second = (_start(stack, root, args, "cluster-port") for _ in range(2))
    first.handle.call("CLUSTER", "ADDSLOTSRANGE", 0, 8191)
    second.handle.call("CLUSTER", "ADDSLOTSRANGE", 8192, 16383)
    first.handle.call("CLUSTER", "MEET", HOST, second.ports["port"], second.ports["cluster-port"])
    for each in first, second:
        wait_for(partial(_is_cluster_up, each.handle))
    return first


def _is_cluster_up(client: RawClient) -> bool:
    return "cluster_state:ok" in str(client.call("CLUSTER", "INFO"))


def proxy(stack: ExitStack, root: Path) -> Subject:
    seed = forwarding_node(stack, root)
    return _start(stack, root, [_TOOLS, "proxy", f"{HOST}:{seed.ports['port']}"])


def sentinel(stack: ExitStack, root: Path) -> Subject:
    primary = stack.enter_context(start_clustrio())
    config = root / "sentinel.conf"
    config.write_text(f"sentinel monitor primary {HOST} {primary.port} 1\n")
    return _start(stack, root, [_TOOLS, "sentinel", str(config), "--acllog-max-len", "0"])


def cache(stack: ExitStack, root: Path) -> Subject:
    server = stack.enter_context(start_clustrio())
    return Subject(stack.enter_context(clustrio.Cache(f"redis://{HOST}:{server.port}")))


def server_fixture(stack: ExitStack, root: Path) -> Subject:
    return Subject(stack.enter_context(clustrio.Server()))


def cluster_fixture(stack: ExitStack, root: Path) -> Subject:
    cluster = clustrio.LocalCluster(1, 0, mode="processes", node_timeout_ms=LONG_NODE_TIMEOUT_MS)
    return Subject(stack.enter_context(cluster))


def control_port(stack: ExitStack, root: Path) -> Subject:
    cluster = with_internal_options(
        clustrio.LocalCluster(1, 0, mode="processes"), InternalOptions(reports_gossip_events=True)
    )
    return Subject(stack.enter_context(ControlPort(stack.enter_context(cluster))))


SubjectFactory = Callable[[ExitStack, Path], Subject]
