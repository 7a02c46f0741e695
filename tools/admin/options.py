"""Command-line options shared by the subcommands.

The option names of `redis-cli --cluster` are accepted as aliases, using either the old role names
(master, slave) or the new ones (primary, replica).
"""

import argparse
import contextlib
import getpass
import os
import socket
import sys
from collections.abc import Sequence
from contextlib import closing
from typing import Final

from ...slots.address import Address
from ..common.argument_parsing import visible_option_names
from ..common.tls import TlsSettings
from ..common.urls import has_tls_scheme, redact_credentials
from ..common.wire import connect
from .connection import ConnectionOptions, command_line, parse_address, password_from_environment
from .failures import UsageError
from .moving import MoveOptions
from .topology import Cluster

_DEFAULT_WAIT_TIMEOUT_S: Final = 60.0
_DEFAULT_REPLY_TIMEOUT_S: Final = 10.0
_CONNECT_TIMEOUT_S: Final = 1.0
_NO_CLUSTER_MESSAGE: Final = (
    "no cluster is running on this machine: start one with 'clustrio up', or specify the "
    "HOST:PORT of a node"
)


def add_connection_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("connection")
    group.add_argument("--user", help="the ACL user")
    group.add_argument(
        "-a",
        "--pass",
        dest="password",
        help="the password (the REDISCLI_AUTH environment variable is safer)",
    )
    group.add_argument("--askpass", action="store_true", help="prompt for the password")
    add_tls_options(group)
    group.add_argument(
        "--connect-timeout",
        type=positive_float,
        default=_DEFAULT_REPLY_TIMEOUT_S,
        metavar="SECONDS",
        help="timeout for connecting and for each reply (default: %(default)g)",
    )


def add_tls_options(parser: "argparse.ArgumentParser | argparse._ArgumentGroup") -> None:
    """Add the TLS options, which `parse_connection_options` reads."""
    add = parser.add_argument
    add("--tls", action="store_true", help="use TLS, and verify the server's hostname")
    add(
        "--cacert",
        metavar="FILE",
        help="trust only this private CA; any hostname is accepted unless --sni is given",
    )
    add("--cacertdir", metavar="DIRECTORY", help="trust the CAs in this directory")
    add("--cert", metavar="FILE", help="the client certificate")
    add("--key", metavar="FILE", help="the private key of the client certificate")
    add("--sni", metavar="NAME", help="the hostname that the certificates of all nodes must have")
    add("--insecure", action="store_true", help="skip certificate verification")


def add_output_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("output")
    group.add_argument("--json", action="store_true", help="print one JSON document")
    group.add_argument("--quiet", action="store_true", help="do not show progress")


def add_address_argument(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "address",
        nargs="*",
        metavar="HOST:PORT",
        help="any node of the cluster, or several in case one is down (default: REDIS_URL, or "
        "the cluster started by 'clustrio up')",
    )


def add_timeout_option(
    parser: argparse.ArgumentParser, default_s: float = _DEFAULT_WAIT_TIMEOUT_S
) -> None:
    parser.add_argument(
        "--timeout",
        type=positive_float,
        default=default_s,
        metavar="SECONDS",
        help="timeout for each step that waits for the cluster (default: %(default)g)",
    )


def add_confirmation_options(parser: argparse.ArgumentParser) -> None:
    """Add options for commands that change the cluster."""
    parser.add_argument(
        "--yes", "-y", "--cluster-yes", action="store_true", help="do not ask for confirmation"
    )
    parser.add_argument(
        "--dry-run",
        "--cluster-simulate",
        action="store_true",
        help="show the plan without changing anything",
    )
    add_timeout_option(parser)


def add_scan_options(parser: argparse.ArgumentParser, top: int, top_help: str) -> None:
    """Add options for commands that read all keys."""
    parser.add_argument("--top", type=positive_int, default=top, metavar="N", help=top_help)
    parser.add_argument(
        "--batch-size",
        type=positive_int,
        default=200,
        metavar="N",
        help="number of keys per SCAN batch (default: %(default)s)",
    )
    parser.add_argument(
        "--pause",
        type=positive_float,
        default=0.0,
        metavar="SECONDS",
        help="time to sleep between SCAN batches",
    )


def add_migrate_options(parser: "argparse.ArgumentParser | argparse._ArgumentGroup") -> None:
    """Add options for MIGRATE."""
    parser.add_argument(
        "--pipeline",
        "--cluster-pipeline",
        type=positive_int,
        default=100,
        metavar="KEYS",
        help="number of keys per MIGRATE command (default: %(default)s)",
    )
    parser.add_argument(
        "--migrate-timeout",
        "--cluster-timeout",
        type=positive_int,
        default=60_000,
        metavar="MS",
        help="timeout for each MIGRATE command (default: %(default)s)",
    )


def add_slot_move_options(parser: argparse.ArgumentParser) -> None:
    """Add options for moving slots."""
    group = parser.add_argument_group("moving slots")
    group.add_argument(
        "--method",
        choices=("auto", "atomic", "keys"),
        default="auto",
        help="'atomic' uses CLUSTER MIGRATESLOTS, 'keys' uses MIGRATE (default: atomic if both "
        "nodes support it)",
    )
    add_migrate_options(group)
    group.add_argument(
        "--replace",
        "--cluster-replace",
        action="store_true",
        help="if a key has different values on the source and the target, keep the source's value",
    )


def parse_move_options(options: argparse.Namespace) -> MoveOptions:
    """Return the values of the options added by `add_slot_move_options()`."""
    return MoveOptions(
        method=options.method,
        batch_size=options.pipeline,
        migrate_timeout_ms=options.migrate_timeout,
        should_replace=options.replace,
        timeout_s=options.timeout,
    )


def positive_int(text: str) -> int:
    """Parse a positive integer."""
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive integer")
    return int(text)


def non_negative_int(text: str) -> int:
    """Parse a non-negative integer."""
    if not text.isdecimal():
        raise argparse.ArgumentTypeError(f"{text!r} is not a non-negative integer")
    return int(text)


def positive_float(text: str) -> float:
    """Parse a positive, finite number."""
    try:
        number = float(text)
    except ValueError:
        number = 0.0
    if not 0 < number < float("inf"):
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive number")
    return number


def non_negative_float(text: str) -> float:
    """Parse a non-negative, finite number."""
    return 0.0 if text in ("0", "0.0") else positive_float(text)


def parse_connection_options(options: argparse.Namespace) -> ConnectionOptions:
    """Return the values of the options added by `add_connection_options()`."""
    password = options.password
    if options.askpass:
        password = getpass.getpass("Password: ", sys.stderr)
    is_typed = password is not None
    if password is None:
        password = password_from_environment()
    user = options.user or os.environ.get("CLUSTRIO_USER") or None
    return ConnectionOptions(
        user, password, _tls_if_requested(options), options.connect_timeout, is_typed
    )


def command_line_with_overrides(options: argparse.Namespace, **changes: object) -> str:
    """Return the user's command line with some options changed, for a hint.

    A password is replaced with `--askpass`.
    """
    values = {**vars(options), **changes}
    values |= {"password": None, "askpass": options.askpass or options.password is not None}
    positionals: list[object] = []
    flags: list[object] = []
    for action in options.parser._actions:
        value = values.get(action.dest, action.default)
        args = value if isinstance(value, list) else [value]
        if not action.option_strings:
            positionals += args
        elif value != action.default:
            flags += [visible_option_names(action)[-1], *(() if action.nargs == 0 else args)]
    return command_line(*options.parser.prog.split()[1:], *positionals, *flags)


def _tls_if_requested(options: argparse.Namespace) -> TlsSettings | None:
    """Return the TLS settings if `--tls` or a `rediss://` address asks for TLS."""
    given = options.address or os.environ.get("REDIS_URL", "")
    addresses = [given] if isinstance(given, str) else given
    return tls_settings(options) if options.tls or any(map(has_tls_scheme, addresses)) else None


def parse_new_node_address(text: str, access: ConnectionOptions) -> Address:
    """Parse the address of a new node, which must use the cluster's connection settings."""
    address = parse_address(text)
    if has_tls_scheme(text) and access.tls is None:
        raise UsageError(f"{text!r} requires TLS, but the cluster's address doesn't: add --tls")
    return address


def tls_settings(options: argparse.Namespace) -> TlsSettings:
    """Return the values of the options from `add_tls_options`."""
    tls = TlsSettings(
        options.cacert,
        options.cacertdir,
        options.cert,
        options.key,
        options.sni,
        verifies_certificate=not options.insecure,
    )
    try:
        _ = tls.context
    except OSError as failure:
        raise UsageError(f"cannot load the TLS files: {failure}") from None
    return tls


def parse_single_address(args: Sequence[str]) -> Address:
    """Parse `HOST:PORT` or `HOST PORT`."""
    if len(args) == 2 and args[1].isdecimal() and ":" not in args[0]:
        return parse_address(":".join(args))
    if len(args) != 1:
        shown = " ".join(map(redact_credentials, args))
        raise UsageError(f"{shown!r} is not the address of a node: give HOST:PORT")
    return parse_address(args[0])


def first_responding_address(addresses: Sequence[Address]) -> Address:
    """Return the first address that responds, or the first in the list if none does."""
    for address in addresses[: len(addresses) if addresses[1:] else 0]:
        with contextlib.suppress(OSError), closing(_connect(address)) as node:
            # Wait for a response, because a paused node still accepts connections. A node that
            # expects TLS responds with an alert.
            node.sendall(b"PING\r\n")
            node.recv(1)
            return address
    return addresses[0]


def _connect(address: Address) -> socket.socket:
    return connect(address.host, address.port, _CONNECT_TIMEOUT_S)


def parse_seed_and_node(args: Sequence[str]) -> tuple[Address, str]:
    """Parse the arguments `[HOST:PORT] NODE`."""
    *seed, node = args
    shown = redact_credentials(node)
    missing = f"an argument is missing: give the HOST:PORT of any member, then the node ({shown})"
    return seed_address(seed, missing), node


def seed_address(args: Sequence[str], missing_message: str = _NO_CLUSTER_MESSAGE) -> Address:
    """Return the first of the given addresses that responds, or the default address.

    `missing_message` is the error message if there is no default address either.
    """
    if len(args) > 1 and all(":" in arg for arg in args):
        return first_responding_address([parse_address(arg) for arg in args])
    if args:
        return parse_single_address(args)
    url = os.environ.get("REDIS_URL")
    if url:
        return parse_address(url.rpartition("@")[2].partition("/")[0] if "@" in url else url)
    # Imported lazily, because most invocations specify an address.
    from ..local.state_files import StateFileError, running_clusters

    try:
        running = list(running_clusters())
    except StateFileError as failure:
        raise UsageError(str(failure)) from None
    if not running:
        raise UsageError(missing_message)
    if len(running) > 1:
        choices = ", ".join(f"127.0.0.1:{each.ports[0]} ({each.name})" for each in running)
        raise UsageError(f"which cluster? Give the address of one of its nodes: {choices}")
    return first_responding_address([Address("127.0.0.1", port) for port in running[0].ports])


def open_cluster(options: argparse.Namespace) -> Cluster:
    return Cluster(seed_address(options.address), parse_connection_options(options))
