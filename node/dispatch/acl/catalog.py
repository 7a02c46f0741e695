"""The commands that ACL rules can refer to, and the commands in each category.

Naming a container command, directly or via a category, includes its subcommands. Rules always use a
command's original name, regardless of `rename-command`.
"""

from collections.abc import Sequence
from functools import lru_cache

from attrs import frozen

from ..registry import ACL_CATEGORIES, CommandSpec, declared_commands, walk_specs
from .access import (
    CHANNEL_TRAITS,
    READ_WRITE,
    KeyAccess,
    sufficient_key_access,
    uniform_key_access_by_command,
    uses_selected_database,
)


@frozen(eq=False)
class CommandCatalog:
    """An index of all commands by full name (`get`, `config|set`)."""

    #: Name -> the command itself and its subcommands.
    self_and_subcommands_by_name: dict[str, frozenset[str]]
    #: Commands with subcommands.
    container_commands: frozenset[str]
    #: Category -> the commands that a rule includes, with all their subcommands.
    categories: dict[str, frozenset[str]]
    #: Category -> the commands that ACL CAT lists.
    acl_cat_listing: dict[str, tuple[str, ...]]
    names: frozenset[str]
    #: Commands that can have keys as arguments.
    commands_with_keys: frozenset[str]
    #: Commands that can have channels as arguments.
    commands_with_channels: frozenset[str]
    #: Commands that use the selected database.
    commands_using_selected_db: frozenset[str]
    #: Commands that use a database, whether selected or named.
    commands_using_a_database: frozenset[str]
    #: The access that a command requires, if it's the same for all of its keys.
    uniform_key_access: dict[str, KeyAccess]
    #: The commands whose keys the core can check, by `sufficient_key_access`.
    commands_by_sufficient_access: dict[KeyAccess, frozenset[str]]

    def full_name_or_none(self, name: str) -> str | None:
        """Look up a command case-insensitively, and return its full name or None."""
        lowered = name.lower()
        return lowered if lowered in self.self_and_subcommands_by_name else None


def make_catalog(specs: Sequence[CommandSpec]) -> CommandCatalog:
    """Create a catalog of these commands and subcommands."""
    families: dict[str, frozenset[str]] = {}
    acl_cat_listing: dict[str, list[str]] = {category: [] for category in ACL_CATEGORIES}
    containers: set[str] = set()
    with_keys: set[str] = set()
    for spec in specs:
        children = frozenset(child.full_name for child in spec.subcommands.values())
        families[spec.full_name] = children | {spec.full_name}
        if children:
            containers.add(spec.full_name)
        if spec.key_specs:
            with_keys.add(spec.full_name)
        for category in spec.categories:
            acl_cat_listing[category].append(spec.full_name)
    selected = frozenset(spec.full_name for spec in specs if uses_selected_database(spec))
    accesses = {spec.full_name: sufficient_key_access(spec) for spec in specs}
    return CommandCatalog(
        self_and_subcommands_by_name=families,
        container_commands=frozenset(containers),
        categories={
            category: frozenset().union(*(families[name] for name in names))
            for category, names in acl_cat_listing.items()
        },
        acl_cat_listing={category: tuple(names) for category, names in acl_cat_listing.items()},
        names=frozenset(families),
        commands_with_keys=frozenset(with_keys),
        commands_with_channels=frozenset(
            spec.full_name for spec in specs if spec.traits & CHANNEL_TRAITS
        ),
        commands_using_selected_db=selected,
        commands_using_a_database=selected
        | {spec.full_name for spec in specs if spec.db_arg_positions is not None},
        uniform_key_access=uniform_key_access_by_command(specs),
        commands_by_sufficient_access={
            access: frozenset(name for name in accesses if accesses[name] == access)
            for access in range(READ_WRITE + 1)
        },
    )


@lru_cache(maxsize=1)
def catalog() -> CommandCatalog:
    """Return the catalog of all declared commands."""
    return make_catalog([*walk_specs(declared_commands())])
