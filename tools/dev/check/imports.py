"""Import rules: layers, cycles, and which code may perform I/O."""

import ast
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from graphlib import CycleError, TopologicalSorter
from pathlib import PurePosixPath
from typing import Final

from .sources import SourceFile, Violation, walk

#: The layers from bottom to top. A module may only import from its own layer or a lower one, even
#: for type checking. The longest matching path determines a module's layer.
_PATHS_BY_LAYER: Final = (
    ("slots",),
    ("gossip/protocol",),
    ("gossip/model",),
    ("gossip/actions",),
    ("gossip/membership",),
    ("gossip/failure_detection",),
    ("gossip/elections",),
    ("gossip/ownership",),
    ("gossip/serving",),
    ("gossip/heartbeats",),
    ("gossip",),
    # These only depend on `slots` and `gossip`, so that they can run without a node.
    ("node/planner/rules",),
    ("node/durable/raft", "node/planner/protocol"),
    (
        "node/callbacks",
        "node/errors",
        "node/protocol_events",
        "node/safeguards",
        "node/version",
        "node/values",
    ),
    ("node/config", "node/resp"),
    ("node/core/state", "node/core/waiters"),
    ("node/core/call",),
    ("node/core/store",),
    ("node/core/types",),
    ("node/core/loop",),
    ("node/core",),
    ("node/data",),
    ("node/formats",),
    ("node/dispatch",),
    ("node/cluster_client", "node/features", "node/memory", "node/scripting"),
    ("node/persistence",),
    ("node/replication",),
    ("node/durable",),
    ("node/cluster",),
    ("node/migration",),
    ("node/planner", "node/cluster_mode"),
    ("node/info",),
    ("node/http", "node/extensions"),
    ("extension",),
    ("node/modules", "node/commands"),
    ("node/machine", "node/settings", "node"),
    ("node/platforms",),
    ("node/runtime/system",),
    ("node/runtime/clients",),
    ("node/runtime/persistence",),
    ("node/runtime/replication",),
    ("node/runtime/cluster",),
    ("node/runtime/migration",),
    ("node/runtime/extensions", "node/runtime/http", "node/runtime/forwarding"),
    ("node/runtime", "node/__main__"),
    ("tools/common",),
    ("tools/observe",),
    ("tools/discovery",),
    ("tools/admin",),
    ("tools/local",),
    ("tools/cli", "tools/cache"),
    ("tools/browse",),
    ("tools/chaos",),
    ("tools",),
    ("tools/dev",),
    ("tests",),
)
LAYER_BY_PATH: Final[Mapping[str, int]] = {
    place: number for number, places in enumerate(_PATHS_BY_LAYER) for place in places
}
#: Up to this layer, code must not wait, read clocks, use randomness or access files and sockets.
HIGHEST_IO_FREE_LAYER: Final = LAYER_BY_PATH["node/machine"]
IMPURE_MODULES: Final[Mapping[str, str]] = {
    "asyncio": "trio, in node/runtime/",
    "datetime": "`now` in integer milliseconds, handed in",
    "io": "bytes, handed in and out",
    "logging": "an event, or the log that the machine was given",
    "multiprocessing": "node/runtime/",
    "os": "node/runtime/ for the disk, a handed-in generator for randomness",
    "pathlib": "node/runtime/ for the disk",
    "random": "a seeded generator, handed in",
    "secrets": "a seeded generator, handed in",
    "select": "node/runtime/",
    "selectors": "node/runtime/",
    "signal": "node/runtime/",
    "socket": "bytes, handed in and out",
    "ssl": "node/runtime/",
    "subprocess": "node/runtime/",
    "threading": "plain calls: one task owns the state",
    "time": "`now` in integer milliseconds, handed in",
    "trio": "node/runtime/",
    "uuid": "a seeded generator, handed in",
}
#: These files read the environment and the disk once, to choose the compiled or pure-Python core.
_CORE_SELECTION_FILES: Final = ("node/core/__init__.py", "node/core/inputs.py")
#: Allowed because it never blocks, and several nodes can run in threads of one process.
_THREAD_LOCAL_IMPORT: Final = "threading.local"
#: Allowed because it only works on memory.
_BYTES_IO_IMPORT: Final = "io.BytesIO"
#: For speed, `core/types` may import these functions from the selected core.
_CORE_IMPORTS_ALLOWED_IN_TYPES: Final = (
    "clustrio.node.core.register_histogram",
    "clustrio.node.core.merge_registers",
    "clustrio.node.core.store_registers",
)
_TESTS_PACKAGE: Final = "clustrio.tests"
_TEST_SUPPORT_PACKAGE: Final = "clustrio.tests.support"
_BENCHMARKS_PACKAGE: Final = "clustrio.tools.dev.bench"
_ALLOWED_ROOT_FILES: Final = frozenset({"__init__.py", "__main__.py", "setup.py"})
_BUILT_IN_EXTENSIONS_DIRECTORY: Final = "node/modules/"
_DOTS_MAX: Final = 4
#: These use absolute imports for the rest of the project.
_UNSHIPPED_DIRECTORIES: Final = ("tests/", "tools/dev/")


def layer_of(parts: Sequence[str]) -> int | None:
    """Return the layer of a module, given the parts of its path."""
    for depth in (3, 2, 1):
        layer = LAYER_BY_PATH.get("/".join(parts[:depth]))
        if layer is not None:
            return layer
    return None


def _layer_of_source(source: SourceFile) -> int | None:
    return layer_of(PurePosixPath(source.path).with_suffix("").parts)


def _nodes_outside_type_checking(tree: ast.AST) -> Iterator[ast.AST]:
    """Yield all AST nodes except those under `if TYPE_CHECKING:`."""
    for child in ast.iter_child_nodes(tree):
        if isinstance(child, ast.If) and "TYPE_CHECKING" in ast.dump(child.test):
            for other in child.orelse:
                yield other
                yield from _nodes_outside_type_checking(other)
            continue
        yield child
        yield from _nodes_outside_type_checking(child)


@cache
def imports_of(source: SourceFile, *, with_types: bool = False) -> Sequence[tuple[int, str]]:
    """Return the line and absolute name of each import.

    Imports under `if TYPE_CHECKING:` are only included if `with_types` is true.
    """
    package = ["clustrio", *PurePosixPath(source.path).parent.parts]
    found = []
    for node in walk(source.tree) if with_types else _nodes_outside_type_checking(source.tree):
        if isinstance(node, ast.Import):
            found += [(node.lineno, alias.name) for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            base = package[: len(package) - node.level + 1] if node.level else []
            module = ".".join([*base, *([node.module] if node.module else [])])
            found += [(node.lineno, f"{module}.{alias.name}") for alias in node.names]
    return found


def is_module_or_submodule(name: str, banned: str) -> bool:
    return name == banned or name.startswith(banned + ".")


def check_layers(source: SourceFile) -> Iterator[Violation]:
    """Report imports from a higher layer."""
    own = _layer_of_source(source)
    for line, name in imports_of(source, with_types=True):
        parts = name.split(".")
        if own is None or parts[0] != "clustrio" or len(parts) < 2:
            continue
        other = layer_of(parts[1:])
        if other is not None and other > own and name not in _CORE_IMPORTS_ALLOWED_IN_TYPES:
            yield Violation(
                source.path, line, f"imports {name}, which lies above: imports point only down"
            )


def check_import_cycles(sources: Sequence[SourceFile]) -> Iterator[Violation]:
    """Report import cycles between modules or between sibling directories."""
    # The root package only re-exports names.
    by_name = {
        _module_name(source.path): source for source in sources if source.path != "__init__.py"
    }
    modules = defaultdict[str, set[str]](set)
    directories = defaultdict[str, set[str]](set)
    for name, source in by_name.items():
        for _, imported in imports_of(source, with_types=True):
            other = by_name.get(imported) or by_name.get(imported.rpartition(".")[0])
            if other is not None and other is not source:
                modules[source.path].add(other.path)
                if (pair := _sibling_directories(source, other)) and not name.startswith(
                    _TESTS_PACKAGE
                ):
                    directories[pair[0]].add(pair[1])
    for edges in (modules, directories):
        try:
            TopologicalSorter(edges).prepare()
        except CycleError as error:
            cycle = error.args[1]
            yield Violation(cycle[0], 1, f"imports itself: {' <- '.join(cycle)}: cut the circle")
            return


def _sibling_directories(one: SourceFile, other: SourceFile) -> tuple[str, str] | None:
    """Return the directories where two paths diverge, unless they are at the top level."""
    directories = (PurePosixPath(each.path).parents[-2::-1] for each in (one, other))
    for depth, (own, foreign) in enumerate(zip(*directories, strict=False)):
        if own != foreign:
            return (str(own), str(foreign)) if depth else None
    return None


def _module_name(path: str) -> str:
    return ".".join(["clustrio", *PurePosixPath(path).with_suffix("").parts]).removesuffix(
        ".__init__"
    )


def check_purity(source: SourceFile) -> Iterator[Violation]:
    """Report uses of clocks, randomness, files or sockets below `node/runtime/`."""
    if (layer := _layer_of_source(source)) is None or layer > HIGHEST_IO_FREE_LAYER:
        return
    for line, name in imports_of(source):
        for banned, instead in IMPURE_MODULES.items():
            is_allowed = (
                name in (_THREAD_LOCAL_IMPORT, _BYTES_IO_IMPORT)
                or source.path in _CORE_SELECTION_FILES
            )
            if is_module_or_submodule(name, banned) and not is_allowed:
                yield Violation(source.path, line, f"imports {banned} in a pure package: {instead}")


def check_built_in_extension_imports(source: SourceFile) -> Iterator[Violation]:
    """Restrict built-in extensions to importing `clustrio.extension` and each other."""
    if not source.path.startswith(_BUILT_IN_EXTENSIONS_DIRECTORY):
        return
    for line, name in imports_of(source, with_types=True):
        is_allowed = name.startswith(("clustrio.extension.", "clustrio.node.modules."))
        if is_module_or_submodule(name, "clustrio") and not is_allowed:
            yield Violation(
                source.path, line, f"imports {name}: use clustrio.extension, or improve it"
            )


def check_imports_between_tests(source: SourceFile) -> Iterator[Violation]:
    """Report imports from another test directory, a file of scenarios or an unrelated benchmark."""
    if not source.path.startswith("tests/"):
        return
    path = PurePosixPath(source.path)
    package = ".".join(["clustrio", *path.parent.parts])
    for line, name in imports_of(source, with_types=True):
        # The name is either a module of the package, or is defined in one.
        is_local = package in (name.rsplit(".", 1)[0], name.rsplit(".", 2)[0])
        is_shared = is_module_or_submodule(name, _TEST_SUPPORT_PACKAGE)
        if is_module_or_submodule(name, _TESTS_PACKAGE) and not (is_local or is_shared):
            yield Violation(source.path, line, f"imports {name}: move it to tests/support/")
        elif is_module_or_submodule(name, _BENCHMARKS_PACKAGE) and not path.match("bench/*.py"):
            yield Violation(source.path, line, f"imports {name}: move it to tools/dev/workloads/")
        elif name.startswith("clustrio.tests.sim.cluster.test_"):
            yield Violation(source.path, line, f"imports {name}: move it to steps.py")


def check_relative_imports(source: SourceFile) -> Iterator[Violation]:
    """Report relative imports that have too many dots, or that lead out of unshipped code."""
    dots_max = _DOTS_MAX
    for directory in _UNSHIPPED_DIRECTORIES:
        if source.path.startswith(directory):
            dots_max = min(dots_max, 1 + source.path.removeprefix(directory).count("/"))
    for node in walk(source.tree):
        if isinstance(node, ast.ImportFrom) and node.level > dots_max:
            problem = f"a relative import with {node.level} dots: import from `clustrio` instead"
            yield Violation(source.path, node.lineno, problem)


def check_root_modules(source: SourceFile) -> Iterator[Violation]:
    """Report modules in the repository root."""
    if "/" not in source.path and source.path not in _ALLOWED_ROOT_FILES:
        yield Violation(source.path, 1, "a module at the root: move it into a package")
