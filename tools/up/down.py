"""`clustrio down`: stop a local cluster.

Exit codes: 0 the cluster was stopped, 1 no such cluster is running, 2 usage error.
"""

import argparse
import sys
from collections.abc import Sequence

from ..common.argument_parsing import Parser
from ..discovery.state_files import (
    DEFAULT_CLUSTER_NAME,
    StateFileError,
    resume_hint,
    running_clusters,
    stop_cluster,
)


def make_parser() -> argparse.ArgumentParser:
    parser = Parser(
        prog="clustrio down",
        description="Stop a local cluster that 'clustrio up' started, in this terminal or another.",
    )
    parser.add_argument("--name", help="cluster to stop; only needed if several are running")
    parser.add_argument("--all", action="store_true", help="stop all local clusters")
    return parser


def main(arguments: Sequence[str]) -> int:
    options = make_parser().parse_args(arguments)
    try:
        running = [state.name for state in running_clusters()]
        is_unambiguous = options.name is None and len(running) == 1
        names = running if options.all or is_unambiguous else [options.name or DEFAULT_CLUSTER_NAME]
        for name in names:
            state = stop_cluster(name)
            print(
                f"stopped the {'server' if state.is_standalone else 'cluster'} {name!r}",
                file=sys.stderr,
            )
            if data_notice := resume_hint(state.directory):
                print(f"  {data_notice}", file=sys.stderr)
    except StateFileError as failure:
        print(f"clustrio down: {failure}", file=sys.stderr)
        return 1
    return 0
