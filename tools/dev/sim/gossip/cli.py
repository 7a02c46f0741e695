"""Simulate failure detection and failover elections, with the real gossip code in model nodes."""

import argparse
import gc
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from ..common.parallel import SimulationJob, add_shared_options, parse_seed, run_jobs
from .bugs import BUGS
from .crashes import crash_options
from .large_clusters import faulty_large_cluster_options
from .run import ClusterOutcome, Run
from .swarm import FAULT_DESCRIPTIONS, RunOptions, options_from_seed
from .timeline_chart import NodeStateSampler, render_html, render_svg
from .trace import format_trace_line

#: Clusters with at least this many nodes use options tuned for size instead of variety.
LARGE_CLUSTER_MIN_NODES: Final = 30


def _parse_fraction(text: str) -> float:
    share = float(text)
    if not 0 <= share < 1:
        raise argparse.ArgumentTypeError("must be between 0 and 1")
    return share


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of `clustrio sim gossip`."""
    add_shared_options(parser, FAULT_DESCRIPTIONS, BUGS)
    add = parser.add_argument
    add("--nodes", type=int, metavar="N", help="number of nodes (default: derived from the seed)")
    add("--timeout-ms", type=int, metavar="MS", help="the node timeout")
    add(
        "--kill-fraction",
        type=_parse_fraction,
        metavar="X",
        help="fraction of primaries to kill at the end",
    )
    add("--timeline", type=Path, metavar="FILE", help="write a timeline (.svg or .html)")
    add("--crashes", action="store_true", help="use short runs with many refused connections")


def _option_overrides(options: argparse.Namespace) -> dict[str, object]:
    """Return the options that the command line overrides, regardless of the seed."""
    fixed: dict[str, object] = {}
    if options.crashes:
        fixed["crashes"] = True
    if options.faults is not None:
        fixed["faults"] = options.faults
        fixed["skips_faults"] = not options.faults
    if options.kill_fraction is not None:
        fixed["kill_fraction"] = options.kill_fraction
    if options.timeout_ms is not None:
        fixed["node_timeout_ms"] = options.timeout_ms
    if options.bug is not None:
        fixed["bug"] = options.bug
    return fixed


def options_for_seed(seed: int, node_count: int | None, fixed: Mapping[str, object]) -> RunOptions:
    """Return the options for a normal run, a large cluster, or a `--crashes` run."""
    if "crashes" in fixed:
        return crash_options(seed, {name: fixed[name] for name in fixed if name != "crashes"})
    if node_count is not None and node_count >= LARGE_CLUSTER_MIN_NODES:
        return faulty_large_cluster_options(seed, node_count, fixed)
    if node_count is not None:
        fixed = {"node_count": node_count, "primary_count": max(3, node_count // 2), **fixed}
    return options_from_seed(seed, fixed)


def run(options: argparse.Namespace) -> int:
    """Run the seeds, and return the exit code."""
    if options.nodes is not None and options.nodes < 6:
        options.reject(f"--nodes must be at least 6, not {options.nodes}")
    if options.nodes is not None and options.crashes:
        options.reject("--crashes chooses the size of the cluster itself; leave out --nodes")
    if options.timeline is not None and options.timeline.suffix not in (".svg", ".html"):
        options.reject(f"--timeline must end in .svg or .html: {options.timeline}")
    if options.runs > 1 and options.timeline:
        options.reject("--timeline only works with a single run")
    seed = parse_seed(options.seed)
    fixed = _option_overrides(options)
    if options.runs > 1:
        jobs = [
            SimulationJob(seed + i, options.nodes, tuple(fixed.items()))
            for i in range(options.runs)
        ]
        return run_jobs(run_job, jobs, max(1, options.jobs))
    return _run_single_seed(options_for_seed(seed, options.nodes, fixed), options)


# ---- one run -------------------------------------------------------------------------------------


def _run_single_seed(run_options: RunOptions, options: argparse.Namespace) -> int:
    print("\n".join(run_options.display_lines()), flush=True)
    # Most objects live until the run ends, so garbage collection would only waste time.
    gc.disable()
    started_s = time.monotonic()
    run = Run(run_options)
    sampler = NodeStateSampler(run.world)
    if options.timeline is not None:
        sampler.start()
    outcome = run.run()
    took_s = time.monotonic() - started_s
    if options.trace:
        for entry in run.world.event_trace:
            print(format_trace_line(run.world, *entry))
    for line in _summary_lines(outcome, run.event_fingerprint()):
        print(line)
    if options.timeline is not None:
        text = render_svg(sampler, run)
        if options.timeline.suffix == ".html":
            text = render_html(text, run)
        options.timeline.write_text(text, encoding="utf-8")
    speed = outcome.simulated_ms / 1000 / max(took_s, 1e-9)
    print(f"took {took_s:.1f} s, {speed:.0f} times as fast as real time", file=sys.stderr)
    return int(outcome.verdict)


def _summary_lines(outcome: ClusterOutcome, digest: str) -> list[str]:
    lines = [
        f"simulated {outcome.simulated_ms} ms: {outcome.message_count} messages, "
        f"{outcome.gossip_event_count} decisions (fingerprint {digest})",
        f"writes: {outcome.write_count} acknowledged, {outcome.refused_write_count} refused, "
        f"{outcome.permitted_write_loss_count} in a window in which they may be lost",
        outcome.summary_line,
    ]
    return [outcome.details, *lines] if outcome.details else lines


# ---- many runs -----------------------------------------------------------------------------------


def run_job(job: SimulationJob) -> ClusterOutcome:
    """Run one seed, possibly in a worker process."""
    gc.disable()
    outcome = Run(options_for_seed(job.seed, job.node_count, dict(job.option_overrides))).run()
    # The run's objects are all in generation 0. A full collection would take longer than the run.
    gc.collect(0)
    return outcome
