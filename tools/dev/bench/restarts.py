"""Measure the effect of a rolling restart on clients.

Six nodes with `shutdown-on-sigterm failover` are stopped with SIGTERM and restarted, each as soon
as the previous one answers `GET /ready` with 200. Clients write and read new keys throughout, and
all acknowledged writes are verified at the end. Exits with code 1 if a write was lost or a client
received an error.
"""

import argparse
import json
import sys
from collections.abc import Sequence

from attrs import asdict

from ..workloads.rolling_restart import DURABLE_OPTIONS, NON_DURABLE_OPTIONS, rolling_restart
from .harness import new_parser, run_benchmark
from .report import print_progress, render_table


def main(arguments: Sequence[str] | None = None) -> int:
    parser = new_parser("restarts", __doc__)
    add = parser.add_argument
    add("--quick", action="store_true", help="start full syncs without the usual 5 s delay")
    add("--only", choices=("plain", "durable"), help="only run this kind of shard")
    return run_benchmark(_compare_shard_kinds, parser.parse_args(arguments))


def _compare_shard_kinds(options: argparse.Namespace) -> int:
    extra = {"repl-diskless-sync-delay": "0"} if options.quick else {}
    results = {
        name: rolling_restart({**directives, **extra}, report=print_progress)
        for name, directives in (("plain", NON_DURABLE_OPTIONS), ("durable", DURABLE_OPTIONS))
        if options.only in (None, name)
    }
    if options.json:
        print(json.dumps({name: asdict(result) for name, result in results.items()}, indent=2))
    else:
        rows = [("shards", "writes", "lost", "longest write", "errors")]
        for name, each in results.items():
            longest, errors = f"{each.longest_write_s:.3f} s", str(each.errors or "none")
            rows.append((name, str(each.writes), str(each.lost), longest, errors))
        print(render_table(rows, is_markdown=options.markdown))
    return int(any(result.lost or result.errors for result in results.values()))


if __name__ == "__main__":
    sys.exit(main())
