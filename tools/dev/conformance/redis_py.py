"""`python -m clustrio.tools.dev.conformance.redis_py [ARGUMENT ...]`: runs redis-py's own tests.

The tests match the installed version and expect a standalone server. They connect to one node of a
three-node cluster, which forwards requests to the others, or with `--single` to a standalone node.
`left_out_redis_py.toml` lists the skipped tests, with reasons. The exit code is pytest's.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from importlib import metadata
from pathlib import Path
from typing import Final

import pytest

from .exclusions import Exclusions, read_exclusions
from .serving import PRIMARY_COUNT, TIMEOUT_S, running_server

_EXCLUSIONS_PATH: Final = Path(__file__).with_name("left_out_redis_py.toml")
#: The files whose tests talk to a single server.
_TEST_MODULE_NAMES: Final = (
    "bloom",
    "commands",
    "encoding",
    "function",
    "json",
    "lock",
    "pipeline",
    "pubsub",
    "scripting",
    "search",
    "timeseries",
    "vsets",
)
_TEST_FILES: Final = tuple(f"tests/test_{name}.py" for name in _TEST_MODULE_NAMES)
#: Excludes tests that need additional servers.
_MARKER_EXPRESSION: Final = "not onlycluster and not ssl and not replica and not fixed_client"
_PYTEST_OPTIONS: Final = (
    "-q",
    "-rfE",
    "--tb=short",
    "--show-capture=no",
    "-m", _MARKER_EXPRESSION,
    "-p", "no:clustrio",
    "-p", "no:pytest_redis",
    "-p", "no:trio",
    "-p", "no:cacheprovider",
    "-o", f"timeout={5 * TIMEOUT_S}",
    "--redis-cluster-nodes", str(PRIMARY_COUNT),
)  # fmt: skip


class ExclusionPlugin:
    """A pytest plugin that skips the excluded tests."""

    def __init__(self, exclusions: Exclusions) -> None:
        self._exclusions = exclusions

    @pytest.hookimpl(trylast=True)
    def pytest_sessionstart(self, session: pytest.Session) -> None:
        """Make the tests use a standalone client, even though INFO reports a cluster."""
        session.config.REDIS_INFO["cluster_enabled"] = False  # type: ignore[attr-defined]

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        """Skip tests by name, ignoring their parameters."""
        for item in items:
            why = self._exclusions.reason_for_unit(item.nodeid.partition("[")[0])
            if why is not None:
                item.add_marker(pytest.mark.skip(reason=why))


def _download_source(directory: str) -> Path:
    """Fetch the source of the installed redis-py."""
    pip = (sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--no-binary=redis")
    subprocess.run([*pip, f"--dest={directory}", f"redis=={metadata.version('redis')}"], check=True)
    (archive,) = Path(directory).glob("redis-*.tar.gz")
    shutil.unpack_archive(archive, Path(directory))
    return archive.with_name(archive.name.removesuffix(".tar.gz"))


def main(argv: Sequence[str]) -> int:
    """Run the tests and return the exit code."""
    parser = argparse.ArgumentParser(
        prog="python -m clustrio.tools.dev.conformance.redis_py",
        description="Run redis-py's own tests on one node of three.",
        epilog="Other arguments go to pytest: files, such as tests/test_lock.py, or -k zadd.",
    )
    parser.add_argument(
        "--source", type=Path, help="path to redis-py's source (default: download it)"
    )
    parser.add_argument("--all", action="store_true", help="also run the excluded tests")
    parser.add_argument("--single", action="store_true", help="use one node instead of three")
    options, arguments = parser.parse_known_args(argv)
    exclusions = (
        Exclusions()
        if options.all
        else read_exclusions(_EXCLUSIONS_PATH, is_cluster=not options.single)
    )
    if not any(arg.startswith("tests/") for arg in arguments):
        arguments += _TEST_FILES
    with (
        tempfile.TemporaryDirectory(prefix="clustrio-redis-py-") as directory,
        running_server(is_cluster=not options.single) as port,
    ):
        os.chdir(options.source or _download_source(directory))
        url = f"redis://127.0.0.1:{port}/0?socket_timeout={TIMEOUT_S}"
        return int(
            pytest.main(
                [*_PYTEST_OPTIONS, "--redis-url", url, "--redis-mod-url", url, *arguments],
                plugins=[ExclusionPlugin(exclusions)],
            )
        )


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
