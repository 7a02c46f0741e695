"""The options and the marker. The rest of the package is only imported if an option is used."""

import argparse
from typing import Final

import pytest

ACCEPT_MARKER: Final = "accept_redis_finding"


def add_options(parser: pytest.Parser) -> None:
    add = parser.getgroup("clustrio").addoption
    add(
        "--redis-faults",
        action="store_true",
        help="check each passing test for races, missing TTLs and cluster problems, and rerun it "
        "with lost replies, WATCH conflicts and an empty script cache (experimental)",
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
        help="run a test with the fault of one finding, such as EXEC:1 (experimental)",
    )


def is_enabled(options: argparse.Namespace) -> bool:
    """Return whether faults will be injected, which requires nodes that run in this process."""
    return bool(options.redis_faults or options.redis_faults_replay)


def add_marker(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers",
        f"{ACCEPT_MARKER}(*names, reason=''): accept the test's findings of --redis-faults for "
        "these kinds or commands, or all of its findings (experimental)",
    )
