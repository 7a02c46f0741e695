"""`clustrio up --single`: run a standalone server in this process."""

import argparse
import contextlib
import json
import os
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from ...node.runtime.system.garbage import tune_garbage_collector
from ..common.argument_parsing import program_command
from ..common.web import open_browser_if_possible
from ..discovery.state_files import DEFAULT_CLUSTER_NAME, RunningCluster, write_state
from ..local.errors import PortInUseError
from ..local.server import Server

#: The port that Redis clients use by default.
DEFAULT_PORT: Final = 6379
_MAX_AUTO_PORT: Final = 6479
_POLL_INTERVAL_S: Final = 0.5


def serve(
    options: argparse.Namespace,
    directives: Mapping[str, str],
    state_file: Path,
    on_ready: Callable[[], None],
) -> None:
    """Run the server until a client shuts it down, or until KeyboardInterrupt."""
    with contextlib.closing(_start_server(options, directives)) as server:
        tune_garbage_collector()
        name = state_file.stem
        state = RunningCluster(
            name,
            os.getpid(),
            str(server.directory),
            [server.port],
            0,
            directives.get("requirepass") or None,
        )
        write_state(state_file, state)
        # Keep the server running even if the reader has closed the pipe.
        with contextlib.suppress(BrokenPipeError):
            _print_ready_message(server, name, options)
            if options.page and not options.json:
                print(f"  {server.browse()}  browse the data", flush=True)
                open_browser_if_possible(server.browse())
        on_ready()
        while server.is_running:
            time.sleep(_POLL_INTERVAL_S)


def _start_server(options: argparse.Namespace, directives: Mapping[str, str]) -> Server:
    is_automatic = options.port == "auto"
    port = DEFAULT_PORT if is_automatic else int(options.port)
    while True:
        try:
            server = Server(options.dir, port=port, options=directives).start()
        except PortInUseError:
            if not is_automatic or port >= _MAX_AUTO_PORT:
                raise
            port += 1
            continue
        if is_automatic and port != DEFAULT_PORT:
            print(
                f"port {DEFAULT_PORT} is already in use; using port {port} instead", file=sys.stderr
            )
        return server


def _print_ready_message(server: Server, name: str, options: argparse.Namespace) -> None:
    if options.json:
        nodes = [{"host": server.host, "port": server.port, "role": "primary"}]
        print(json.dumps({"name": name, "url": server.url, "nodes": nodes}))
    else:
        print(f"the server is ready at redis://{server.host}:{server.port}")
        suffix = "" if name == DEFAULT_CLUSTER_NAME else f" --name {name}"
        steps = {
            f"cli{suffix and f' -p {server.port}'}": "run commands",
            f"logs{suffix}": "show the log",
            f"down{suffix}": "stop the server" + ("" if options.detach else " (or press Ctrl-C)"),
        }
        for step, text in steps.items():
            print(f"  {program_command()} {step:<{max(map(len, steps))}}  {text}")
    sys.stdout.flush()
