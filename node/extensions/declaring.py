"""Registration of extension commands.

The commands of the built-in modules are registered from `commands.tsv`, which is generated from
their declarations. A module is imported lazily, when one of its commands is first called or a value
of one of its types is first read.
"""

from collections.abc import Callable, Sequence
from functools import cache
from pkgutil import get_data
from typing import Any, Final

from attrs import astuple, frozen

from ...slots.keyspec import KeySpec, key_range_spec, keynum_spec, single_key_spec
from ..data.module_types import register_lazy_type, unregister_lazy_type
from ..dispatch import registry
from ..dispatch.acl.catalog import catalog
from ..dispatch.gate import Gate
from ..dispatch.parts import NodeParts
from ..dispatch.registry import CommandFunction
from ..dispatch.session import Session
from ..resp.encoder import Resp2
from ..version import REDIS_VERSION_NUMBER
from .running import THREAD_STATE
from .watching import MODULE_IMPORTERS, KeyChangeWatchers

COMMAND_TABLE_FILE: Final = "commands.tsv"
#: The COMMAND DOCS group of all extension commands, as in Redis.
EXTENSION_COMMAND_GROUP: Final = "module"
_MODULES_PACKAGE: Final = "clustrio.node.modules"
#: The ACL categories of Redis 8, by command prefix or module name.
_ACL_CATEGORY_BY_PREFIX: Final = {
    "_ft": "search",
    "_ts": "timeseries",
    "arrays": "array",
    "bf": "bloom",
    "cf": "cuckoo",
    "ft": "search",
    "ts": "timeseries",
}

#: The name and version of the Redis module that each built-in module replaces: clients look for
#: them in MODULE LIST.
_REDIS_MODULE_NAME_AND_VERSION: Final = {
    "bloom": ("bf", REDIS_VERSION_NUMBER),
    "json": ("ReJSON", REDIS_VERSION_NUMBER),
    "search": ("search", REDIS_VERSION_NUMBER),
    "time_series": ("timeseries", REDIS_VERSION_NUMBER),
    "vector_sets": ("vectorset", 1),
}


class ExtensionError(Exception):
    """An extension can't be loaded."""


@frozen
class CommandDeclaration:
    """The description of an extension command, as reported by COMMAND."""

    #: The name and the arguments, in the notation of `dispatch/argument_syntax.py`.
    syntax: str
    flags: str
    arity: int
    #: The key positions: `1` is the first argument, `1:-1:3` is every third argument from the first
    #: to the last, and `#2` means that the second argument is the number of keys.
    key_positions: str
    complexity: str
    summary: str

    @property
    def name(self) -> str:
        return self.syntax.partition(" ")[0]

    def tsv_row(self) -> list[str]:
        """Return this command's row in `commands.tsv`."""
        return [*map(str, astuple(self))]

    def key_specs(self) -> Sequence[KeySpec]:
        """Convert `key_positions` to key specs. Only the first spec's keys can be written."""
        is_write = "write" in self.flags.split()
        specs: list[KeySpec] = []
        for position in self.key_positions.split():
            access = ("RO", "ACCESS") if specs or not is_write else ("RW", "ACCESS", "UPDATE")
            if position.startswith("#"):
                specs.append(keynum_spec(int(position[1:]), *access))
            elif ":" in position:
                first, last, step = map(int, position.split(":"))
                specs.append(key_range_spec(first, *access, last=last, step=step))
            else:
                specs.append(single_key_spec(int(position), *access))
        return specs


#: The declarations and functions of all commands whose code has been imported, by name.
LOADED_EXTENSION_COMMANDS: Final[dict[str, tuple[CommandDeclaration, CommandFunction]]] = {}
#: The module that provides each command and each type in `commands.tsv`.
_MODULE_BY_COMMAND: Final[dict[str, str]] = {}
_MODULE_BY_TYPE: Final[dict[str, str]] = {}
_COMMANDS_BY_MODULE: Final[dict[str, set[str]]] = {}


def declare_command(declaration: CommandDeclaration, run: CommandFunction) -> None:
    """Declare a command, or provide the implementation of a command in `commands.tsv`."""
    name = declaration.name
    if name in LOADED_EXTENSION_COMMANDS or (
        name not in _MODULE_BY_COMMAND and registry.is_declared(name)
    ):
        raise ExtensionError(f"the command {name} already exists")
    LOADED_EXTENSION_COMMANDS[name] = (declaration, run)
    if name not in _MODULE_BY_COMMAND:
        _register_command(declaration, run)
        catalog.cache_clear()


def declared_flags(name: bytes) -> list[str]:
    """Return the flags that a loaded extension has declared for a command, if any."""
    found = LOADED_EXTENSION_COMMANDS.get(name.upper().decode("latin-1"))
    return [] if found is None else found[0].flags.split()


def _register_command(declaration: CommandDeclaration, run: CommandFunction) -> None:
    prefix, dot, _ = declaration.name.lower().partition(".")
    module = _MODULE_BY_COMMAND.get(declaration.name, "")
    category = (
        _ACL_CATEGORY_BY_PREFIX.get(prefix, prefix)
        if dot
        else _ACL_CATEGORY_BY_PREFIX.get(module, "")
    )
    if category:
        registry.add_acl_category(category)
    run.__doc__ = declaration.summary
    flags = declaration.flags.split()
    registry.since("1.0.0", declaration.complexity)(run)
    registry.command(
        declaration.syntax,
        " ".join(flag for flag in flags if "@" not in flag),
        declaration.key_specs(),
        group=EXTENSION_COMMAND_GROUP,
        arity=declaration.arity,
        categories=" ".join([category, *(flag.replace("@", "") for flag in flags if "@" in flag)]),
    )(run)


# --- the built-in modules ------------------------------------------------------------------------


def _declare_builtin_modules() -> None:
    """Declare the commands and types of the built-in modules, without importing their code."""
    data = get_data(__package__, COMMAND_TABLE_FILE)
    assert data is not None, "the import system can only read modules"
    module = ""
    for line in data.decode().splitlines():
        first, *rest = line.split("\t")
        if first:
            module = first
            for name in rest:
                _MODULE_BY_TYPE[name] = module
                register_lazy_type(name, _make_module_importer(module))
            continue
        syntax, flags, arity, keys, complexity, summary = rest
        declaration = CommandDeclaration(syntax, flags, int(arity), keys, complexity, summary)
        _MODULE_BY_COMMAND[declaration.name] = module
        _COMMANDS_BY_MODULE.setdefault(module, set()).add(declaration.name)
        _register_command(declaration, _make_importing_stub(module, declaration.name))
        MODULE_IMPORTERS[declaration.name.encode()] = _make_module_importer(module)


def _make_module_importer(module: str) -> Callable[[], object]:
    return lambda: THREAD_STATE.import_module(f"{_MODULES_PACKAGE}.{module}")


def _make_importing_stub(module: str, name: str) -> CommandFunction:
    """Return a stub that imports the module when the command is first called on a node."""

    def run(session: Session, args: list[bytes], parts: NodeParts) -> bytes:
        _make_module_importer(module)()
        parts[KeyChangeWatchers].attach_new_callbacks()
        commands = parts[Gate].commands_by_original_name
        for each, owner in _MODULE_BY_COMMAND.items():
            command = commands.get(each.encode())
            if owner == module and command is not None:
                command.function = parts.bind(LOADED_EXTENSION_COMMANDS[each][1], 2)
        return commands[name.encode()].function(session, args)

    return run


def encode_module_list(encoder: Resp2) -> bytes:
    """Return the reply to MODULE LIST. It is cached, because most clients start with HELLO."""
    return _encode_entries(encoder, _present_modules())


def _present_modules() -> tuple[str, ...]:
    return tuple(
        module
        for module in _REDIS_MODULE_NAME_AND_VERSION
        if any(map(registry.is_declared, _COMMANDS_BY_MODULE.get(module, ())))
    )


def _entries_of(modules: tuple[str, ...]) -> list[dict[str, Any]]:
    return [
        {"name": redis_name, "ver": version, "path": "", "args": []}
        for redis_name, version in map(_REDIS_MODULE_NAME_AND_VERSION.__getitem__, modules)
    ]


@cache
def _encode_entries(encoder: Resp2, modules: tuple[str, ...]) -> bytes:
    return encoder.encode(_entries_of(modules))


def modules_info_section() -> list[tuple[str, str]]:
    """Return the module list for INFO, where every line has the same field name."""
    return _info_section_of(_present_modules())


@cache
def _info_section_of(modules: tuple[str, ...]) -> list[tuple[str, str]]:
    lines = [
        f"name={each['name']},ver={each['ver']},api=1,filters=0" for each in _entries_of(modules)
    ]
    lists = ",usedby=[],using=[],options=[]"
    return [("module", f"{lists}\r\nmodule:".join(lines) + lists)] if lines else []


def _commands_of_module(module: str) -> list[str]:
    """Return the commands of a built-in module. Raise ExtensionError if the name is unknown."""
    names = [name for name, owner in _MODULE_BY_COMMAND.items() if owner == module]
    if not names:
        known = ", ".join(sorted(set(_MODULE_BY_COMMAND.values())))
        raise ExtensionError(f"there is no built-in module {module!r}; available: {known}")
    return names


def preload_module(module: str) -> None:
    """Import a built-in module now, so that its first command doesn't have to wait."""
    _commands_of_module(module)
    _make_module_importer(module)()


def disable_module(module: str) -> None:
    """Disable a built-in module. Raise ExtensionError if the name is unknown."""
    names = _commands_of_module(module)
    registry.replace_command_table(
        {name: spec for name, spec in registry.declared_commands().items() if name not in names}
    )
    for name in names:
        MODULE_IMPORTERS.pop(name.encode(), None)
    for name, owner in _MODULE_BY_TYPE.items():
        if owner == module:
            unregister_lazy_type(name)


# This runs at import time, so it runs only once even if several threads start nodes.
_declare_builtin_modules()
