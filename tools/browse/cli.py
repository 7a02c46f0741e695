"""`clustrio browse`: serve the "Data" view for any server or cluster, or print its results.

The exit code is 0 on success, 1 on a failure or problem, and 2 on a usage error.
"""

import argparse
import contextlib
import json
import signal
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final
from urllib.parse import urlsplit

from ...node.http.conversation import HttpError, Request, Response
from ...node.platforms import detaching
from ..admin.cli import run_and_report_errors
from ..admin.failures import AdminError
from ..admin.options import (
    add_address_argument,
    add_connection_options,
    add_output_options,
    cluster_urls,
    parse_connection_options,
    positive_int,
    seed_address,
)
from ..admin.screen import CommandOutput, CommandResult, Json, format_count, format_size
from ..common.argument_parsing import Parser
from ..common.web import (
    DATA_VIEW_URL_PREFIX,
    WebServer,
    json_body,
    open_browser_if_possible,
    static_file_response,
)
from ..observe.plans import format_shape
from .keys import search_keys
from .names import unescape_bytes
from .values import read_key
from .view import NODE_TIMEOUT_S, DataView

#: Delay between the two samples needed to compute rates.
_RATE_SAMPLE_INTERVAL_S: Final = 0.6
#: Key names are truncated to this length in the overview, but not with --find or --json.
_KEY_NAME_CHARS_MAX: Final = 100


class BrowseServer(WebServer):
    """A context manager that serves only the "Data" view, on localhost."""

    def __init__(self, view: DataView, port: int | None = None) -> None:
        super().__init__(port)
        self._view = view
        self.page_url = f"{self.url}{DATA_VIEW_URL_PREFIX[1:]}#{self.access_guard.token}"

    async def handle_request(self, request: Request) -> Response:
        self.access_guard.check_host_and_origin(request)
        path = urlsplit(request.target).path
        if request.method == "GET":
            return static_file_response(path[1:])
        self.access_guard.check_token(request)
        if request.method != "POST" or not path.startswith(DATA_VIEW_URL_PREFIX):
            raise HttpError(404, f"not found: {path[:100]}", f"start at {DATA_VIEW_URL_PREFIX}")
        return await self.run_in_thread(
            self._view.handle_request, path[len(DATA_VIEW_URL_PREFIX) :], json_body(request)
        )


def make_parser() -> argparse.ArgumentParser:
    parser = Parser(
        prog="clustrio browse",
        description="Browse a server or cluster in a web page: memory usage by key pattern, "
        "key contents, hot keys, slow commands, and whether more memory would "
        "help. The page is read-only until you unlock it. Also works with Redis "
        "and Valkey.",
    )
    add = parser.add_argument
    add_address_argument(parser)
    add("--read-only", action="store_true", help="don't allow the page to be unlocked for writes")
    add(
        "--port",
        type=positive_int,
        help="local port to serve the page on (default: any free port)",
    )
    # Used by `Server.browse`: print only the URL, and exit when the parent process does.
    add("--attached", action="store_true", help=argparse.SUPPRESS)
    instead = parser.add_argument_group("print instead of opening a page (implied by --json)")
    choice = instead.add_mutually_exclusive_group().add_argument
    choice("--print", action="store_true", help="print the overview")
    choice("--show", metavar="KEY", help="print a key's metadata and the first part of its value")
    choice("--find", metavar="PATTERN", help='print keys that match a pattern, such as "user:*"')
    add_connection_options(parser)
    add_output_options(parser)
    parser.set_defaults(connect_timeout=NODE_TIMEOUT_S)
    return parser


def main(arguments: Sequence[str]) -> int:
    options = make_parser().parse_args(arguments)
    screen = CommandOutput("clustrio", is_json=options.json, is_quiet=options.quiet)
    return run_and_report_errors("browse", run, options, screen)


def create_data_view(options: argparse.Namespace) -> DataView:
    """Create a DataView from the command-line options. Raise UsageError if they are invalid."""
    address = seed_address(options)
    database = cluster_urls(options)[0].database
    access = parse_connection_options(options).with_seed_tls_hostname(address)
    return DataView([address], access, database, may_unlock=not options.read_only)


def run(options: argparse.Namespace, screen: CommandOutput) -> CommandResult:
    with contextlib.closing(create_data_view(options)) as view:
        if not options.attached:
            view.nodes.refresh()
        found: Mapping[str, Json]
        if options.show is not None:
            found = read_key(view.nodes, unescape_bytes(options.show), view.sample.access_metric)
            screen.print_result(json.dumps(found, indent=2))
            return CommandResult(bool(found["exists"]), found)
        if options.find is not None:
            found = search_keys(view.nodes, options.find, None)
            lines = _search_lines(found)
        elif options.print or options.json:
            found = _collect_overview(view, screen)
            lines = _overview_lines(found)
        else:
            _serve(view, options)
            return CommandResult.ok()
    for line in lines:
        screen.print_result(line)
    return CommandResult(not found["notes"], found)


def _serve(view: DataView, options: argparse.Namespace) -> None:
    try:
        port = BrowseServer(view, options.port)
    except OSError as failure:
        raise AdminError(str(failure), "choose another --port") from None
    with contextlib.suppress(KeyboardInterrupt), port:
        if options.attached:
            # Ctrl-C in a terminal or notebook is intended for the parent process.
            signal.signal(signal.SIGINT, signal.SIG_IGN)
            print(port.page_url, flush=True)
            sys.stdin.read()
            return
        print(f"{port.page_url}\nBrowsing {view.nodes.seeds[0]}. Press Ctrl-C to stop.", flush=True)
        open_browser_if_possible(port.page_url)
        detaching.wait_for_interrupt()


def _collect_overview(view: DataView, screen: CommandOutput) -> dict[str, Json]:
    """Wait for sampling to finish, and return the data that the overview page would show."""
    view.activity.current_activity()
    time.sleep(_RATE_SAMPLE_INTERVAL_S)
    activity = view.activity.current_activity()
    while (memory := view.sample.overview(1, view.activity.hot_or_slow_keys))["is_growing"]:
        screen.show_waiting_status(f"{memory['sampled_keys']} keys sampled")
    screen.show_waiting_status("")
    notes: Any = [memory["notes"], activity["notes"]]
    return {**activity, "memory": memory, "notes": list(dict.fromkeys(notes[0] + notes[1]))}


def _search_lines(found: Mapping[str, Any]) -> Iterator[str]:
    for each in found["keys"]:
        yield f"{format_size(each['bytes'] or 0):>8}  {each['type']:<9}  {each['key']}"
    rest = f" among about {found['looked_at']:,}; there may be more" if found["cursors"] else ""
    yield format_count(len(found["keys"]), "key") + rest
    yield from found["notes"]


def _truncate_key_name(name: str) -> str:
    if len(name) > _KEY_NAME_CHARS_MAX:
        return name[:_KEY_NAME_CHARS_MAX] + "…"
    return name or "(empty)"


def _overview_lines(found: Mapping[str, Any]) -> Iterator[str]:
    memory, hot, slow, misses = (found[name] for name in ("memory", "hot", "slow", "misses"))
    sample = f", estimated from {memory['sampled_keys']:,}" if memory["is_estimate"] else ""
    yield f"memory: {format_size(memory['bytes'])} in {format_count(memory['keys'], 'key')}{sample}"
    for each in memory["patterns"]:
        name = _truncate_key_name(each["only_key"] or each["pattern"])
        yield (
            f"{each['share'] or 0:>6.0%} {format_size(each['bytes']):>8} "
            f"{format_count(each['keys'], 'key'):>16}  {each['expiring_share']:>4.0%} expire  "
            f"{name}"
        )
    for name, label in (("other_bytes", "other patterns"), ("unseen_bytes", "not in the sample")):
        if memory[name]:
            yield f"{memory[name] / memory['bytes']:>6.0%} {format_size(memory[name]):>8}  {label}"
    yield f"hot: {hot['note'] or ('by share of requests per node' if hot['keys'] else 'no key')}"
    for each in hot["keys"]:
        yield f"{each['share']:>6.0%}  {_truncate_key_name(each['key'])}  (node {each['node']})"
    yield f"slow: {slow['note'] or ('in the last 15 minutes' if slow['commands'] else 'nothing')}"
    for each in slow["commands"]:
        yield f"{each['ms']:>6.0f} ms  {each['command']} {each['key'] or ''}  (node {each['node']})"
    if slow["internal_ms"]:
        yield f"{slow['internal_ms']:>6.0f} ms  (the slowest internal command)"
    yield f"misses: {misses['note'] or 'by memory size'}"
    for multiple, ratio in misses["curve"] or ():
        mark = "  now" if multiple == 1 else ""
        yield f"{ratio:>6.1%} {format_size(multiple * misses['curve_bytes']):>8}{mark}"
    if plan := found["plan"]:
        yield f"shape: {format_shape(plan)}; {plan['state']}: {plan['reason']}"
        yield from (f"  warning: {text}" for text in plan["warnings"])
    yield from found["notes"]
