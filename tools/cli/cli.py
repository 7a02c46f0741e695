"""`clustrio cli`: send commands to a cluster, from a prompt, a pipe or the command line.

This module parses the options, which match those of redis-cli, and chooses the initial address.
"""

import argparse
import os
import sys
from collections.abc import Sequence
from urllib.parse import unquote, urlsplit

from ...slots.address import Address
from ..admin.connection import ConnectionOptions, parse_address
from ..admin.failures import UsageError
from ..admin.options import (
    add_tls_options,
    first_responding_address,
    parse_connection_options,
    positive_int,
)
from ..common.argument_parsing import Parser, format_os_error
from ..common.urls import has_tls_scheme
from .connection import CannotConnectError, ClusterConnection
from .session import Shell

_DEFAULT_PORT = 6379
_DESCRIPTION = """\
Send commands to a cluster, or to a single server.

    clustrio cli                      open an interactive prompt
    clustrio cli SET a 1              run one command
    echo "GET a" | clustrio cli       run one command per input line
    clustrio cli --scan               list all keys

KEYS, DBSIZE and --scan cover all shards. Options have the same names as in redis-cli.

Exit codes: 0 success, 1 error reply or connection failure, 2 usage error.
"""


def make_parser() -> argparse.ArgumentParser:
    parser = Parser(
        prog="clustrio cli",
        add_help=False,
        description=_DESCRIPTION,
        epilog="Without -h, -p or -u, connects to REDIS_URL if it is set, then to the cluster "
        "started by 'clustrio up', and otherwise to 127.0.0.1:6379.",
    )
    add = parser.add_argument
    add("--help", action="help", help="show this help message and exit")
    add("-h", dest="host", metavar="HOST")
    add("-p", dest="port", type=int, metavar="PORT")
    add("-u", dest="url", metavar="URL", help="redis://user:password@host:port/database")
    add("-n", dest="database", type=int, default=0, metavar="DATABASE")
    add("-a", "--pass", dest="password", help="password (setting REDISCLI_AUTH is safer)")
    add("--user")
    add("--askpass", action="store_true", help="prompt for the password")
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
    add_tls_options(parser)
    add("-t", "--connect-timeout", dest="connect_timeout", type=float, default=10.0,
        metavar="SECONDS")  # fmt: skip
    add(
        "command",
        nargs=argparse.REMAINDER,
        help="command to run, with its arguments; omit it to open an interactive prompt",
    )
    return parser


def _initial_address(options: argparse.Namespace) -> Address:
    """Return the address to connect to first."""
    if options.host or options.port:
        return Address(options.host or "127.0.0.1", options.port or _DEFAULT_PORT)
    url = options.url or os.environ.get("REDIS_URL")
    if url:
        parts = urlsplit(url)
        options.user = options.user or (unquote(parts.username) if parts.username else None)
        options.password = options.password or (unquote(parts.password or "") or None)
        options.tls = options.tls or has_tls_scheme(url)
        if parts.path.strip("/").isdigit():
            options.database = int(parts.path.strip("/"))
        return parse_address(f"{parts.hostname}:{parts.port or _DEFAULT_PORT}")
    from ..local.state_files import running_clusters

    running = running_clusters()
    ports = running[0].ports if running else [_DEFAULT_PORT]
    return first_responding_address([Address("127.0.0.1", port) for port in ports])


def main(arguments: Sequence[str]) -> int:
    options = make_parser().parse_args(arguments)
    # `parse_connection_options` checks whether the address was given explicitly or comes from the
    # environment.
    options.address = ["given"]
    try:
        address = _initial_address(options)
        access = parse_connection_options(options).with_seed_tls_hostname(address)
        return _run_session(address, access, options)
    except UsageError as failure:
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
            print(f"\033[2m-> {text}\033[0m", file=sys.stderr)

    client = ClusterConnection(
        address,
        access,
        protocol=options.protocol or (3 if options.json else 2),
        database=options.database,
        follows_redirects=not options.no_redirects,
        notify=print_notice,
    )
    output_format = "json" if options.json else "raw" if options.raw else "pretty"
    if not (options.json or options.raw or options.no_raw):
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
