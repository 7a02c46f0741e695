"""The hook that wraps commands affected by sources, selected by their declared traits.

**A node without sources has no overhead**, because a command is only hooked once a source needs it.
Even then, GET and SET still run in the core, which only calls Python if a key is missing or a
change must be written to a database.
"""

from collections.abc import Callable

from ...slots.keyspec import compile_key_finder
from ..dispatch.gate import Gate
from ..dispatch.registry import Command, Trait
from ..dispatch.session import Session
from ..resp.encoder import NO_REPLY
from .loads import SourceLoads
from .read_through import ReadThrough
from .write_behind import WriteBehindQueue
from .write_through import SaveConfirmations


class SourceHooks:
    """Loads missing values before a command, and queues its changes for the database after it."""

    def __init__(
        self,
        gate: Gate,
        loads: SourceLoads,
        reading: ReadThrough,
        unsaved: WriteBehindQueue,
        confirming: SaveConfirmations,
    ) -> None:
        self._gate = gate
        self._source_loads = loads
        self._read_through = reading
        self._write_behind_queue = unsaved
        self._save_confirmations = confirming
        self._hooked_command_names: set[str] = set()
        loads.on_sources_changed = self._install_hooks

    def _install_hooks(self) -> None:
        """Hook the commands affected by this node's sources."""
        targets = self._write_behind_queue.targets.values()
        clients_wait = any(each.save_timeout_ms for each in targets)
        for command in self._gate.commands_by_original_name.values():
            if targets and Trait.WRITES_TO_SOURCE in command.traits:
                command.core_implementation = None
            elif self._source_loads.sources and Trait.LOADS_MISSING_FROM_SOURCE in command.traits:
                command.core_implementation = (
                    command.core_implementation and command.spec.source_cache_hit_fast_path
                )
            elif not (clients_wait and _may_run_other_commands(command)):
                continue
            if command.full_name not in self._hooked_command_names:
                self._hooked_command_names.add(command.full_name)
                command.function = self._make_hooked_handler(command)
        self._gate.on_loop_tables_changed()

    def _make_hooked_handler(self, command: Command) -> Callable[[Session, list[bytes]], bytes]:
        function, unsaved = command.function, self._write_behind_queue
        needs_value = Trait.LOADS_MISSING_FROM_SOURCE in command.traits
        changes_string = Trait.WRITES_TO_SOURCE in command.traits
        is_deleting = Trait.ALWAYS_DELETES_SOURCE_ROW in command.traits
        runs_commands = _may_run_other_commands(command)
        # Skip read-only keys. If COPY wrote back its source, it could overwrite a newer row.
        keys_of = compile_key_finder(
            [each for each in command.spec.key_specs if "RO" not in each.flags]
        )

        def run(session: Session, args: list[bytes]) -> bytes:
            keys = unsaved.keys_to_save(session, keys_of(args)) if changes_string else []
            wait_ms = (
                unsaved.validate_and_get_save_timeout(keys, is_deleting=is_deleting) if keys else 0
            )
            if needs_value and self._read_through.park_if_loading(session, command, args):
                return NO_REPLY
            if runs_commands:
                return self._save_confirmations.run_and_hold_reply(function, session, args)
            dirty = session.db.effects.dirty
            reply = function(session, args)
            if keys and (is_deleting or session.db.effects.dirty != dirty):
                changes = unsaved.enqueue_changes(session, keys)
                if wait_ms and changes:
                    return self._save_confirmations.hold_reply(session, changes, reply, wait_ms)
            return reply

        return run


def _may_run_other_commands(command: Command) -> bool:
    """Return whether a command may run other commands, as any extension write command can."""
    is_extension = command.spec.group == "module"
    return Trait.RUNS_NESTED_COMMANDS in command.traits or (is_extension and command.is_write)
