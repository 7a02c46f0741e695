"""`clustrio run`: run a command, such as a test suite, with a temporary server or cluster."""

import argparse
import contextlib
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from ...node.platforms import shell
from ..common.argument_parsing import Parser, format_os_error
from ..discovery.state_files import STATE_DIRECTORY_ENV_VAR, claim_state_file
from ..local.errors import LocalServerError, PortInUseError
from ..local.suite_server import (
    RUN_URL_ENV_VAR,
    port_in_use_message,
    reject_port_in_use,
    suite_server,
)
from .options import CLUSTER_OPTIONS, add_cluster_options, given_options, validate_shared_options
from .single import DEFAULT_PORT

#: The exit codes of env(1) and timeout(1), which test runners don't use for their own results.
_EXIT_SERVER_FAILED: Final = 125
_EXIT_NOT_EXECUTABLE: Final = 126
_EXIT_COMMAND_NOT_FOUND: Final = 127


def make_parser() -> argparse.ArgumentParser:
    parser = Parser(
        prog="clustrio run",
        usage="clustrio run [options] -- COMMAND [ARGUMENT ...]",
        description="Start an empty server, run a command with REDIS_URL set to its address, and "
        "then stop the server. For example: clustrio run -- pytest",
        epilog=f"The exit code is the command's own, {_EXIT_SERVER_FAILED} if the server fails "
        f"to start, {_EXIT_NOT_EXECUTABLE} if the command can't be executed, or "
        f"{_EXIT_COMMAND_NOT_FOUND} if it isn't found.",
    )
    add = parser.add_argument
    add(
        "--port",
        type=int,
        help="the first port to listen on, or 0 for any free port; "
        f"default: {DEFAULT_PORT}, or 0 with --cluster",
    )
    add(
        "--cluster",
        action="store_true",
        help="start a cluster that the command can break with 'clustrio kill' and the other "
        "faults; REDIS_NODES lists its nodes",
    )
    add_cluster_options(parser)
    add(
        "--set",
        action="append",
        default=[],
        metavar="DIRECTIVE=VALUE",
        help="set a redis.conf directive; may be repeated",
    )
    add("command", nargs=argparse.REMAINDER, help="the command to run, and its arguments")
    return parser


def main(arguments: Sequence[str]) -> int:
    parser = make_parser()
    options = parser.parse_args(arguments)
    command = options.command[1:] if options.command[:1] == ["--"] else options.command
    if not command:
        parser.error("a command is required, as in 'clustrio run -- pytest'")
    if not options.cluster and (given := given_options(options, parser, CLUSTER_OPTIONS)):
        parser.error(f"{given[0]} needs --cluster")
    validate_shared_options(options, parser)
    directives = dict(text.split("=", 1) for text in options.set)
    if "port" in directives:
        parser.error("use --port to choose the port")
    start = _suite_cluster if options.cluster else _single_server
    try:
        with shell.exiting_on_signals(), start(options, directives) as variables:
            environment = {**os.environ, **variables}
            return _run_user_command(command, environment, kills_descendants=options.cluster)
    except PortInUseError as failure:
        return _print_error(port_in_use_message(failure, "--port"), _EXIT_SERVER_FAILED)
    except LocalServerError as failure:
        return _print_error(str(failure), _EXIT_SERVER_FAILED)


@contextlib.contextmanager
def _single_server(
    options: argparse.Namespace, directives: Mapping[str, str]
) -> Iterator[dict[str, str]]:
    """Run a standalone server, and yield the environment variables that point to it."""
    port = DEFAULT_PORT if options.port is None else options.port
    with suite_server(port, directives) as server:
        yield {"REDIS_URL": server.url, RUN_URL_ENV_VAR: server.url}


@contextlib.contextmanager
def _suite_cluster(
    options: argparse.Namespace, directives: Mapping[str, str]
) -> Iterator[dict[str, str]]:
    """Run a cluster, and yield the environment variables that point to it."""
    # Imported lazily, so that a single server starts sooner.
    import sysconfig

    from .clusters import configure_cluster, publish_cluster
    from .machine import raise_open_file_limit

    reject_port_in_use(options.port or 0)
    raise_open_file_limit()
    cluster = configure_cluster(
        options,
        directives,
        relays_clients=True,
        waits_for_fast_failover=directives.get("cluster-fast-failover", "").lower() == "yes",
        port=options.port or None,
        like_redis=True,
    )
    with contextlib.closing(cluster.start()):
        # With a state directory of its own, the command finds no other cluster, nobody else finds
        # this one, and the state is removed together with the nodes' files.
        os.environ[STATE_DIRECTORY_ENV_VAR] = str(cluster.directory / "state")
        with claim_state_file(None) as state_file, publish_cluster(cluster, state_file):
            yield {
                "REDIS_URL": cluster.url,
                "REDIS_NODES": ",".join(cluster.addresses),
                RUN_URL_ENV_VAR: cluster.url,
                # The command must find `clustrio`, even if its virtual environment isn't active.
                "PATH": os.pathsep.join([*os.get_exec_path(), sysconfig.get_path("scripts")]),
            }


def _print_error(message: str, exit_code: int) -> int:
    print(f"clustrio run: {message}", file=sys.stderr)
    return exit_code


def _run_user_command(
    command: Sequence[str], environment: Mapping[str, str], *, kills_descendants: bool
) -> int:
    """Run a command, and return its exit code as a shell would."""
    try:
        return shell.run_in_foreground(command, environment, kills_descendants=kills_descendants)
    except FileNotFoundError:
        return _print_error(f"command not found: {command[0]}", _EXIT_COMMAND_NOT_FOUND)
    except OSError as failure:
        # Windows doesn't name the program.
        failure.filename = failure.filename or command[0]
        return _print_error(format_os_error(failure), _EXIT_NOT_EXECUTABLE)
