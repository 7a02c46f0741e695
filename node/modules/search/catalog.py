"""This node's indexes and aliases, which are stored in the database's metadata.

Each entry holds its *definition*: the internal command that creates it again, on this node after a
restart, or on another node. An index's entry also holds the `Index`.

    _FT.CHANGE CREATE identity name schema...
    _FT.CHANGE ALIAS  identity name index-name

The *identity* distinguishes an index or alias from earlier ones with the same name.
"""

from collections.abc import Sequence
from typing import Final

from attrs import frozen

from ....extension import Error, metadata, now_ms, random_generator
from .index import Index
from .schema import Schema, parse_schema
from .tokenizing import decode_for_display

INDEX_METADATA_PREFIX: Final = b"ft.index:"
ALIAS_METADATA_PREFIX: Final = b"ft.alias:"


@frozen
class Definition:
    """The definition of an index or an alias."""

    command: Sequence[bytes]

    @classmethod
    def of_index(cls, args: Sequence[bytes]) -> Definition:
        """Return the definition that has these `args`."""
        return cls((b"_FT.CHANGE", b"CREATE", *args))

    @property
    def is_index(self) -> bool:
        return self.command[1] == b"CREATE"

    @property
    def args(self) -> Sequence[bytes]:
        """The arguments after CREATE or ALIAS."""
        return self.command[2:]

    @property
    def identity(self) -> bytes:
        # A definition from a corrupt snapshot may be too short, but it must still be droppable.
        return self.command[2] if len(self.command) > 2 else b""

    @property
    def name(self) -> bytes:
        return self.command[3]

    @property
    def target_name(self) -> bytes:
        """The index that an alias refers to."""
        return self.command[-1]

    @property
    def version(self) -> tuple[int, Sequence[bytes]]:
        """A sort key for definitions with the same identity. The greatest one is the newest.

        FT.ALTER only appends to a definition. Concurrent changes are ordered by their content.
        """
        return len(self.command), tuple(self.command)

    def parse_schema(self) -> Schema:
        """Return an index's schema. Raise Error if it is invalid."""
        return parse_schema(self.command[4:])


def new_definition_id() -> bytes:
    """Return an identity for a new index or alias. Identities sort by creation time.

    The order is only as accurate as the nodes' clocks.
    """
    return b"%016d-%012x" % (now_ms(), random_generator().getrandbits(48))


def index_definition(name: bytes) -> Definition | None:
    entry = metadata().get(INDEX_METADATA_PREFIX + name)
    return None if entry is None else Definition(entry.recreate_command)


def alias_definition(name: bytes) -> Definition | None:
    entry = metadata().get(ALIAS_METADATA_PREFIX + name)
    return None if entry is None else Definition(entry.recreate_command)


def definition_of(index: Index) -> Definition:
    """Return the definition of an index that `find_index` has just returned."""
    return Definition(metadata()[INDEX_METADATA_PREFIX + index.name].recreate_command)


def all_definitions(prefix: bytes) -> list[Definition]:
    """Return the definitions of all indexes or all aliases, depending on the metadata prefix."""
    entries = metadata().items()
    return [Definition(each.recreate_command) for name, each in entries if name.startswith(prefix)]


def find_index(name: bytes) -> Index | None:
    """Look up an index by name or alias. Raise Error if it is unusable on this node."""
    entries = metadata()
    alias = entries.get(ALIAS_METADATA_PREFIX + name)
    if alias is not None and INDEX_METADATA_PREFIX + name not in entries:
        name = Definition(alias.recreate_command).target_name
    found = entries.get(INDEX_METADATA_PREFIX + name)
    if found is None:
        return None
    if isinstance(found.built_object, Error):
        raise found.built_object
    assert isinstance(found.built_object, Index)
    return found.built_object


def require_index(name: bytes) -> Index:
    """Like `find_index`, but raise Error if the index doesn't exist."""
    index = find_index(name)
    if index is None:
        raise Error(f"{decode_for_display(name)}: no such index", code="")
    return index
