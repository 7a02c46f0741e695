"""The options that `clustrio up` and `clustrio run` share."""

import argparse
from collections.abc import Iterable
from typing import Final

#: The options of `add_cluster_options`, by their attribute names.
CLUSTER_OPTIONS: Final = ("primaries", "replicas", "server", "mix", "node_timeout")


def add_cluster_options(parser: argparse.ArgumentParser) -> None:
    """Add the options for the size of a cluster, and for what its nodes run."""
    add = parser.add_argument
    add("--primaries", type=int, metavar="N", help="number of primaries; default: 3")
    add("--replicas", type=int, metavar="N", help="number of replicas per primary; default: 1")
    add("--server", metavar="COMMAND", help="run this server, such as redis-server, for every node")
    add("--mix", action="store_true", help="use --server for every other node only")
    add(
        "--node-timeout",
        type=int,
        metavar="MS",
        help="how long a node can be unreachable before it is considered failed; default: 2000, "
        "or more if the cluster is large for this machine",
    )


def given_options(
    options: argparse.Namespace, parser: argparse.ArgumentParser, names: Iterable[str]
) -> list[str]:
    """Return the options among `names` that the user has given, as they are typed."""
    given = [name for name in names if getattr(options, name) != parser.get_default(name)]
    return [f"--{name.replace('_', '-')}" for name in given]


def validate_shared_options(options: argparse.Namespace, parser: argparse.ArgumentParser) -> None:
    """Exit with a usage error if `--mix` or `--set` is used incorrectly."""
    if options.mix and options.server is None:
        parser.error("--mix needs --server")
    for text in options.set:
        if "=" not in text:
            parser.error(f"--set needs DIRECTIVE=VALUE, not {text!r}")


def node_count(options: argparse.Namespace) -> int:
    """Return the number of nodes that the options ask for."""
    replicas: int = 1 if options.replicas is None else options.replicas
    return (options.primaries or 3) * (1 + replicas)
