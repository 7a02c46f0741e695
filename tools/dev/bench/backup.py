"""Measure backups under load and during slot migrations.

A client alternately increments two counters on different shards while slots move back and forth.
Each backup is restored into a cluster with a different layout. It must contain every key, and the
second counter must equal the first or be one behind.
"""

import argparse
import json
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from typing import Any

from ...local.cluster import LocalCluster
from ...local.internal_options import NO_RELAY_OPTIONS
from ..workloads.backup import backup_and_restore, fill_cluster
from .report import render_table


def _run_cluster_command(*args: str) -> dict[str, Any]:
    command = [sys.executable, "-m", "clustrio.tools", "cluster", *args, "--json", "--quiet"]
    completed = subprocess.run(command, capture_output=True, text=True, check=False)
    if completed.returncode:
        sys.exit(f"{args[0]} has failed: {completed.stdout}{completed.stderr}")
    document: dict[str, Any] = json.loads(completed.stdout)
    return document


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m clustrio.tools.dev.bench.backup", description=__doc__
    )
    add = parser.add_argument
    add("--keys", type=int, default=60_000, help="number of keys (default: %(default)s)")
    add(
        "--place", help="backup location, such as s3://BUCKET/PATH (default: a temporary directory)"
    )
    add("--server", help="the redis-server or valkey-server to back up, instead of Clustrio")
    add("--durable", action="store_true", help="back up durable shards")
    add("--quick", action="store_true", help="one backup of each kind instead of five")
    options = parser.parse_args(arguments)
    # Use the server's default delay, to check that backups don't wait for it.
    directives = {"repl-diskless-sync-delay": "5"}
    if options.durable:
        directives |= {"cluster-durable": "yes", "appendonly": "yes"}
    rows = [["slots move", "keys missing", "counters", "pauses (ms)", "longest write (ms)"]]
    common: dict[str, Any] = {
        "mode": "processes",
        "_internal": NO_RELAY_OPTIONS,
        "node_timeout_ms": 15_000,
    }
    with (
        tempfile.TemporaryDirectory() as directory,
        LocalCluster(3, 1, server=options.server, options=directives, **common) as cluster,
        LocalCluster(2, 0, **common) as other,
    ):
        fill_cluster(cluster, options.keys)
        for migration_method in ("", "keys", "auto") * (1 if options.quick else 5):
            found = backup_and_restore(
                cluster,
                other,
                options.keys,
                _run_cluster_command,
                options.place or directory,
                migration_method,
            )
            counters, pauses = (
                f"{found.first_counter_value}, {found.second_counter_value}",
                " ".join(map(str, found.pauses_ms)),
            )
            cells = (
                migration_method or "no",
                found.missing_keys,
                counters,
                pauses,
                found.longest_write_ms,
            )
            rows.append([*map(str, cells)])
    print(render_table(rows, is_markdown=False))
    return 0


if __name__ == "__main__":
    sys.exit(main())
