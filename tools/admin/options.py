"""Command-line options shared by the subcommands.

The option names of `redis-cli --cluster` are accepted as aliases, using either the old role names
(master, slave) or the new ones (primary, replica).
"""

import argparse
import contextlib
import getpass
import os
import re
import socket
import sys
from collections.abc import Sequence
from contextlib import closing
from typing import Final

from ...slots.address import Address
from ..common.argument_parsing import visible_option_names
from ..common.tls import TlsSettings
from ..common.urls import DEFAULT_PORT, ServerUrl, parse_url, redact_credentials
from ..common.wire import connect
from ..discovery.membership import query_member_ports
from ..discovery.node_names import addresses_by_number, is_target, local_cluster_at
from ..discovery.state_files import StateFileError, find_running_cluster, running_clusters
from .connection import ConnectionOptions, command_line, password_from_environment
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
    parser.set_defaults(seed_host=None, seed_port=None, seed_url=None)
    group = parser.add_argument_group("connection")
    group.add_argument("--name", help="the name of a local cluster, if several are running")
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


def add_tls_options(parser: argparse.ArgumentParser | argparse._ArgumentGroup) -> None:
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
    """Add the cluster's address, which precedes all other positional arguments."""
    parser.add_argument(
        "address",
        nargs="*",
        default=[],
        metavar="CLUSTER",
        help="HOST:PORT or redis[s]://[USER:PASSWORD@]HOST:PORT of any node of the cluster "
        "(default: REDIS_URL, or the cluster started by 'clustrio up')",
    )


class _HostOrHelpAction(argparse.Action):
    """Stores the value of `-h HOST`. Without a value, `-h` shows the help as usual."""

    def __call__(
        self,
        parser: argparse.ArgumentParser,
        namespace: argparse.Namespace,
        values: object,
        option_string: str | None = None,
    ) -> None:
        if values is None:
            parser.print_help()
            parser.exit()
        setattr(namespace, self.dest, values)


def add_redis_cli_address_options(parser: argparse.ArgumentParser) -> None:
    """Add -h, -p and -u, which replace the address argument."""
    add = parser.add_argument_group(
        "instead of CLUSTER, as in redis-cli", conflict_handler="resolve"
    ).add_argument
    add(
        "-h", dest="seed_host", nargs="?", action=_HostOrHelpAction, metavar="HOST", help="the host"
    )
    add("-p", dest="seed_port", type=positive_int, metavar="PORT", help="the port")
    add("-u", dest="seed_url", metavar="URL", help="the URL")


def add_data_loss_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--allow-data-loss", action="store_true", help="continue even if keys or writes may be lost"
    )


def add_no_replica_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--allow-no-replica",
        action="store_true",
        help="continue even if keys are left without an in-sync replica",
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


def add_migrate_options(parser: argparse.ArgumentParser | argparse._ArgumentGroup) -> None:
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
    add_data_loss_option(parser)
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
    """Return the settings from the options, the URL, the local cluster or the environment."""
    urls = cluster_urls(options)
    login = next((url for url in urls if url.user or url.password), urls[0])
    user = options.user or login.user or os.environ.get("CLUSTRIO_USER") or None
    password = login.password if options.password is None else options.password
    if options.askpass:
        password = getpass.getpass("Password: ", sys.stderr)
    is_typed = password is not None
    if password is None:
        local = None if user else local_cluster_at(login.address)
        password = local.password if local and local.password else password_from_environment()
    tls = tls_settings(options) if options.tls or any(url.uses_tls for url in urls) else None
    return ConnectionOptions(user, password, tls, options.connect_timeout, is_typed)


def command_line_with_overrides(options: argparse.Namespace, **changes: object) -> str:
    """Return the user's command line with some options changed, for a hint.

    A password is replaced with `--askpass`.
    """
    values = {**vars(options), **changes}
    values |= {"password": None, "askpass": options.askpass or options.password is not None}
    for url in map(parse_url, _typed_addresses(options)):
        values["askpass"] |= url.password is not None
        values["user"] = values["user"] or url.user
    positionals: list[object] = []
    flags: list[object] = []
    for action in options.parser._actions:
        value = values.get(action.dest, action.default)
        if value is None:
            args = []
        elif isinstance(value, list):
            args = value
        else:
            args = [value]
        args = [_without_credentials(str(arg)) for arg in args]
        if not action.option_strings:
            positionals += args
        elif value != action.default:
            flags += [visible_option_names(action)[-1], *(() if action.nargs == 0 else args)]
    return command_line(*options.parser.prog.split()[1:], *positionals, *flags)


def _without_credentials(arg: str) -> str:
    # A key may contain "@".
    return arg if is_target(arg) else redact_credentials(arg).replace("***@", "")


def parse_new_node_address(text: str, access: ConnectionOptions) -> Address:
    """Parse the address of a new node, which must use the cluster's connection settings."""
    url = parse_url(text)
    address = url.address
    if url.uses_tls and access.tls is None:
        raise UsageError(f"{address} requires TLS, but the cluster's address doesn't: add --tls")
    if url.password not in (None, access.password):
        raise UsageError(
            f"the password for {address} differs from the cluster's: all nodes must accept the "
            "same user and password"
        )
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


def _first_responding_address(addresses: Sequence[Address]) -> Address:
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


def _typed_addresses(options: argparse.Namespace) -> list[str]:
    """Return the cluster's addresses on the command line."""
    args: list[str] = options.address
    if len(args) == 2 and args[1].isdecimal() and ":" not in args[0] and not args[0].isdecimal():
        args = [":".join(args)]
    forms = [args] if args else []
    if options.seed_host or options.seed_port:
        forms.append([f"[{options.seed_host or ''}]:{options.seed_port or DEFAULT_PORT}"])
    if options.seed_url:
        forms.append([options.seed_url])
    if len(forms) > 1 or (forms and options.name):
        raise UsageError(
            "the cluster is ambiguous: use only one of CLUSTER, -h and -p, -u and --name"
        )
    return forms[0] if forms else []


def is_cluster_given(options: argparse.Namespace) -> bool:
    """Return whether the command line selects a cluster, instead of using the default one."""
    return bool(_typed_addresses(options) or options.name)


def has_default_cluster() -> bool:
    return bool(os.environ.get("REDIS_URL") or running_clusters())


def cluster_urls(options: argparse.Namespace) -> list[ServerUrl]:
    """Return the cluster's addresses from the command line, REDIS_URL or `clustrio up`."""
    if typed := _typed_addresses(options):
        return [parse_url(text) for text in typed]
    if not options.name and (url := os.environ.get("REDIS_URL")):
        # The application may keep options for its own client in the query string.
        named = parse_url(re.sub(r"\?[^@]*$", "", url))
        # A test may have killed that node, as under `clustrio run --cluster`.
        others = [
            address
            for address in addresses_by_number(named.address).values()
            if address.port != named.address.port
        ]
        return [named, *map(ServerUrl, others)]
    try:
        if not running_clusters():
            raise UsageError(_NO_CLUSTER_MESSAGE)
        ports = find_running_cluster(options.name).ports
    except StateFileError as failure:
        raise UsageError(str(failure)) from None
    return [ServerUrl(Address("127.0.0.1", port)) for port in ports]


def seed_address(options: argparse.Namespace) -> Address:
    """Return the first of the cluster's addresses that responds."""
    addresses = [url.address for url in cluster_urls(options)]
    local = None if _typed_addresses(options) else local_cluster_at(addresses[0])
    if local and addresses[1:]:
        ports = [address.port for address in addresses]
        ports = query_member_ports(ports, local.password, _CONNECT_TIMEOUT_S)
        if ports:
            return Address(addresses[0].host, ports[0])
    return _first_responding_address(addresses)


def require_one_address(options: argparse.Namespace) -> None:
    """Reject a command line on which a node could be mistaken for the cluster, or vice versa."""
    names = " ".join(each.metavar for each in options.parser._get_positional_actions())
    usage = f"'{options.parser.prog} {names}', where CLUSTER is any member's HOST:PORT"
    if len(_typed_addresses(options)) > 1:
        raise UsageError(f"too many arguments make the node ambiguous: use {usage}")
    if not (is_cluster_given(options) or has_default_cluster()):
        raise UsageError(f"an argument is missing: use {usage}")


def reject_address_as_path(path: str) -> None:
    """Raise UsageError if the last argument is an address, so the path must be missing."""
    if re.fullmatch(r"(redis|valkey)s?://.*|[^/\\]*:\d+", path):
        raise UsageError(
            f"{redact_credentials(path)!r} is an address: give the cluster first, and then the "
            "location of the backup"
        )


def open_cluster(options: argparse.Namespace) -> Cluster:
    return Cluster(seed_address(options), parse_connection_options(options))
