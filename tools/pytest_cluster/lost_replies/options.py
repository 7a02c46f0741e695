"""The options and the marker. The rest of the package is only imported if an option is used."""

import argparse
from typing import Final

import pytest

ACCEPT_MARKER: Final = "accept_lost_reply"


def add_options(parser: pytest.Parser) -> None:
    add = parser.getgroup("clustrio").addoption
    add(
        "--redis-faults",
        action="store_true",
        help="rerun each passing test with one lost reply at a time, and report wrong results, "
        "misleading errors and hangs (experimental)",
    )
    add(
        "--redis-faults-limit",
        type=int,
        default=10,
        metavar="N",
        help="lose at most this many replies for each source line [10] (experimental)",
    )
    add(
        "--redis-faults-replay",
        metavar="FAULT",
        help="run a test with the lost reply of one finding, such as EXEC:1 (experimental)",
    )


def is_enabled(options: argparse.Namespace) -> bool:
    """Return whether faults will be injected, which requires nodes that run in this process."""
    return bool(options.redis_faults or options.redis_faults_replay)


def add_marker(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers",
        f"{ACCEPT_MARKER}(*commands, reason=''): accept the test's findings of --redis-faults for "
        "these commands, or for all commands (experimental)",
    )
