"""`python -m clustrio.tools.dev.conformance.frameworks DIRECTORY PYTHON`: runs a framework's tests.

DIRECTORY is a checkout of redisvl, redis-om or langgraph-checkpoint-redis. PYTHON is the
interpreter of an environment with the framework and its test dependencies, except testcontainers.
Instead of a container, the tests connect to one node of a three-node cluster, which forwards
requests to the others.

`left_out_frameworks.toml` lists the skipped tests, with reasons. The exit code is pytest's.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from .exclusions import Exclusions, read_exclusions
from .serving import running_server

_EXCLUSIONS_PATH: Final = Path(__file__).with_name("left_out_frameworks.toml")
_PLUGIN_PATH: Final = Path(__file__).with_name("no_containers.py")
_PYTEST_OPTIONS: Final = ("-q", "-rfE", "--tb=short", "--show-capture=no", "-p", "no:cacheprovider")


def main(argv: Sequence[str]) -> int:
    """Run the tests and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m clustrio.tools.dev.conformance.frameworks",
        description="Run the tests of redisvl, redis-om or langgraph-checkpoint-redis.",
        epilog="Other arguments are passed to pytest: directories or files, or -k hybrid.",
    )
    parser.add_argument("directory", type=Path, help="path to the framework's source")
    parser.add_argument("python", type=Path, help="interpreter that has the framework installed")
    parser.add_argument("--single", action="store_true", help="use one node instead of three")
    parser.add_argument("--all", action="store_true", help="also run the excluded tests")
    options, arguments = parser.parse_known_args(argv)
    exclusions = (
        Exclusions()
        if options.all
        else read_exclusions(_EXCLUSIONS_PATH, is_cluster=not options.single)
    )
    with (
        tempfile.TemporaryDirectory(prefix="clustrio-frameworks-") as directory,
        running_server(is_cluster=not options.single) as port,
    ):
        # Copy the plugin, so that its sibling modules don't end up on PYTHONPATH.
        shutil.copy(_PLUGIN_PATH, directory)
        variables = {
            "PYTHONPATH": os.pathsep.join(filter(None, (directory, os.environ.get("PYTHONPATH")))),
            "REDIS_OM_URL": f"redis://127.0.0.1:{port}?decode_responses=True",
            "CLUSTRIO_PORT": str(port),
            "CLUSTRIO_LEFT_OUT": json.dumps(exclusions.reasons_by_unit_pattern),
        }
        pytest = (
            options.python.absolute(),
            "-m",
            "pytest",
            "-p",
            _PLUGIN_PATH.stem,
            *_PYTEST_OPTIONS,
        )
        return subprocess.call(
            [*pytest, *arguments], cwd=options.directory, env=os.environ | variables
        )


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
