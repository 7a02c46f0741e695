"""`clustrio page`: open the live page of a running cluster.

Exits with 0 on success, 1 on failure and 2 on a usage error.
"""

import argparse
import sys
from collections.abc import Sequence

from ...common.argument_parsing import Parser
from ...common.web import open_browser_if_possible
from ...discovery.control_address import ControlAddress, find_control_address
from ...local.errors import LocalServerError


def make_parser() -> argparse.ArgumentParser:
    parser = Parser(
        prog="clustrio page",
        description="Print the URL of a running cluster's live page and open it in a browser.",
    )
    parser.add_argument("--name", help="name of the cluster, if several are running")
    return parser


def main(arguments: Sequence[str]) -> int:
    options = make_parser().parse_args(arguments)
    try:
        show_page(find_control_address(options.name))
    except LocalServerError as failure:
        print(f"clustrio page: {failure}", file=sys.stderr)
        return 1
    return 0


def show_page(address: ControlAddress) -> None:
    """Print the page's URL, and open it in a browser if a display is available."""
    print(f"  {address.page_url}  view the cluster and inject faults", flush=True)
    open_browser_if_possible(address.page_url)
