"""`clustrio proxy`: option parsing and initial discovery of the cluster."""

import argparse
import re
import sys
from collections.abc import Sequence
from contextlib import chdir, closing
from tempfile import TemporaryDirectory
from typing import Final

from ...node.cluster_client.topology import Topology
from ...node.runtime.clients.idle import ServeWhileIdleClock
from ...node.runtime.clients.listeners import CannotListenError
from ...node.runtime.system.crashes import run_or_exit_without_memory
from ...slots.address import Address
from ..admin.connection import Connection, ConnectionOptions
from ..admin.failures import AdminError, UsageError
from ..admin.options import (
    add_address_argument,
    add_connection_options,
    cluster_urls,
    parse_connection_options,
)
from ..common.argument_parsing import Parser
from ..common.urls import AddressError
from .one_slot import OneSlotRewriter
from .server import open_proxy

_DEFAULT_PORT: Final = 6379
_DESCRIPTION: Final = """\
Let clients without cluster support use a cluster as if it were a single server. The proxy listens
on this machine and forwards each request to the nodes that own its keys. It stores no data."""
_EPILOG: Final = """\
If the cluster requires a password, pass it to the proxy too. Clients then authenticate to the proxy
with the same username and password that they would use for a node.

Exit codes: 0 the proxy was stopped, 1 no node is reachable or the port is in use, 2 usage error.
"""


def make_parser() -> argparse.ArgumentParser:
    parser = Parser(prog="clustrio proxy", description=_DESCRIPTION, epilog=_EPILOG)
    add_address_argument(parser)
    parser.add_argument(
        "--port",
        type=int,
        default=_DEFAULT_PORT,
        help="port to listen on, or 0 for any free port (default: %(default)s)",
    )
    parser.add_argument(
        "--one-slot",
        metavar="NAME",
        help="transparently store all keys in the slot of the hash tag {NAME}, so that multi-key "
        "commands always work (useful for job queues)",
    )
    add_connection_options(parser)
    return parser


def main(arguments: Sequence[str]) -> int:
    """Run the command and return its exit code."""
    options = make_parser().parse_args(arguments)
    try:
        access = parse_connection_options(options)
        seeds = [url.address for url in cluster_urls(options)]
        if not 0 <= options.port < 65_536:
            raise UsageError(f"{options.port} is not a valid port")
        one_slot = None if options.one_slot is None else _parse_one_slot_option(options.one_slot)
        return _serve(options.port, seeds, access.with_seed_tls_hostname(seeds[0]), one_slot)
    except (UsageError, AddressError) as problem:
        print(f"clustrio proxy: {problem}", file=sys.stderr)
        return 2
    except CannotListenError:
        print(
            f"clustrio proxy: cannot listen on port {options.port}: choose another with --port",
            file=sys.stderr,
        )
        return 1


def _parse_one_slot_option(name: str) -> OneSlotRewriter:
    if not re.fullmatch(r"[\w.:-]+", name, re.ASCII):
        raise UsageError("the --one-slot name may only contain letters, digits and _.:-")
    return OneSlotRewriter(name)


def _serve(
    port: int, seeds: Sequence[Address], access: ConnectionOptions, one_slot: OneSlotRewriter | None
) -> int:
    topology = Topology([(seed.host, seed.port) for seed in seeds])
    database_count = _load_slot_map(topology, seeds, access)
    if not database_count:
        return 1
    # Leave the directory before removing it, because Windows can't remove a working directory.
    with TemporaryDirectory(prefix="clustrio-proxy-") as directory, chdir(directory):
        server = open_proxy(port, topology, database_count, access, directory, one_slot)
        host, port = server.listeners[0].getsockname()
        print(f"Listening on {host}:{port}, acting as a standalone server. Press Ctrl-C to stop.")
        sys.stdout.flush()
        return run_or_exit_without_memory(server.run, server.log, ServeWhileIdleClock(server.plane))


def _load_slot_map(topology: Topology, seeds: Sequence[Address], access: ConnectionOptions) -> int:
    """Load the slot map from the first usable seed, and return the number of databases.

    If no seed is usable, print the reasons and return 0.
    """
    problems = []
    for seed in seeds:
        with closing(Connection(seed, access)) as node:
            try:
                topology.update_from_cluster_slots(node.call("CLUSTER", "SLOTS"), seed.host)
                (databases,) = node.call_pipeline([["CONFIG", "GET", "cluster-databases"]])
            except AdminError as failure:
                problems.append(f"{failure.text}\n  -> {failure.hint}")
                continue
        primaries = [topology.owner(slot) for slot in topology.first_slot_per_primary]
        if not primaries:
            problems.append(
                f"{seed} reports no assigned slots\n"
                "  -> create a cluster with 'clustrio cluster create'"
            )
            continue
        names = ", ".join(str(Address(*primary)) for primary in primaries)
        print(f"Connected to the cluster via {seed}; its primaries are {names}")
        match databases:
            case [_, bytes(count)] if count.isdigit():
                return max(1, int(count))
            case _:
                return 1
    print("clustrio proxy: could not connect to a cluster", *problems, sep="\n", file=sys.stderr)
    print("'clustrio up' starts a cluster on this machine.", file=sys.stderr)
    return 0
