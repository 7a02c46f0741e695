"""Rules that keep the operating system behind `node/platforms`."""

import ast
from collections.abc import Iterator
from typing import Final

from .imports import imports_of, is_module_or_submodule
from .sources import SourceFile, Violation, walk

#: The files and directories that may depend on the operating system.
_EXEMPT_PATHS: Final = (
    "node/platforms/",
    "tests/platforms/",
    "tests/support/platforms.py",
    "setup.py",
)
#: Modules that are missing on some systems.
_UNPORTABLE_MODULES: Final = (
    "fcntl", "grp", "pty", "pwd", "resource", "termios", "tty", "_winapi", "msvcrt", "winreg",
)  # fmt: skip
#: Only tests may use these: `select` differs between systems, and Linux users have no psutil.
_TEST_ONLY_MODULES: Final = ("psutil", "select")
_PLATFORM_DETECTION_NAMES: Final = ("os.name", "platform.system", "sys.platform")
#: Only tests may load a library, or ask whether Linux's fast path is in use.
_TEST_ONLY_PLATFORM_APIS: Final = (
    "ctypes.CDLL",
    "ctypes.WinDLL",
    "ctypes.cdll",
    "ctypes.windll",
    "clustrio.node.platforms.USES_LINUX_FEATURES",
)
#: Looking up an optional name in one of these modules is also a platform check.
_MODULES_WITH_OPTIONAL_NAMES: Final = ("mmap", "os", "select", "signal", "socket", "time")

#: `node/runtime` may only use the constants and the `_PURE_SYSTEM_APIS` names of these.
_SYSTEM_APIS: Final = (
    "concurrent", "glob", "multiprocessing", "os", "pathlib", "secrets", "selectors",
    "shutil", "signal", "socket", "subprocess", "tempfile", "threading", "time",
    "datetime.datetime.now", "io.FileIO", "io.open", "random.SystemRandom", "trio.to_thread",
    "open",
)  # fmt: skip
_PURE_SYSTEM_APIS: Final = (
    "os.environ", "os.fsdecode", "os.fsencode", "os.fspath", "os.sep", "os.strerror",
    "os.path.basename", "os.path.dirname", "os.path.isabs", "os.path.join",
    "os.path.normpath", "os.path.split", "os.path.splitext",
    "pathlib.PurePath", "signal.Signals", "socket.gaierror", "subprocess.TimeoutExpired",
)  # fmt: skip
#: The code that can run in a user's process, as opposed to that of a `clustrio` command.
_EMBEDDED_PATHS: Final = (
    "node/", "tools/cache/", "tools/chaos/", "tools/discovery/", "tools/local/", "tools/observe/",
    "tools/pytest_cluster/",
)  # fmt: skip
#: Where the path of the interpreter may be used. `process_info.py` only reports it.
_INTERPRETER_PATH_USERS: Final = (
    "node/platforms/children.py", "node/runtime/system/process_info.py", "tests/", "tools/dev/",
)  # fmt: skip
_THREAD_STARTERS: Final = ("Thread", "ThreadPoolExecutor", "start_new_thread", "start_thread_soon")


def _imported_names(source: SourceFile) -> dict[str, str]:
    """Return the absolute name of everything that a file imports, by its local name."""
    aliases = [
        (node, alias)
        for node in walk(source.tree)
        if isinstance(node, ast.Import | ast.ImportFrom)
        for alias in node.names
    ]
    names = {"open": "open"}
    for (node, alias), (_, name) in zip(aliases, imports_of(source, with_types=True), strict=True):
        if alias.asname or isinstance(node, ast.ImportFrom):
            names[alias.asname or alias.name] = name
        else:
            package = name.partition(".")[0]
            names[package] = package
    return names


def _import_uses(node: ast.AST, names: dict[str, str]) -> Iterator[tuple[int, str]]:
    """Yield the line and absolute name of each use of an import, except in annotations."""
    root = node
    attributes = list[str]()
    while isinstance(root, ast.Attribute):
        attributes.insert(0, root.attr)
        root = root.value
    if isinstance(root, ast.Name):
        if root.id in names and isinstance(root.ctx, ast.Load):
            yield root.lineno, ".".join([names[root.id], *attributes])
        return
    annotations = getattr(root, "annotation", None), getattr(root, "returns", None)
    for child in ast.iter_child_nodes(root):
        if child not in annotations:
            yield from _import_uses(child, names)


def _is_in_any_module(name: str, prefixes: tuple[str, ...]) -> bool:
    return any(is_module_or_submodule(name, prefix) for prefix in prefixes)


def _optional_name_lookups(source: SourceFile) -> Iterator[tuple[int, str]]:
    """Yield the calls that look up a name that may be missing from a system module."""
    for node in walk(source.tree):
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
            is_probe = (node.func.id, len(node.args)) in (("hasattr", 2), ("getattr", 3))
            if is_probe and ast.unparse(node.args[0]) in _MODULES_WITH_OPTIONAL_NAMES:
                yield node.lineno, ast.unparse(node)


def check_platform_dependencies(source: SourceFile) -> Iterator[Violation]:
    """Report code outside `node/platforms` that depends on the operating system."""
    if source.path.startswith(_EXEMPT_PATHS):
        return
    is_test = source.path.startswith("tests/")
    modules = _UNPORTABLE_MODULES if is_test else _UNPORTABLE_MODULES + _TEST_ONLY_MODULES
    names = (
        _PLATFORM_DETECTION_NAMES
        if is_test
        else _PLATFORM_DETECTION_NAMES + _TEST_ONLY_PLATFORM_APIS
    )
    found = [each for each in imports_of(source) if _is_in_any_module(each[1], modules)]
    found += _optional_name_lookups(source)
    # Searching the text first avoids a slow walk through most files.
    if any(word in source.text for word in ("platform", "os.name", "from os ", "ctypes")):
        uses = _import_uses(source.tree, _imported_names(source))
        found += [each for each in uses if _is_in_any_module(each[1], names)]
    location = "tests/support/platforms.py" if is_test else "node/platforms"
    for line, name in found:
        yield Violation(source.path, line, f"{name} depends on the platform: use {location}")


def check_thread_starts(source: SourceFile) -> Iterator[Violation]:
    """Report threads that would depend on the settings of a user's process."""
    if not source.path.startswith(_EMBEDDED_PATHS) or source.path == "node/platforms/threads.py":
        return
    for node in walk(source.tree):
        if isinstance(node, ast.Call):
            name = ast.unparse(node.func).rpartition(".")[2]
            if name in _THREAD_STARTERS:
                yield Violation(source.path, node.lineno, f"{name}: use platforms.threads instead")


def check_python_starts(source: SourceFile) -> Iterator[Violation]:
    """Report Python processes that could import modules from their working directory."""
    if source.path.startswith(_INTERPRETER_PATH_USERS) or "executable" not in source.text:
        return
    for line, name in _import_uses(source.tree, _imported_names(source)):
        if name == "sys.executable":
            yield Violation(source.path, line, f"{name}: use children.python_command instead")


def check_system_calls(source: SourceFile) -> Iterator[Violation]:
    """Report calls to the operating system in `node/runtime`, which would escape the simulator."""
    if not source.path.startswith("node/runtime/"):
        return
    for line, name in _import_uses(source.tree, _imported_names(source)):
        is_constant = name.rpartition(".")[2].isupper()
        if (
            _is_in_any_module(name, _SYSTEM_APIS)
            and not _is_in_any_module(name, _PURE_SYSTEM_APIS)
            and not is_constant
        ):
            yield Violation(source.path, line, f"{name} uses the system: call node/platforms")
