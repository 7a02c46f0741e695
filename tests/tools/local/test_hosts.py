"""Clustrio and the application that embeds it don't affect each other."""

import os
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import pytest
import trio

from clustrio import LocalCluster
from clustrio.node.platforms import USES_LINUX_FEATURES, sockets
from clustrio.tools.local.errors import NodeStartError

from ...support.platforms import IS_LINUX
from ...support.waiting import GENEROUS_TIMEOUT_S
from . import host_program

pytestmark = [pytest.mark.slow, pytest.mark.posix]

REQUIRE_LOCALE_VARIABLE: Final = "CLUSTRIO_REQUIRE_LOCALE"
COMMA_LOCALE: Final = "de_DE.ISO8859-1"
HABITS: Final = [*host_program.HABITS]
if IS_LINUX and not USES_LINUX_FEATURES:
    # The portable code uses psutil, which calls `open` on Linux but not on macOS or Windows.
    HABITS.remove("mock_open")


def habits_for(guest: str) -> list[str]:
    """Return the habits that a guest supports."""
    # A cache leaves the garbage collector alone, so finalizers may run in its thread.
    return [each for each in HABITS if each != "finalizers" or not guest.endswith("cache")]


@pytest.fixture(scope="module")
def comma_locale(tmp_path_factory: pytest.TempPathFactory) -> Mapping[str, str]:
    """Return the environment variables that provide a locale with a decimal comma."""
    if shutil.which("localedef") and Path("/usr/share/i18n/locales/de_DE").exists():
        directory = tmp_path_factory.mktemp("locales")
        command = ["localedef", "-i", "de_DE", "-f", "ISO-8859-1", str(directory / COMMA_LOCALE)]
        subprocess.run(command, check=True)
        return {"COMMA_LOCALE": COMMA_LOCALE, "LOCPATH": str(directory)}
    if Path("/usr/share/locale", COMMA_LOCALE).exists():
        return {"COMMA_LOCALE": COMMA_LOCALE}
    assert os.environ.get(REQUIRE_LOCALE_VARIABLE) != "1", "the package `locales` is missing"
    pytest.skip("needs a German locale: install the package `locales`")


def run_python(*args: str, variables: Mapping[str, str] | None = None) -> None:
    done = subprocess.run(
        [sys.executable, *args],
        env={**os.environ, **(variables or {})},
        capture_output=True,
        encoding="utf-8",
        errors="replace",
        timeout=3 * GENEROUS_TIMEOUT_S,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, ""), done.stderr


@pytest.mark.ci_cases("*-all")
@pytest.mark.parametrize(
    ("guest", "habit"),
    [(guest, habit) for guest in host_program.GUESTS for habit in ["all", *habits_for(guest)]],
)
def test_guest_and_application_do_not_affect_each_other(
    guest: str, habit: str, request: pytest.FixtureRequest
) -> None:
    habits = habits_for(guest) if habit == "all" else [habit]
    variables = request.getfixturevalue("comma_locale") if "decimal_comma" in habits else {}
    # Running it as a module would import this package, and with it parts of Clustrio.
    run_python("-P", host_program.__file__, guest, *habits, variables=variables)


@pytest.mark.nightly
def test_server_works_without_docstrings() -> None:
    program = """if True:
        import clustrio
        client = clustrio.Server(options={"enable-debug-command": "yes"}).start().client()
        client.json().set("document", "$", 1)
        client.execute_command("DEBUG", "HELP")
        client.execute_command("COMMAND DOCS")
    """
    run_python("-OO", "-c", program)


def test_trio_client_keeps_the_resolver_of_the_application() -> None:
    async def use(cluster: LocalCluster) -> None:
        async with cluster.trio_client() as client:
            await client.set("key", "value")
        await sockets.resolve("localhost")
        assert trio.socket.set_custom_hostname_resolver(None) is None

    with LocalCluster(1, 0, mode="threads") as cluster:
        trio.run(use, cluster)


def test_cluster_reports_a_descriptor_limit_that_is_too_low(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sockets, "raise_descriptor_limit", lambda requested: 1024)
    with pytest.raises(NodeStartError, match=r"15 nodes needs at least 1140 .* 1024.*ulimit"):
        LocalCluster(5, 2, mode="threads").start()
