"""`clustrio up`: start a local cluster, in the foreground or in the background.

Exit codes: 0 success, 1 the cluster failed to start, 2 usage error.
"""

import argparse
import contextlib
import json
import os
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Final

from ...node.platforms import UnsupportedError, detaching
from ..common.parsing import Parser, own_command, reason
from ..local.cluster import PROCESSES, LocalCluster
from ..local.errors import LocalServerError, PortInUseError
from ..local.internal_options import InternalOptions
from ..local.saved_cluster import is_durable, is_self_managed
from ..local.shape import HOST
from ..local.state_files import (
    DEFAULT_NAME,
    RunningCluster,
    StateError,
    claimed,
    where_data_is,
    write_state,
)
from . import single
from .background import run_in_background
from .machine import advice, allow_many_files, node_timeout_for
from .progress import Progress

#: The default first port. Port 7000 is avoided because macOS uses it.
PORT_FIRST: Final = 7001
_PORT_LAST: Final = 10_000
_DURABLE: Final = {"cluster-durable": "yes", "appendonly": "yes"}
_ONLY_FOR_CLUSTERS: Final = (
    "primaries",
    "replicas",
    "durable",
    "join",
    "server",
    "node_timeout",
    "fresh",
)


def make_parser() -> argparse.ArgumentParser:
    parser = Parser(
        prog="clustrio up",
        description="Start a local cluster and show it until you press q. With --detach, it runs "
        "in the background until 'clustrio down'.",
    )
    add = parser.add_argument
    add("--primaries", type=int, metavar="N", help="number of primaries; default: 3")
    add("--replicas", type=int, metavar="N", help="number of replicas per primary; default: 1")
    add(
        "--single",
        action="store_true",
        help=f"run a standalone server instead of a cluster; default port: {single.PORT_FIRST}",
    )
    add(
        "--durable",
        action="store_true",
        help="preserve acknowledged writes across failovers (enables cluster-durable and the AOF)",
    )
    add(
        "--join",
        action="store_true",
        help="run a self-managing cluster (cluster-join) across three zones",
    )
    add(
        "--port",
        default="auto",
        help=f"the first port; default: {PORT_FIRST}, or the next free range",
    )
    add("--dir", help="store the data in this directory, and resume the cluster in it, if any")
    add(
        "--fresh",
        action="store_true",
        help="with --dir: delete the existing cluster and start over",
    )
    add("--server", metavar="COMMAND", help="run this server, such as redis-server, for every node")
    add("--mix", action="store_true", help="use --server for every other node only")
    add(
        "--node-timeout",
        type=int,
        metavar="MS",
        help="how long a node can be unreachable before it is considered failed; default: 2000, "
        "or more if the cluster is large for this machine",
    )
    add(
        "--name",
        help=f"name of the cluster, for running several side by side; default: {DEFAULT_NAME}",
    )
    add("--detach", action="store_true", help="run in the background until 'clustrio down'")
    add(
        "--bind",
        default=HOST,
        metavar="ADDRESS",
        help="address that the nodes and the live page listen on; use 0.0.0.0 in a container "
        f"with published ports; default: {HOST}",
    )
    add("--no-page", dest="page", action="store_false", help="do not open the live page")
    add("--json", action="store_true", help="print the addresses as JSON")
    add(
        "--set",
        action="append",
        default=[],
        metavar="DIRECTIVE=VALUE",
        help="set a redis.conf directive on every node; may be repeated",
    )
    return parser


def _check(options: argparse.Namespace, parser: argparse.ArgumentParser) -> None:
    for name in _ONLY_FOR_CLUSTERS if options.single else ():
        if getattr(options, name) != parser.get_default(name):
            parser.error(f"--{name.replace('_', '-')} cannot be used with --single")
    for name in ("durable", "join"):
        if getattr(options, name) and options.server is not None:
            parser.error(f"--{name} requires Clustrio nodes and cannot be used with --server")
    if options.mix and options.server is None:
        parser.error("--mix needs --server")
    if options.fresh and options.dir is None:
        parser.error("--fresh needs --dir")
    if options.port != "auto" and not options.port.isdigit():
        parser.error("--port needs a number, or 'auto'")
    for text in options.set:
        if "=" not in text:
            parser.error(f"--set needs DIRECTIVE=VALUE, not {text!r}")


def _directives(options: argparse.Namespace) -> dict[str, str]:
    own = {"bind": options.bind, **(_DURABLE if options.durable else {})}
    directives = own | dict(text.split("=", 1) for text in options.set)
    if _is_exposed(directives):
        # Otherwise, the nodes would reject all connections to a container's forwarded ports.
        directives.setdefault("protected-mode", "no")
    return directives


def _is_exposed(directives: Mapping[str, str]) -> bool:
    """Return whether the nodes listen beyond the loopback interface without a password."""
    hosts = [word.removeprefix("-") for word in directives["bind"].split()]
    is_local = all(host.startswith("127.") or host in ("::1", "localhost") for host in hosts)
    return not (is_local or directives.get("requirepass"))


def _warn_if_exposed(directives: Mapping[str, str]) -> None:
    if _is_exposed(directives) and directives["protected-mode"].lower() == "no":
        print(
            f"warning: listening on {directives['bind']} without a password, so anybody who can "
            "reach these ports can read and change the data. Publish them only to 127.0.0.1, or "
            "use --single --set requirepass=PASSWORD.",
            file=sys.stderr,
        )


def _start(options: argparse.Namespace) -> LocalCluster:
    """Start the cluster on the requested ports, or on the first free range."""
    is_automatic = options.port == "auto"
    port = PORT_FIRST if is_automatic else int(options.port)
    with Progress(is_shown=not options.json) as progress:
        while True:
            cluster = LocalCluster(
                options.primaries,
                options.replicas,
                mode=PROCESSES,
                server=options.server,
                mix=options.mix,
                join=options.join,
                port=port,
                directory=options.dir,
                fresh=options.fresh,
                node_timeout_ms=options.node_timeout,
                options={"cluster-suspect-on-refusal": "auto", **_directives(options)},
                _internal=InternalOptions(
                    direct_clients=True, reports=True, on_startup_poll=progress.show
                ),
            )
            try:
                cluster.start()
            except PortInUseError as failure:
                if not is_automatic or failure.port >= _PORT_LAST:
                    raise
                port = failure.port + 1
                continue
            break
    if is_automatic and port != PORT_FIRST:
        last = cluster.nodes[-1].port
        note = f"port {PORT_FIRST} is already in use; using ports {port} to {last} instead"
        print(note, file=sys.stderr)
    return cluster


def main(arguments: Sequence[str]) -> int:
    parser = make_parser()
    options = parser.parse_args(arguments)
    _check(options, parser)
    is_continued = options.dir is not None and not options.fresh
    options.join |= is_continued and is_self_managed(Path(options.dir))
    if is_continued and is_durable(Path(options.dir)):
        options.durable = True
    elif options.durable and options.primaries == 1 and options.replicas is None:
        # There is no other shard that could supply the third voter.
        options.replicas = 2
    replicas = 1 if options.replicas is None else options.replicas
    count = 1 if options.single else (options.primaries or 3) * (1 + replicas)
    if options.node_timeout is None:
        options.node_timeout = node_timeout_for(count)
    for line in advice(count, options.node_timeout):
        print(line, file=sys.stderr)
    if not options.detach:
        return _run(options, lambda: None)
    options.name = options.name or DEFAULT_NAME
    return run_in_background(_run, options)


def _run(options: argparse.Namespace, be_ready: Callable[[], None]) -> int:
    """Run the cluster until it is stopped, calling `be_ready` once it is usable."""
    allow_many_files()
    try:
        return _attend(options, be_ready)
    except (LocalServerError, StateError, UnsupportedError) as failure:
        print(f"clustrio up: {failure}", file=sys.stderr)
    except OSError as failure:
        print(f"clustrio up: {reason(failure)}", file=sys.stderr)
    return 1


def _attend(options: argparse.Namespace, be_ready: Callable[[], None]) -> int:
    """Run the cluster until the user quits or a signal arrives."""
    try:
        with detaching.interrupted_by_stop_requests(), claimed(options.name) as path:
            _warn_if_exposed(_directives(options))
            if options.single:
                single.serve(options, _directives(options), path, be_ready)
            else:
                _serve(options, path, be_ready)
    except KeyboardInterrupt:
        # Without a terminal, a signal is the normal way to stop the cluster.
        pass
    if options.dir is not None:
        print(where_data_is(options.dir), file=sys.stderr)
    return 0


def _serve(options: argparse.Namespace, path: Path, be_ready: Callable[[], None]) -> None:
    from ..laboratory.control.port import controlled
    from ..laboratory.page.cli import show_page
    from .live import watch

    def record() -> None:
        write_state(path, _state_of(cluster, path.stem, os.getpid()))

    started_s = time.monotonic()
    with (
        closing(_start(options)) as cluster,
        controlled(cluster, path.stem, host=options.bind, on_nodes=record) as control,
    ):
        record()
        # Keep the cluster running even if the reader has closed the pipe.
        with contextlib.suppress(BrokenPipeError):
            _announce(cluster, path.stem, options, time.monotonic() - started_s)
            if options.page and not options.json:
                show_page(control)
        be_ready()
        watch(cluster, control)


def _state_of(cluster: LocalCluster, name: str, owner_pid: int) -> RunningCluster:
    ports = [node.port for node in cluster.nodes]
    return RunningCluster(name, owner_pid, str(cluster.directory), ports, cluster.primaries)


def _announce(
    cluster: LocalCluster, name: str, options: argparse.Namespace, seconds: float
) -> None:
    if options.json:
        nodes = [
            {"host": node.host, "port": node.port, "role": node.role} for node in cluster.nodes
        ]
        print(json.dumps({"name": name, "url": cluster.url, "nodes": nodes}))
    else:
        first, last = cluster.nodes[0].port, cluster.nodes[-1].port
        ports = f"ports {first} to {last}" if last != first else f"port {first}"
        print(f"{len(cluster.nodes)} nodes are ready after {seconds:.1f} s at {ports}")
        suffix = "" if name == DEFAULT_NAME else f" --name {name}"
        steps = {
            f"cli{suffix and f' -p {first}'}": "run commands",
            f"status{suffix}": "show the nodes",
        }
        if options.join:
            steps[f"wipe 1{suffix}"] = "delete a node's data and watch the cluster recover"
        if options.detach:
            steps[f"down{suffix}"] = "stop the cluster"
        for step, text in steps.items():
            print(f"  {own_command()} {step:<{max(map(len, steps))}}  {text}")
    sys.stdout.flush()
