"""`clustrio cli`: send commands to a cluster, from a prompt, a pipe or the command line.

This module parses the options, which match those of redis-cli, and chooses the initial address.
"""

import argparse
import re
import sys
from collections.abc import Sequence

from ...slots.address import Address
from ..admin.connection import ConnectionOptions
from ..admin.failures import UsageError
from ..admin.options import (
    add_connection_options,
    add_redis_cli_address_options,
    cluster_urls,
    has_default_cluster,
    is_cluster_given,
    parse_connection_options,
    positive_float,
    positive_int,
    seed_address,
)
from ..admin.screen import colorize
from ..common.argument_parsing import Parser, format_os_error
from ..common.urls import DEFAULT_PORT, AddressError
from .connection import CannotConnectError, ClusterConnection
from .session import Shell

_DESCRIPTION = """\
Send commands to a cluster, or to a single server.

    clustrio cli                      open an interactive prompt
    clustrio cli SET a 1              run one command
    echo "GET a" | clustrio cli       run one command per input line
    clustrio cli --scan               list all keys
    clustrio cli 10.0.0.1:6379 GET a  connect to CLUSTER, which is HOST:PORT or a URL

KEYS, DBSIZE and --scan cover all shards. Options have the same names as in redis-cli.

Exit codes: 0 success, 1 error reply or connection failure, 2 usage error.
"""


def make_parser() -> argparse.ArgumentParser:
    parser = Parser(
        prog="clustrio cli",
        usage="%(prog)s [options] [CLUSTER] [COMMAND ...]",
        description=_DESCRIPTION,
        epilog="Without an address, connects to REDIS_URL if it is set, then to the cluster "
        "started by 'clustrio up', and otherwise to 127.0.0.1:6379.",
    )
    add = parser.add_argument
    add("-n", dest="database", type=int, default=0, metavar="DATABASE")
    add("-2", dest="protocol", action="store_const", const=2, help="use RESP2 (the default)")
    add("-3", dest="protocol", action="store_const", const=3, help="use RESP3")
    add(
        "-c",
        dest="cluster",
        action="store_true",
        help="follow redirects (always on unless --no-redirects is given)",
    )
    add("--no-redirects", action="store_true", help="don't follow redirects to other nodes")
    add(
        "-x",
        dest="reads_last",
        action="store_true",
        help="read the last argument from standard input",
    )
    add("--scan", action="store_true", help="list the keys on all shards using SCAN")
    add("--pattern", default="*", help="with --scan, only list keys matching this pattern")
    add(
        "--count", type=positive_int, default=1000, help="with --scan, the COUNT for each SCAN call"
    )
    add("--json", action="store_true", help="print replies as JSON; implies -3")
    add(
        "--raw",
        action="store_true",
        help="print raw replies (the default when output is not a terminal)",
    )
    add(
        "--no-raw",
        action="store_true",
        help="print formatted replies as in a terminal, but without tables",
    )
    add_connection_options(parser)
    add(
        "-t",
        dest="connect_timeout",
        type=positive_float,
        metavar="SECONDS",
        help="same as --connect-timeout",
    )
    add_redis_cli_address_options(parser)
    parser.set_defaults(address=[])
    add(
        "command",
        nargs=argparse.REMAINDER,
        help="command to run, with its arguments; omit it to open an interactive prompt",
    )
    return parser


def main(arguments: Sequence[str]) -> int:
    parser = make_parser()
    options = parser.parse_args(arguments)
    # Addresses contain a colon, and command names never do.
    if options.command and re.fullmatch(r"\w+://.*|\S*:\d+", options.command[0]):
        options.address = options.command[:1]
        parser.parse_args(options.command[1:], options)
    try:
        if not (is_cluster_given(options) or has_default_cluster()):
            options.seed_port = DEFAULT_PORT
        address = seed_address(options)
        options.database = cluster_urls(options)[0].database or options.database
        access = parse_connection_options(options).with_seed_tls_hostname(address)
        return _run_session(address, access, options)
    except (UsageError, AddressError) as failure:
        print(f"clustrio cli: {failure}", file=sys.stderr)
        return 2
    except CannotConnectError as failure:
        print(f"clustrio cli: {failure}", file=sys.stderr)
    except BrokenPipeError:
        # The reader closed the pipe, which isn't worth a message.
        raise
    except OSError as failure:
        print(f"clustrio cli: {format_os_error(failure)}", file=sys.stderr)
    return 1


def _run_session(address: Address, access: ConnectionOptions, options: argparse.Namespace) -> int:
    def print_notice(text: str) -> None:
        if sys.stderr.isatty():
            print(colorize(f"-> {text}", "dim", sys.stderr), file=sys.stderr)

    client = ClusterConnection(
        address,
        access,
        protocol=options.protocol or (3 if options.json else 2),
        database=options.database,
        follows_redirects=not options.no_redirects,
        notify=print_notice,
    )
    if options.json:
        output_format = "json"
    elif options.raw:
        output_format = "raw"
    elif options.no_raw:
        output_format = "pretty"
    else:
        output_format = "tables" if sys.stdout.isatty() else "raw"
    session = Shell(client, output_format)
    try:
        if options.scan:
            if options.command:
                raise UsageError(
                    '--scan can\'t be combined with a command; filter keys with --pattern "user:*"'
                )
            pattern = options.pattern.encode(errors="surrogateescape")
            return (
                0
                if session.print_all_keys([b"MATCH", pattern, b"COUNT", b"%d" % options.count])
                else 1
            )
        if options.command:
            args = [arg.encode(errors="surrogateescape") for arg in options.command]
            if options.reads_last:
                args.append(sys.stdin.buffer.read())
            return 0 if session.run(args) else 1
        if not sys.stdin.isatty():
            # Windows editors and PowerShell may start the input with a byte order mark.
            lines = (line.removeprefix("\ufeff").rstrip("\r\n") for line in sys.stdin)
            results = [session.run_line(line) for line in lines]
            return 0 if all(results) else 1
        from .prompt import run_prompt

        client.connect()
        client.discover_nodes()
        return run_prompt(session)
    finally:
        client.close()
