"""Inject faults into a cluster according to a plan, and check its guarantees.

Exit codes: 0 if all guarantees of the plan held, 1 if a guarantee was violated or your own program
failed, 2 for a usage error or a plan that cannot run here, and 3 if the run is inconclusive because
a planned fault didn't happen. With several runs, the worst result determines the exit code.
"""

import argparse
import re
import shutil
import sys
import textwrap
from collections.abc import Callable, Iterable, Sequence
from importlib import resources
from pathlib import Path
from typing import Final, TextIO

from attrs import evolve

from ..admin.options import positive_int
from ..admin.screen import colorize, format_count
from ..common.argument_parsing import Parser, did_you_mean, format_os_error
from ..common.urls import AddressError, ServerUrl, parse_url
from ..local.errors import LocalServerError
from . import durability_comparison, durable_guarantee
from .compare import (
    CLUSTRIO_SERVER_NAME,
    QUICK_DURATION_S,
    RunOutcome,
    as_json,
    compare,
    comparison_rows,
    describe_worse_metrics,
    estimate_comparison_s,
    format_markdown_table,
    format_side_by_side,
    shorten_for_quick_run,
    summarize_runs,
)
from .export import history_to_edn_lines
from .history import History, HistoryError, history_to_json_lines, parse_history_untrusted
from .page import html_report
from .plan import (
    FAULT_DESCRIPTIONS,
    WORKLOAD_DESCRIPTIONS,
    BadPlanError,
    Plan,
    parse_plan_untrusted,
    with_duration,
    with_node_timeout,
)
from .random_faults import plan_from_seed
from .report import align_columns, json_report, text_report
from .run import run_load_on_existing_cluster, run_plan
from .user_program import DONE_FILE_ENV_VARIABLE, NeverConnectedError, UserProgram
from .verdict import EXIT_GUARANTEE_VIOLATED, EXIT_INCONCLUSIVE, EXIT_OK, check_history

EXIT_USAGE: Final = 2
_EXIT_CODES_BY_SEVERITY: Final = (EXIT_OK, EXIT_INCONCLUSIVE, EXIT_GUARANTEE_VIOLATED, EXIT_USAGE)
_COLORS_BY_EXIT_CODE: Final = {EXIT_OK: "green", EXIT_INCONCLUSIVE: "yellow"}
DEFAULT_ROUNDS: Final = 3
DEFAULT_PLAN: Final = "smoke"
ALL_PLANS_KEYWORD: Final = "all"


def builtin_plans() -> dict[str, Plan]:
    plans = {}
    for entry in sorted(resources.files(__package__).joinpath("plans").iterdir(), key=str):
        if entry.name.endswith(".toml"):
            plan = parse_plan_untrusted(entry.read_text(encoding="utf-8"))
            plans[plan.name] = plan
    return plans


def load_plan(name: str) -> Plan:
    """Load a built-in plan by name, or a plan file. Raise BadPlanError on failure."""
    plans = builtin_plans()
    if name in plans:
        return plans[name]
    path = Path(name)
    if not path.is_file():
        known = ", ".join(plans)
        hint = did_you_mean(name, plans)
        raise BadPlanError(f"{name!r} is neither a file nor a plan.{hint} The plans are: {known}")
    return parse_plan_untrusted(path.read_text("utf-8"), is_json=path.suffix == ".json")


def make_parser() -> argparse.ArgumentParser:
    parser = Parser(prog="clustrio chaos", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    listing = commands.add_parser("list", help="list plans, faults and workloads")
    listing.set_defaults(run=_list_plans_and_faults)
    run = commands.add_parser(
        "run",
        help="run a plan and report what was lost",
        epilog="To test your own client, add a command after --, for example: clustrio chaos run "
        "kill -- npm test. The command receives one node's address in REDIS_URL, and all of them "
        "in REDIS_NODES. The plan starts when it connects. It must keep running until the file "
        f"named in {DONE_FILE_ENV_VARIABLE} exists, and then exit with code 0 to pass.",
    )
    run.add_argument(
        "plan",
        nargs="?",
        help=f"a name from 'clustrio chaos list', or a file; default: {DEFAULT_PLAN}",
    )
    run.add_argument(
        "--address",
        metavar="HOST:PORT",
        help="run the workload against an existing cluster, without faults",
    )
    run.add_argument(
        "--server", metavar="COMMAND", help="run this server, such as redis-server, for every node"
    )
    run.add_argument("--mix", action="store_true", help="use --server for every other node only")
    run.add_argument("--mode", choices=("processes", "threads"), default="processes")
    run.add_argument("--logs", type=Path, metavar="DIRECTORY", help="save the node logs here")
    run.add_argument("--quiet", action="store_true", help="do not show progress")
    _add_plan_override_options(run)
    _add_report_options(run)
    run.set_defaults(run=_run_plan_command)
    check = commands.add_parser("check", help="check a recorded history again")
    check.add_argument("history", type=Path)
    _add_report_options(check)
    check.set_defaults(run=_check_history_command)
    export = commands.add_parser(
        "export",
        help="convert a recorded history for the Porcupine checker",
        description="Print the operations of the 'register' and 'append' workloads in the EDN "
        "format of Porcupine's key-value tests.",
    )
    export.add_argument("history", type=Path, help="a file from 'clustrio chaos run --history'")
    export.set_defaults(run=_export_history_command)
    _add_compare_arguments(commands.add_parser("compare", help="compare data loss between servers"))
    _add_durability_arguments(
        commands.add_parser("durability", help="check that durable shards lose nothing")
    )
    return parser


def _add_compare_arguments(comparison: argparse.ArgumentParser) -> None:
    comparison.description = (
        "Count the writes lost under the same faults by redis-server, redis-server with WAIT, "
        "and Clustrio with 'cluster-durable yes'. If plans are given, compare all results of "
        "Clustrio and redis-server on those plans."
    )
    comparison.add_argument(
        "plans",
        nargs="*",
        metavar="PLAN",
        help=f"plans to run, or {ALL_PLANS_KEYWORD!r} for all built-in plans",
    )
    comparison.add_argument(
        "--server",
        action="append",
        metavar="COMMAND",
        help=f"server to compare; can be repeated ({CLUSTRIO_SERVER_NAME} means Clustrio)",
    )
    comparison.add_argument("--rounds", type=int, metavar="N", help=f"default: {DEFAULT_ROUNDS}")
    comparison.add_argument(
        "--quick",
        action="store_true",
        help=f"run one round and, by default, limit each plan to {QUICK_DURATION_S:g} s",
    )
    _add_result_file_options(comparison)
    _add_plan_override_options(comparison)
    comparison.set_defaults(run=_compare_servers, like_redis=False)


def _add_durability_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = durable_guarantee.__doc__
    known = [*durable_guarantee.FAULT_SCENARIOS, durable_guarantee.RANDOM_SCENARIO_NAME]
    parser.add_argument(
        "faults", nargs="*", metavar="FAULT", help=f"default: all of {', '.join(known)}"
    )
    parser.add_argument(
        "--rounds", type=int, default=20, help="rounds per fault (default: %(default)s)"
    )
    parser.add_argument(
        "--random-plans", type=int, default=50, help="number of random plans (default: %(default)s)"
    )
    parser.add_argument(
        "--seed", type=int, default=1, help="first random seed (default: %(default)s)"
    )
    _add_result_file_options(parser)
    parser.set_defaults(run=_check_durable_guarantee)


def _add_result_file_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the results as JSON")
    parser.add_argument("--directory", type=Path, help="save histories, reports and logs here")


def _add_plan_override_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--seed", type=int, help="random seed; also generates a plan if none is given"
    )
    parser.add_argument("--duration", type=float, metavar="S", help="scale the plan to S seconds")
    parser.add_argument(
        "--node-timeout",
        type=positive_int,
        metavar="MS",
        help="use this node timeout; a longer one than the plan's also makes the faults longer",
    )
    parser.add_argument(
        "--like-redis",
        action=argparse.BooleanOptionalAction,
        help="whether to fail as Redis does, without Clustrio's fast failover, atomic migrations "
        "and safeguards; by default, 'run' follows the plan, and 'compare' keeps these features",
    )


def _add_report_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--json", action="store_true", help="print the report as JSON")
    parser.add_argument("--html", type=Path, metavar="FILE", help="write an HTML report")
    parser.add_argument(
        "--history", type=Path, metavar="FILE", dest="record", help="record every operation to FILE"
    )


def main(arguments: Sequence[str]) -> int:
    args = list(arguments)
    # The user's own program follows `--`.
    separator_index = args.index("--") if "--" in args else len(args)
    try:
        options = make_parser().parse_args(args[:separator_index])
        options.program = (
            UserProgram(args[separator_index + 1 :]) if args[separator_index + 1 :] else None
        )
        run: Callable[[argparse.Namespace], int] = options.run
        if options.program is not None and (
            run is not _run_plan_command or options.address is not None
        ):
            raise BadPlanError("a command after -- requires 'chaos run' without --address")
        return run(options)
    except SystemExit as exit_request:
        return int(exit_request.code or 0)
    except (AddressError, BadPlanError, HistoryError, LocalServerError, OSError) as failure:
        message = format_os_error(failure) if isinstance(failure, OSError) else failure
        print(f"clustrio chaos: {message}", file=sys.stderr)
        return 1 if isinstance(failure, NeverConnectedError) else EXIT_USAGE


def _list_plans_and_faults(options: argparse.Namespace) -> int:
    groups = (
        ("plans", {plan.name: f"{plan.description} ({plan.duration_s:g} s)" for plan in
                   builtin_plans().values()}),
        ("faults", FAULT_DESCRIPTIONS),
        ("workloads", WORKLOAD_DESCRIPTIONS),
    )  # fmt: skip
    for title, descriptions in groups:
        print(f"{title}:")
        for name, text in descriptions.items():
            print(f"  {name:<20}{text}")
    return 0


def _apply_plan_overrides(plan: Plan, options: argparse.Namespace) -> Plan:
    if options.seed is not None:
        plan = evolve(plan, seed=options.seed)
    if options.node_timeout is not None:
        plan = with_node_timeout(plan, max(plan.scheduled_node_timeout_ms, options.node_timeout))
        # The plan may also set the directive, which takes precedence over `node_timeout_ms`.
        directives = {**plan.options, "cluster-node-timeout": str(options.node_timeout)}
        plan = evolve(plan, node_timeout_ms=options.node_timeout, options=directives)
    if options.duration is not None:
        plan = with_duration(plan, options.duration)
    if options.like_redis is not None:
        plan = evolve(plan, like_redis=options.like_redis)
    return plan


def _select_plan(options: argparse.Namespace) -> Plan:
    if options.plan is None and options.seed is not None:
        return _apply_plan_overrides(plan_from_seed(options.seed), options)
    if options.plan is None and not options.quiet:
        others = ", ".join(name for name in builtin_plans() if name != DEFAULT_PLAN)
        _print_progress(f"running the plan {DEFAULT_PLAN!r}; other plans: {others}")
    return _apply_plan_overrides(load_plan(options.plan or DEFAULT_PLAN), options)


def _print_progress(line: str) -> None:
    print(_wrap_to_terminal(line, sys.stderr), file=sys.stderr, flush=True)


def _wrap_to_terminal(line: str, stream: TextIO) -> str:
    """Wrap a line to the terminal width, aligning continuation lines with the last column."""
    if not stream.isatty():
        return line
    width = shutil.get_terminal_size().columns
    columns = re.match(r" +\S.*  (?=\S)", line)
    indent = len(columns[0]) if columns else len(line) - len(line.lstrip()) + 2
    return "\n".join(
        textwrap.wrap(
            line, width, subsequent_indent=" " * min(indent, width // 2), break_on_hyphens=False
        )
    )


def _run_plan_command(options: argparse.Namespace) -> int:
    plan = _select_plan(options)
    progress: Callable[[str], None] = (lambda line: None) if options.quiet else _print_progress
    if options.address is not None:
        url = parse_url(options.address)
        if url != ServerUrl(url.address):
            raise BadPlanError(
                f"--address doesn't support passwords, TLS or databases: use {url.address}, on a "
                "cluster that needs none of them"
            )
        history = run_load_on_existing_cluster(
            evolve(plan, faults=(), random_faults=None), url.address, progress=progress
        )
    else:
        history = run_plan(
            plan,
            server=options.server,
            mix=options.mix,
            mode=options.mode,
            progress=progress,
            logs=options.logs,
            program=options.program,
        )
    code = _report_results(history, options)
    if options.program is None:
        return code
    result = options.program.exit_description
    if not options.program.has_passed:
        result = f"the run failed: {result}"
    elif code == EXIT_INCONCLUSIVE:
        result = f"the run is inconclusive, although {result}"
    elif code:
        result = f"the run failed: the cluster violated its guarantees, although {result}"
    # If both streams go to one log, the buffered report would otherwise follow this line.
    sys.stdout.flush()
    _print_progress(result)
    return code if options.program.has_passed else EXIT_GUARANTEE_VIOLATED


def _check_history_command(options: argparse.Namespace) -> int:
    with options.history.open(encoding="utf-8") as lines:
        return _report_results(parse_history_untrusted(lines), options)


def _export_history_command(options: argparse.Namespace) -> int:
    with options.history.open(encoding="utf-8") as lines:
        print("\n".join(history_to_edn_lines(parse_history_untrusted(lines))))
    return 0


def _report_results(history: History, options: argparse.Namespace) -> int:
    # Save the history first, in case a checker fails.
    if options.record is not None:
        options.record.write_text(
            "\n".join(history_to_json_lines(history)) + "\n", encoding="utf-8"
        )
    verdict = check_history(history)
    if options.html is not None:
        options.html.write_text(html_report(history, verdict), encoding="utf-8")
    if options.json:
        print(json_report(history, verdict))
    else:
        result, *report = text_report(history, verdict).splitlines()
        print(colorize(result, _COLORS_BY_EXIT_CODE.get(verdict.exit_code, "red"), sys.stdout))
        for line in report:
            print(_wrap_to_terminal(line, sys.stdout))
    return verdict.exit_code


def _compare_servers(options: argparse.Namespace) -> int:
    names = builtin_plans() if options.plans == [ALL_PLANS_KEYWORD] else options.plans
    if not names:
        return _compare_write_durability(options)
    plans = [load_plan(name) for name in names]
    if options.quick:
        plans = [shorten_for_quick_run(plan) for plan in plans]
    plans = [_apply_plan_overrides(plan, options) for plan in plans]
    servers = options.server or [CLUSTRIO_SERVER_NAME, "redis-server"]
    rounds = options.rounds or (1 if options.quick else DEFAULT_ROUNDS)
    counts = (
        format_count(len(plans), "plan"),
        format_count(len(servers), "server"),
        format_count(rounds, "round"),
    )
    _print_progress(
        f"{', '.join(counts)}: about "
        f"{_format_duration(estimate_comparison_s(plans, servers, rounds))}"
    )
    outcomes = _collect_outcomes(compare(plans, servers, rounds, options.directory))
    rows = comparison_rows(outcomes)
    if options.json is not None:
        options.json.write_text(as_json(outcomes, rows), encoding="utf-8")
    print(format_side_by_side(rows) if sys.stdout.isatty() else format_markdown_table(rows))
    for other in servers[1:]:
        worse = describe_worse_metrics(rows, servers[0], other)
        print(f"\n{servers[0]} is worse than {other} in: {'; '.join(worse) or 'nothing'}.")
    return _worst_exit_code(outcomes)


def _compare_write_durability(options: argparse.Namespace) -> int:
    """Compare lost writes and stale reads between servers under the same faults."""
    found = durability_comparison.compared_servers((options.server or ["redis-server"])[0])
    plans = [_apply_plan_overrides(load_plan(durability_comparison.PLAN_NAME), options)]
    rounds = options.rounds or 1
    _print_progress(f"about {_format_duration(estimate_comparison_s(plans, list(found), rounds))}")
    outcomes = _collect_outcomes(
        compare(
            plans,
            list(found),
            rounds,
            options.directory,
            lambda plan, name, logs: found[name].run(plan, logs),
        )
    )
    if options.json is not None:
        options.json.write_text(as_json(outcomes, comparison_rows(outcomes)), encoding="utf-8")
    _print_table(durability_comparison.comparison_rows(outcomes))
    # Only Clustrio affects the exit code, since the other servers don't make these guarantees.
    return _worst_exit_code(
        [each for each in outcomes if found[each.server].server_command is None]
    )


def _check_durable_guarantee(options: argparse.Namespace) -> int:
    known = [*durable_guarantee.FAULT_SCENARIOS, durable_guarantee.RANDOM_SCENARIO_NAME]
    names = options.faults or known
    for name in names:
        if name not in known:
            raise BadPlanError(f"unknown fault {name!r}; choose from {', '.join(known)}")
    total_s = durable_guarantee.estimate_duration_s(names, options.rounds, options.random_plans)
    _print_progress(f"about {_format_duration(total_s)}")
    outcomes = _collect_outcomes(
        durable_guarantee.run_scenarios(
            names, options.rounds, options.random_plans, options.seed, options.directory
        )
    )
    totals = durable_guarantee.totals_by_scenario(outcomes)
    if options.json is not None:
        options.json.write_text(durable_guarantee.as_json(totals), encoding="utf-8")
    _print_table([durable_guarantee.TABLE_HEADER, *(each.cells() for each in totals)])
    for violation in (text for each in totals for text in each.violations):
        print(violation)
    has_passed = all(each.has_passed for each in totals)
    runs_text = format_count(len(outcomes), "run")
    result = f"the guarantee {'held' if has_passed else 'was violated'} in {runs_text}"
    code = max(_worst_exit_code(outcomes), int(not has_passed), key=_EXIT_CODES_BY_SEVERITY.index)
    if code == EXIT_INCONCLUSIVE:
        result += ", but some runs were inconclusive"
    print(colorize(result, _COLORS_BY_EXIT_CODE.get(code, "red"), sys.stdout))
    return code


def _print_table(rows: Sequence[Sequence[str]]) -> None:
    print("\n".join(align_columns(rows, justify=str.rjust)))


def _format_duration(seconds: float) -> str:
    return f"{seconds:.0f} seconds" if seconds < 120 else f"{seconds / 60:.0f} minutes"


def _collect_outcomes(runs: Iterable[RunOutcome]) -> list[RunOutcome]:
    """Collect the outcomes, printing a summary as each run finishes."""
    outcomes: list[RunOutcome] = []
    for outcome in runs:
        outcomes.append(outcome)
        row = summarize_runs([outcome])
        _print_progress(
            f"{row.plan} on {row.server}: {row.lost} of {row.acknowledged} writes lost, worst slot "
            f"unavailable for {row.unavailable_s:.2f} s, guarantees {row.guarantees}"
        )
    return outcomes


def _worst_exit_code(outcomes: Iterable[RunOutcome]) -> int:
    """Return the exit code for the worst outcome."""
    codes = [EXIT_USAGE if each.verdict is None else each.verdict.exit_code for each in outcomes]
    return max(codes, key=_EXIT_CODES_BY_SEVERITY.index)
