"""The Python names, and the fixtures and options of the pytest plugin."""

import ast
import inspect
import re
from collections.abc import Iterator
from functools import cached_property
from pkgutil import resolve_name
from textwrap import dedent
from types import SimpleNamespace
from typing import Any, Final

from clustrio import _MODULE_BY_EXPORT
from clustrio.tools.common.maturity import Maturity, maturity_of

from . import Entry

#: The classes of the objects that exported names return. Users don't import or instantiate them.
RETURNED_CLASSES: Final = (
    "clustrio.tools.local.node.Node",
    "clustrio.tools.local.views.NodeViewsSnapshot",
    "clustrio.tools.local.clients.TrioClient",
    "clustrio.tools.local.sentinel.SentinelNode",
    "clustrio.tools.cache.functions.function.Cached",
    "clustrio.tools.cache.functions.blocking.BlockingCached",
    "clustrio.tools.cache.cache.BlockingCache",
    "clustrio.tools.cache.functions.policy.AdvancedCacheOptions",
    "clustrio.tools.cache.functions.policy.Stats",
    "clustrio.tools.cache.coordination.leaderboards.Counter",
    "clustrio.tools.cache.coordination.leaderboards.Leaderboard",
    "clustrio.tools.cache.coordination.leaderboards.LeaderboardEntry",
    "clustrio.tools.cache.coordination.rate_limits.RateLimit",
    "clustrio.tools.cache.coordination.rate_limits.RateLimitResult",
    "clustrio.tools.cache.backends.django_lock.DjangoLock",
)
#: Exported classes that only Clustrio instantiates, so their constructors are private.
CLASSES_WITH_PRIVATE_INIT: Final = frozenset(
    {"Budget", "Call", "Fault", "FlaskCache", "Key", "PortInUseError"}
)
_CLUSTER_PARTS_PREFIX: Final = "clustrio.tools.local.cluster_"
_FACTORIES_MODULE: Final = "clustrio.tools.pytest_cluster.factories"
_PUBLIC_SPECIAL_METHODS: Final = frozenset(
    {"__aenter__", "__bool__", "__call__", "__enter__", "__init_subclass__", "__iter__"}
)
#: Matches a `#:` comment, and the name of the attribute below it.
_COMMENTED_ATTRIBUTE_PATTERN: Final = re.compile(r"((?:^ +#:.*\n)+) +(?:self\.)?(\w+)", re.M)
#: Matches a parameter's paragraph in a docstring.
_PARAMETER_DOC_PATTERN: Final = re.compile(r"^(\w+): (.*(?:\n +.*)*)", re.M)


def python_entries() -> Iterator[Entry]:
    """Yield the exported names and returned classes of the Core packages, with their members."""
    names = [
        f"clustrio.{name}"
        for name, module in _MODULE_BY_EXPORT.items()
        if _is_in_core_package(module)
    ]
    names += [
        f"clustrio.factories.{name}"
        for name, value in inspect.getmembers(resolve_name(_FACTORIES_MODULE), inspect.isfunction)
        if value.__module__ == _FACTORIES_MODULE and not name.startswith("_")
    ]
    for name in names:
        value = resolve_name(name.replace(".", ":", 1))
        if inspect.isclass(value):
            has_public_init = value.__name__ not in CLASSES_WITH_PRIVATE_INIT
            yield from _class_entries("python", name, value, has_public_init=has_public_init)
        elif inspect.isfunction(value):
            yield Entry("python", name, "", _signature(value), value.__doc__)
        else:
            yield Entry("python", name)
    for path in filter(_is_in_core_package, RETURNED_CLASSES):
        cls = resolve_name(path)
        yield from _class_entries("object", cls.__name__, cls, has_public_init=False)


def _is_in_core_package(path: str) -> bool:
    return maturity_of(f"package {path}") is Maturity.CORE


def _class_entries(kind: str, name: str, cls: type, *, has_public_init: bool) -> Iterator[Entry]:
    """Yield a class, its fields, and the methods and attributes that are documented."""
    bases = [
        base.__name__
        for base in cls.__mro__[1:]
        if issubclass(base, Exception)
        and (base.__module__ == "builtins" or base.__name__ in _MODULE_BY_EXPORT)
    ]
    yield Entry(kind, name, "", f"extends {', '.join(bases)}" if bases else "", cls.__doc__)
    if maturity_of(f"{kind} {name}") is not Maturity.CORE:
        return
    # Users only know `LocalCluster`, not the classes that implement its parts.
    parts = [
        each
        for each in cls.__mro__[::-1]
        if each is cls or each.__module__.startswith(_CLUSTER_PARTS_PREFIX)
    ]
    members = {member: value for each in parts for member, value in vars(each).items()}
    init = members.get("__init__")
    if has_public_init and inspect.isfunction(init):
        yield from _constructor_entries(kind, name, init)
    for member, value in members.items():
        value = getattr(value, "__func__", value)
        is_property = isinstance(value, property | cached_property)
        if (is_property or inspect.isfunction(value)) and (
            member in _PUBLIC_SPECIAL_METHODS or (value.__doc__ and not member.startswith("_"))
        ):
            detail = "" if is_property else _signature(value)
            yield Entry(kind, name, member, detail, value.__doc__)
    if issubclass(cls, Exception):
        # `inspect` can't find the source of these classes, whose `__module__` is the public one.
        source = dedent(inspect.getsource(init)) if init else ""
    else:
        source = "".join(map(inspect.getsource, parts))
    comments = {member: text for text, member in _COMMENTED_ATTRIBUTE_PATTERN.findall(source)}
    fields = [
        ast.unparse(statement.target)
        for definition in ast.parse(source).body
        for statement in ast.iter_child_nodes(definition)
        if isinstance(statement, ast.AnnAssign)
    ]
    for member in {*fields, *comments}:
        if not member.startswith("_"):
            yield Entry(kind, name, member, doc=comments.get(member))


def _constructor_entries(kind: str, name: str, init: Any) -> Iterator[Entry]:
    """Yield a constructor, and a separate entry for each parameter that isn't Core."""
    separate = set()
    for parameter, doc in _PARAMETER_DOC_PATTERN.findall(inspect.cleandoc(init.__doc__ or "")):
        entry = Entry(kind, f"{name}({parameter}=...)", doc=doc)
        if maturity_of(entry.full_name) is not Maturity.CORE:
            separate.add(parameter)
            yield entry
    yield Entry(kind, name, "__init__", _signature(init, without=frozenset(separate)))


def _signature(function: Any, without: frozenset[str] = frozenset()) -> str:
    """Format a function's parameters, without their annotations."""
    parameters = [
        each.replace(annotation=each.empty, default=_comparable_default(each.default))
        for name, each in inspect.signature(function).parameters.items()
        if name not in {"self", "cls", *without}
    ]
    text = str(inspect.Signature(parameters)).replace("=Ellipsis", "=...")
    return f"{text} async" if inspect.iscoroutinefunction(function) else text


def _comparable_default(value: object) -> object:
    """Replace a default value whose repr may depend on the machine with an ellipsis."""
    is_literal = value is None or value == () or isinstance(value, str | int | float)
    return value if is_literal or value is inspect.Parameter.empty else ...


def pytest_entries() -> Iterator[Entry]:
    """Yield the fixtures, options and ini keys that the plugin registers."""
    import pytest
    from _pytest.fixtures import getfixturemarker

    from clustrio.tools.pytest_cluster import plugin

    parser = pytest.Parser(_ispytest=True)
    config: Any = SimpleNamespace(pluginmanager=pytest.PytestPluginManager())
    plugin.pytest_addoption(parser)
    plugin.register_async_fixtures(config)
    for module in (plugin, *config.pluginmanager.get_plugins()):
        for name, value in vars(module).items():
            if not name.startswith("_") and (marker := getfixturemarker(value)):
                yield Entry("pytest-fixture", name, "", f"scope={marker.scope}", value.__doc__)
    for option in parser.getgroup("clustrio").options:
        doc = option.attrs().get("help")
        yield from (Entry("pytest-option", name, doc=doc) for name in option.names())
    for name, (_, _, default) in parser._inidict.items():
        yield Entry("pytest-ini", name, "", f"default={default!r}")
