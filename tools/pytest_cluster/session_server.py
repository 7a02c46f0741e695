"""`pytest --clustrio`: the equivalent of `clustrio run -- pytest`, with an embedded server."""

import argparse
import contextlib
import os
from typing import Final

import pytest

from .lost_replies import options as lost_replies

_DEFAULT_PORT: Final = 6379
_IS_STARTED_KEY: Final = pytest.StashKey[bool]()


def add_options(parser: pytest.Parser) -> None:
    add = parser.getgroup("clustrio").addoption
    add(
        "--clustrio",
        action="store_true",
        help=f"run a server on port {_DEFAULT_PORT} during the whole session, and set REDIS_URL",
    )
    add(
        "--clustrio-port",
        type=int,
        metavar="PORT",
        help="like --clustrio, but on this port; 0 picks a free port",
    )
    add("--clustrio-cluster", action="store_true", help="like --clustrio, but run a cluster")


def check_not_patched(config: pytest.Config) -> None:
    """Stop the session if gevent has patched the process after the server started."""
    if _IS_STARTED_KEY in config.stash:
        from ..local.errors import LocalServerError, reject_gevent

        try:
            reject_gevent()
        except LocalServerError as failure:
            raise pytest.UsageError(str(failure)) from None


def start_if_requested(config: pytest.Config, options: argparse.Namespace) -> None:
    """Start the server before conftest.py or Django's settings can read REDIS_URL or connect."""
    port = options.clustrio_port
    is_cluster = options.clustrio_cluster
    if options.help or not (options.clustrio or is_cluster or port is not None):
        return
    from ..local.errors import LocalServerError, PortInUseError
    from ..local.suite_server import RUN_URL_ENV_VAR, port_in_use_message, suite_server

    if "PYTEST_XDIST_WORKER" in os.environ and lost_replies.is_enabled(options):
        # A worker can only lose the replies of a server in its own process.
        port = 0
    elif RUN_URL_ENV_VAR in os.environ:
        # The parent process has started the server.
        return
    stack = contextlib.ExitStack()
    config.add_cleanup(stack.close)
    server = suite_server(
        _DEFAULT_PORT if port is None else port,
        is_cluster=is_cluster,
        directives={},
        uses_threads=lost_replies.is_enabled(options),
    )
    try:
        variables = stack.enter_context(server)
    except PortInUseError as failure:
        raise pytest.UsageError(port_in_use_message(failure, "--clustrio-port")) from None
    except LocalServerError as failure:
        raise pytest.UsageError(f"Clustrio failed to start: {failure}") from None
    config.stash[_IS_STARTED_KEY] = True
    patch = stack.enter_context(pytest.MonkeyPatch.context())
    for name, value in variables.items():
        patch.setenv(name, value)
