"""`clustrio sentinel FILE`, also known as `clustrio-server FILE --sentinel`."""

import argparse
import os
import sys
from collections.abc import Sequence
from functools import partial
from typing import Final

from ...node.__main__ import serve
from ...node.config import ConfigError, join_config_sources
from ...node.config.syntax import parse_command_line
from ...node.runtime.system.config_files import DiskFiles
from ...node.safeguards import ALL_SAFEGUARDS, Safeguards
from ...node.version import REDIS_VERSION
from ..common.argument_parsing import Parser
from .config_file import parse_configuration
from .server import SentinelServer, install_sentinel_commands, now_ms

_DESCRIPTION: Final = """\
Monitor Redis, Valkey or Clustrio primaries, and promote a replica when one fails. Run at least
three sentinels on different machines: they discover each other and agree on each failover."""
_EPILOG: Final = """\
The sentinel saves its state in FILE, so the file must be writable. A minimal configuration:

    port 26379
    sentinel monitor mymaster 127.0.0.1 6379 2
    sentinel down-after-milliseconds mymaster 5000

The 2 is the quorum: how many sentinels have to agree that the primary is down. Ask any sentinel
for the address of the primary:

    redis-cli -p 26379 SENTINEL GET-MASTER-ADDR-BY-NAME mymaster

Every directive can also be given as an option, which overrides the file: --port 26380.

Exit codes: 0 the sentinel was stopped, 1 it could not start, 2 usage error.
"""


def make_parser() -> argparse.ArgumentParser:
    """Return a parser for help and completion only. Directives are parsed by Redis' rules."""
    parser = Parser(
        prog="clustrio sentinel",
        usage="%(prog)s FILE [--directive value ...]",
        description=_DESCRIPTION,
        epilog=_EPILOG,
    )
    parser.add_argument("file", metavar="FILE", help="configuration file in redis-sentinel format")
    return parser


def main(args: Sequence[str], safeguards: Safeguards = ALL_SAFEGUARDS) -> int:
    """Run the command and return its exit code."""
    args = [arg for arg in args if arg != "--sentinel"]
    if any(arg in ("-h", "--help") for arg in args):
        make_parser().print_help()
        return 0
    try:
        line = parse_command_line(args)
    except ConfigError as problem:
        print(problem, file=sys.stderr)
        return 2
    if not line.config_path:
        print(
            "clustrio sentinel: a configuration file is required to store the sentinel's state. "
            "`clustrio sentinel --help` shows an example.",
            file=sys.stderr,
        )
        return 2
    path = os.path.abspath(line.config_path)
    try:
        text = join_config_sources(DiskFiles().read(path), "", line.directive_lines)
        if not os.access(path, os.W_OK):
            raise PermissionError(13, "the file must be writable to store the sentinel's state")
        config, state = parse_configuration(text, now_ms(), safeguards)
    except ConfigError as problem:
        print(problem.fatal_message(REDIS_VERSION), file=sys.stderr)
        return 1
    except OSError as problem:
        print(f"Fatal error, can't open config file '{path}': {problem.strerror}", file=sys.stderr)
        return 1
    config.remember_command_line(line.directive_lines)
    install_sentinel_commands()
    return serve(config, path, partial(SentinelServer, state))
