"""Measure the miss ratio of each eviction policy, in percent.

Each request reads a key and writes it after a miss. The first request for a key counts as a miss.
A trace is either a file (see `workloads/traces.py` for the format) or the name of a synthetic
trace. By default, all synthetic traces run. Requires Linux and a C compiler.
"""

import argparse
import json
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import fmean, geometric_mean
from typing import Any, Final

from ....common.wire import CallError
from ....local.server_process import StartError
from ....observe.miss_ratio import parse_curve
from ...workloads.traces import (
    SYNTHETIC_TRACES,
    Trace,
    miss_ratio_lower_bounds,
    read_trace,
    synthetic_trace,
)
from ..measure import resolve_server_commands
from ..report import print_progress, render_table
from .replay import Replayer

_DEFAULT_SERVER_POLICY_PAIRS: Final = (
    "redis:lru",
    "valkey:lru",
    "clustrio:lru",
    "clustrio:adaptive",
)
#: Below this limit, the client's buffers would distort the results.
_MAXMEMORY_MIN_BYTES: Final = 1 << 20
Row = dict[str, Any]


def _parse_args(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m clustrio.tools.dev.bench.hits", description=__doc__
    )
    add = parser.add_argument
    add(
        "traces",
        nargs="*",
        metavar="TRACE",
        help=f"a file, or one of {', '.join(SYNTHETIC_TRACES)}",
    )
    add(
        "--sizes",
        default="1,5,10,30",
        help="cache sizes, as percentages of all keys (default: %(default)s)",
    )
    add(
        "--column",
        action="append",
        metavar="SERVER:POLICY",
        help="for example redis:lfu; the last two are compared "
        f"(default: {' '.join(_DEFAULT_SERVER_POLICY_PAIRS)})",
    )
    add(
        "--requests",
        type=int,
        default=1_000_000,
        help="length of a synthetic trace (default: a million)",
    )
    add(
        "--curve",
        action="store_true",
        help="check the last column's predicted misses at half and twice its size instead",
    )
    output_format = parser.add_mutually_exclusive_group()
    output_format.add_argument(
        "--json", action="store_true", help="print a JSON object for each row"
    )
    output_format.add_argument("--markdown", action="store_true", help="print a Markdown table")
    return parser.parse_args(arguments)


def _replay(column: str, server: Replayer, trace: Trace, limit_bytes: int) -> dict[str, str]:
    print_progress(f"{trace.name}, {limit_bytes / 1e6:.1f} MB: {column}")
    return server.replay(trace, f"allkeys-{column.rpartition(':')[2]}", limit_bytes)


def _miss_ratios(columns: Mapping[str, Replayer], trace: Trace, limit_bytes: int) -> Row:
    return {
        column: int(_replay(column, server, trace, limit_bytes)["keyspace_misses"])
        / len(trace.requested_keys)
        for column, server in columns.items()
    }


def _predicted_and_actual_miss_ratios(
    columns: Mapping[str, Replayer], trace: Trace, limit_bytes: int
) -> Row:
    column, server = [*columns.items()][-1]
    half, own, twice = (
        parse_curve(_replay(column, server, trace, round(multiple * limit_bytes)))
        for multiple in (0.5, 1, 2)
    )
    if not (half and own and twice):
        raise ValueError(f"{column} has no curve after {trace.name}")
    predicted = dict(own.points)
    pairs = {
        "half": (predicted[0.5], half.current_miss_ratio),
        "same": (own.lru_miss_ratio, own.current_miss_ratio),
        "twice": (predicted[2], twice.current_miss_ratio),
    }
    return {
        f"{name}, {kind}": ratio
        for name, pair in pairs.items()
        for kind, ratio in zip(("curve", "true"), pair, strict=True)
    }


def _measure(options: argparse.Namespace, columns: Mapping[str, Replayer]) -> Iterator[Row]:
    for name in options.traces or SYNTHETIC_TRACES:
        trace = (
            synthetic_trace(name, options.requests)
            if name in SYNTHETIC_TRACES
            else read_trace(Path(name))
        )
        limits = {
            float(size): limit_bytes
            for size in options.sizes.split(",")
            if (limit_bytes := int(float(size) / 100 * trace.footprint_bytes))
            >= _MAXMEMORY_MIN_BYTES
        }
        bounds = miss_ratio_lower_bounds(trace, limits.values())
        for (size, limit_bytes), bound in zip(limits.items(), bounds, strict=True):
            row = {"trace": trace.name, "size": size}
            if options.curve:
                yield row | _predicted_and_actual_miss_ratios(columns, trace, limit_bytes)
            else:
                yield row | {"bound": bound} | _miss_ratios(columns, trace, limit_bytes)


def _format_summary(rows: Sequence[Row], *, is_curve: bool) -> str:
    names = [*rows[0]][2:]
    if is_curve:
        pairs = [*zip(names[::2], names[1::2], strict=True)]
        errors = [abs(row[predicted] / row[true] - 1) for row in rows for predicted, true in pairs]
        return (
            f"The curve is off by {fmean(errors):.1%} on average, and {max(errors):.1%} at worst."
        )
    ratios = [row[names[-1]] / row[names[-2]] for row in rows]
    return (
        f"{names[-1]} has {geometric_mean(ratios):.3f} times the misses of {names[-2]} "
        f"(geometric mean), and {max(ratios):.3f} times at worst."
    )


def main(arguments: Sequence[str] | None = None) -> int:
    """Return 1 if a measurement fails, and otherwise 0 regardless of the results."""
    options = _parse_args(arguments)
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    server_by_column = {
        column: column.rpartition(":")[0]
        for column in options.column or _DEFAULT_SERVER_POLICY_PAIRS
    }
    rows: list[Row] = []
    try:
        with ExitStack() as stack:
            servers = {
                name: stack.enter_context(Replayer(command))
                for name, command in resolve_server_commands(
                    [*dict.fromkeys(server_by_column.values())]
                ).items()
            }
            columns = {
                column: servers[name]
                for column, name in server_by_column.items()
                if name in servers
            }
            for row in _measure(options, columns):
                rows.append(row)
                if options.json:
                    print(json.dumps(row), flush=True)
    except (StartError, CallError, OSError, ValueError) as failure:
        print_progress(str(failure))
        return 1
    if rows and not options.json:
        table = [
            [
                row["trace"],
                f"{row['size']:g} %",
                *(f"{100 * each:.1f}" for each in [*row.values()][2:]),
            ]
            for row in rows
        ]
        print(render_table([[*rows[0]], *table], is_markdown=options.markdown))
        print(f"\n{_format_summary(rows, is_curve=options.curve)}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
