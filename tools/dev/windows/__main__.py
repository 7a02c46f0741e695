"""`make test-windows` installs the Windows wheel under Wine, and runs the examples and tests."""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from .. import REPOSITORY_ROOT
from ..release.building import run_command
from ..release.examples import PROGRAMS, run_readme_examples, write_wrapper_script
from ..release.windows import build_wheel_from_checkout
from .interpreter import install_python
from .results import Results, known_wine_failures
from .wine import Wine, running_wine, windows_path

_STARTED_AT_S: Final = time.monotonic()
_PYTEST_ARGS: Final = ("-m", "pytest")
_SMOKE_TEST_PATH: Final = "tests/test_smoke.py"


def _print_step(step: str) -> None:
    print(f"-- {step} (after {time.monotonic() - _STARTED_AT_S:.0f} s)", flush=True)


def _install_wheel(wine: Wine, home: Path, wheel: Path, environment: Path) -> None:
    """Install the wheel as a user would, with pip into a virtual environment."""
    create = ["-m", "venv", "--without-pip", "--system-site-packages", windows_path(environment)]
    run_command(wine.command(home / "python.exe", *create), environment.parent)
    # Without an index, this fails if the locked packages don't satisfy the requirements.
    install = ["-m", "pip", "install", "--no-index", "--no-compile", windows_path(wheel)]
    run_command(wine.command(environment / "Scripts/python.exe", *install), environment)


def _run_examples(wine: Wine, environment: Path) -> bool:
    """Run the README's examples. They need a POSIX shell, which calls the Windows programs."""
    for name in PROGRAMS:
        command = wine.command(environment / f"Scripts/{name}.exe")
        write_wrapper_script(environment / "bin" / name, command)
    return run_readme_examples(environment / "bin")


def _copy_tests_into_package(package: Path) -> None:
    """Copy the files that the wheel doesn't contain, since the tests are part of the package."""
    git = ["git", "-c", "safe.directory=*"]
    listing = [*git, "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.check_output(listing, cwd=REPOSITORY_ROOT, text=True).split("\0"):
        if (REPOSITORY_ROOT / name).is_file() and not (package / name).exists():
            (package / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(REPOSITORY_ROOT / name, package / name)


def _run_tests(wine: Wine, environment: Path, arguments: Sequence[str]) -> Results:
    package = environment / "Lib/site-packages/clustrio"
    report = environment / "report.xml"
    _copy_tests_into_package(package)
    reporting = [f"--junit-xml={windows_path(report)}", "--override-ini=junit_family=xunit1"]
    command = wine.command(
        environment / "Scripts/python.exe", *_PYTEST_ARGS, *reporting, *arguments
    )
    code = subprocess.call(command, cwd=package)
    if code not in (0, 1) or not report.exists():
        raise SystemExit(f"pytest didn't finish: its exit code is {code}")
    return Results.from_junit_report(report.read_text(encoding="utf-8"), known_wine_failures())


def _count_posix_tests(arguments: Sequence[str]) -> int:
    """Count the quick `posix` tests. Windows can't, because it doesn't import their modules."""
    listing = [
        sys.executable,
        *_PYTEST_ARGS,
        "--collect-only",
        *arguments,
        "-m",
        "posix and not slow",
    ]
    done = subprocess.run(
        listing, cwd=REPOSITORY_ROOT, stdout=subprocess.PIPE, text=True, check=False
    )
    return sum("::" in line for line in done.stdout.splitlines())


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=f"python -m {__package__}", description=__doc__)
    parser.add_argument("--smoke", action="store_true", help=f"only run {_SMOKE_TEST_PATH}")
    parser.add_argument("--no-examples", action="store_true", help="don't run the examples")
    parser.add_argument("--wheel", type=Path, help="test this wheel instead of building one")
    parser.add_argument("--level", type=int, default=2, help="the core's optimization level")
    parser.add_argument("pytest", nargs="*", help="arguments for pytest, after --")
    return parser.parse_args()


def _run_and_summarize(options: argparse.Namespace, wine: Wine, environment: Path) -> bool:
    """Run the tests, print a summary, and return whether they passed."""
    summary = []
    examples_pass = True
    if options.smoke:
        _print_step("running the smoke test")
        arguments = [_SMOKE_TEST_PATH, "--durations=0", "--durations-min=1"]
    else:
        if not options.no_examples:
            _print_step("running the README's examples")
            examples_pass = _run_examples(wine, environment)
            summary.append(f"the README's examples {'passed' if examples_pass else 'FAILED'}")
        _print_step("running the quick tests")
        arguments = ["-m", "not slow", "-n", str(os.cpu_count()), "--dist", "worksteal"]
    results = _run_tests(wine, environment, [*arguments, *options.pytest])
    summary += results.summary_lines()
    if not options.smoke:
        summary.append(f"{_count_posix_tests(options.pytest):6} are marked posix, and didn't run")
    _print_step("results under Wine")
    print(*summary, sep="\n")
    return examples_pass and not results.failures_not_due_to_wine


def main() -> int:
    """Set everything up and run the tests. Return 1 if a test fails and Wine isn't to blame."""
    options = _parse_arguments()
    # Stop Wine after SIGTERM, too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with TemporaryDirectory(prefix="clustrio-wine-") as name, ThreadPoolExecutor() as pool:
        work = Path(name)
        environment = Path(name, "venv")
        _print_step("setting up Python for Windows and the wheel")
        building = (
            None
            if options.wheel
            else pool.submit(build_wheel_from_checkout, work / "dist", options.level)
        )
        home = install_python()
        # Start Wine after the build, or its server might exit for lack of programs.
        wheel = building.result() if building else options.wheel.resolve()
        _print_step("setting up Wine")
        with running_wine(work, [environment / "Scripts", home, home / "Library/bin"]) as wine:
            _print_step(f"installing {wheel.name}")
            _install_wheel(wine, home, wheel, environment)
            return 0 if _run_and_summarize(options, wine, environment) else 1


if __name__ == "__main__":
    sys.exit(main())
