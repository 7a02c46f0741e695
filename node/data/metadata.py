"""Metadata that extensions store in a database, such as the definition of an index.

Each entry is replicated and persisted as the command that recreates it. Flushing the database
deletes it.
"""

from collections.abc import Sequence
from typing import Any, Final

from attrs import define, field

#: The memory overhead of an entry, and of each argument of its command.
_ENTRY_OVERHEAD_BYTES: Final = 200
_ARG_OVERHEAD_BYTES: Final = 48


@define(eq=False)
class ExtensionMetadata:
    """One entry of `Database.extension_metadata`."""

    #: The command that recreates the entry.
    recreate_command: Sequence[bytes]
    #: The object that the extension has built from the command; None until then.
    built_object: Any = None
    #: The memory used by the command.
    command_memory_bytes: int = field(init=False)

    def __attrs_post_init__(self) -> None:
        self.command_memory_bytes = _ENTRY_OVERHEAD_BYTES + sum(
            _ARG_OVERHEAD_BYTES + len(arg) for arg in self.recreate_command
        )
