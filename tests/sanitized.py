"""Run tests with a compiled core that checks every access to memory; a part of CI and `make soak`.

    python -m clustrio.tests.sanitized
    python -m clustrio.tests.sanitized --seed 7 tests/node/core

Builds the core with AddressSanitizer and UndefinedBehaviorSanitizer in a temporary directory, and
runs pytest with it; servers that the tests start use it, too. Any invalid access ends its process,
and the run fails with the report. Needs gcc.
"""

import os
import re
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

ROOT: Final = Path(__file__).parents[1]
#: The tests that run if the command line names none.
_DEFAULT_TESTS: Final = (
    "tests/node/core", "tests/fuzz/test_core.py", "tests/security",
    "tests/fuzz/test_lua_values.py", "tests/fuzz/test_byte_loops.py",
    "tests/fuzz/test_split_requests.py",
    "tests/node/formats/rdb/test_corruption.py", "tests/node/runtime/test_held_replies.py",
    "tests/node/runtime/test_threads.py", "tests/node/commands/test_edge_cases.py",
    "tests/differential/test_blocking.py", "tests/cluster/test_racing_queues.py",
    # This would take a minute.
    "--ignore=tests/node/core/test_expired_keys.py",
    # This measures Lua's memory usage.
    "--ignore=tests/security/test_script_memory.py",
    # This measures CPU time and resident memory, which the sanitizers inflate.
    "--ignore=tests/security/test_junk_floods.py",
    # These start many interpreters, but don't exercise the core.
    "--ignore=tests/node/core/test_core_selection.py", "--ignore=tests/security/test_tools.py",
)  # fmt: skip
_PYTEST_ARGS: Final = ("-m", "pytest", "-n", "2", "--dist", "worksteal")
_SANITIZER_FLAGS: Final = "-fsanitize=address,undefined"
#: Python runs this module whenever it starts.
_SITECUSTOMIZE_SOURCE: Final = """
import importlib.util, sys

class Finder:
    def find_spec(name, path, target=None):
        if name == "clustrio.node.core.compiled":
            return importlib.util.spec_from_file_location(name, {module!r})

sys.meta_path.insert(0, Finder)
"""
#: Makes a bytes object appear longer than its allocation, and has the core read it.
_DELIBERATE_OVERFLOW_SCRIPT: Final = """
import ctypes
from clustrio.node.core import checksum
text = bytes(range(100))
ctypes.c_ssize_t.from_address(id(text) + 2 * ctypes.sizeof(ctypes.c_ssize_t)).value = 200
checksum(text)
"""


def _gcc_library_path(name: str) -> str:
    found = subprocess.run(["gcc", f"-print-file-name={name}"], capture_output=True, text=True)
    return found.stdout.strip()


def _build_sanitized_core(directory: Path) -> Path:
    """Compile the core, and return the path of the module."""
    directory_options = ["--build-lib", str(directory), "--build-temp", str(directory)]
    subprocess.run(
        [sys.executable, "setup.py", "--quiet", "build_ext", *directory_options],
        cwd=ROOT,
        env={
            **os.environ,
            "CFLAGS": _SANITIZER_FLAGS,
            "LDFLAGS": _SANITIZER_FLAGS,
            "CLUSTRIO_OPTIMIZATION": "-O0 -g1",
        },
        check=True,
    )
    (module,) = directory.rglob("compiled*.so")
    return module


def _sanitizer_environment(directory: Path) -> dict[str, str]:
    # Python itself never frees some of its memory. Tests compare the memory of servers.
    options = f"log_path={directory}/report:allocator_may_return_null=1:quarantine_size_mb=8"
    return {
        **os.environ,
        "PYTHONPATH": f"{directory}/startup",
        "LD_PRELOAD": f"{_gcc_library_path('libasan.so')}:{_gcc_library_path('libubsan.so')}",
        "PYTHONMALLOC": "malloc",
        "ASAN_OPTIONS": f"detect_leaks=0:{options}",
        "UBSAN_OPTIONS": f"halt_on_error=1:print_stacktrace=1:log_path={directory}/report",
    }


def _take_reports(directory: Path) -> str:
    """Return and delete the reports that the sanitizers have written since the last call."""
    texts = []
    for path in directory.glob("report.*"):
        texts.append(path.read_text(errors="replace"))
        path.unlink()
    return "\n".join(texts)


def main() -> int:
    """Build the sanitized core, run the tests with it, and return the exit code."""
    with TemporaryDirectory() as name:
        directory = Path(name)
        module = _build_sanitized_core(directory)
        # The directory of the build looks like the package, so Python must not search it.
        (directory / "startup").mkdir()
        (directory / "startup/sitecustomize.py").write_text(
            _SITECUSTOMIZE_SOURCE.format(module=str(module))
        )
        environment = _sanitizer_environment(directory)

        def run(*args: str) -> int:
            return subprocess.run([sys.executable, *args], cwd=ROOT, env=environment).returncode

        run("-c", _DELIBERATE_OVERFLOW_SCRIPT)
        report = _take_reports(directory)
        if "heap-buffer-overflow" not in report or "checksum" not in report:
            print(f"the sanitizers do not notice a deliberate overflow: {report}")
            return 1
        if not re.search(r"checksum.*compiled\.c:\d+", report):
            print(f"the reports of the sanitizers have no line numbers: {report}")
            return 1
        # Only the arguments that name tests are paths.
        paths = () if any(map(os.path.exists, sys.argv[1:])) else _DEFAULT_TESTS
        code = run(*_PYTEST_ARGS, *sys.argv[1:], *paths)
        report = _take_reports(directory)
        print(report)
        return int(code != 0 or bool(report))


if __name__ == "__main__":
    sys.exit(main())
