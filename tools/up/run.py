"""`clustrio run`: run a command, such as a test suite, with a temporary server."""

import argparse
import os
import sys
from collections.abc import Mapping, Sequence
from typing import Final

from ...node.platforms import shell
from ..common.argument_parsing import Parser, format_os_error
from ..local.errors import LocalServerError, PortInUseError
from ..local.suite_server import port_in_use_message, suite_server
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
        default=DEFAULT_PORT,
        help=f"the port to listen on, or 0 for any free port; default: {DEFAULT_PORT}",
    )
    add("--cluster", action="store_true", help="start a cluster of three primaries")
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
    for text in options.set:
        if "=" not in text:
            parser.error(f"--set needs DIRECTIVE=VALUE, not {text!r}")
    directives = dict(text.split("=", 1) for text in options.set)
    if "port" in directives:
        parser.error("use --port to choose the port")
    try:
        with (
            shell.exiting_on_signals(),
            suite_server(
                options.port, is_cluster=options.cluster, directives=directives
            ) as extra_environment,
        ):
            return _run_user_command(command, {**os.environ, **extra_environment})
    except PortInUseError as failure:
        return _print_error(port_in_use_message(failure, "--port"), _EXIT_SERVER_FAILED)
    except LocalServerError as failure:
        return _print_error(str(failure), _EXIT_SERVER_FAILED)


def _print_error(message: str, exit_code: int) -> int:
    print(f"clustrio run: {message}", file=sys.stderr)
    return exit_code


def _run_user_command(command: Sequence[str], environment: Mapping[str, str]) -> int:
    """Run a command, and return its exit code as a shell would."""
    try:
        return shell.run_in_foreground(command, environment)
    except FileNotFoundError:
        return _print_error(f"command not found: {command[0]}", _EXIT_COMMAND_NOT_FOUND)
    except OSError as failure:
        # Windows doesn't name the program.
        failure.filename = failure.filename or command[0]
        return _print_error(format_os_error(failure), _EXIT_NOT_EXECUTABLE)
