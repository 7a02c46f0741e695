"""Replay a trace of your own, and print the percentage of misses for each eviction policy.

See `workloads/traces.py` for the file format. Redis and Valkey are included if `make test-servers`
has installed them. Requires Linux and a C compiler.
"""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from clustrio.tools.common.wire import CallError
from clustrio.tools.local.server_process import StartError

from ...workloads.traces import read_trace
from ..limit.cases import COMPARED_SERVERS
from ..report import print_progress, render_table
from ..results import SectionResults
from ..runner import current_conditions
from ..section import Setup
from ..servers import find_server
from .misses import SIZES_PERCENT, case_name, measure_misses, miss_table

#: Below this limit, the client's buffers would distort the results.
_MAXMEMORY_MIN_BYTES: Final = 1 << 20


def main(arguments: Sequence[str] | None = None) -> int:
    """Replay the trace, and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m clustrio.tools.dev.bench.hits", description=__doc__
    )
    parser.add_argument("trace", type=Path, help="the file with the trace")
    parser.add_argument(
        "--sizes",
        type=float,
        nargs="+",
        default=SIZES_PERCENT,
        metavar="PERCENT",
        help="the cache sizes, as percentages of the trace's data (default: 5 10 20)",
    )
    options = parser.parse_args(arguments)
    servers = {name: command for name in COMPARED_SERVERS if (command := find_server(name))}
    cases = {}
    try:
        trace = read_trace(options.trace)
        if min(options.sizes) / 100 * trace.footprint_bytes < _MAXMEMORY_MIN_BYTES:
            parser.error(f"{min(options.sizes):g}% of the data is below 1 MB; use larger --sizes")
        for size in options.sizes:
            print_progress(name := case_name(trace.name, size))
            cases[name] = list(measure_misses(trace, size, servers))
    except (StartError, CallError, OSError, ValueError) as failure:
        print_progress(str(failure))
        return 1
    results = SectionResults(current_conditions(Setup(servers, is_quick=False)), cases)
    print(render_table(miss_table(results, [trace.name], options.sizes), is_markdown=False))
    return 0


if __name__ == "__main__":
    sys.exit(main())
