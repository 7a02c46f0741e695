"""Run extension functions as commands.

* For a function that takes values, the original request is propagated. If the function fails, it
  may have left a value partially modified, so the entire value is sent to replicas and the AOF to
  keep them consistent.
* A function that takes `call` runs like a script: the commands that it calls are propagated instead
  of the request.

**The invariant is that replicas end up with the primary's value, however a function ends.** For a
write that takes values or keys, and isn't a generator:

| The function                           | Its assignments to a `Key` | What is propagated       |
|----------------------------------------|----------------------------|--------------------------|
| Returns                                | Are committed              | The request              |
| Raises `Error`                         | Are dropped                | Nothing                  |
| Raises `PartialError` or anything else | Are dropped                | Each value that it read  |

Changes in place can't be rolled back, since that would take a copy of the value before every write.
A plain `Error` is therefore a promise that nothing has been modified yet.

A generator commits before each suspension, and propagates the values that have changed. If another
client then deletes or replaces a key, the `Key` drops its old value, which would otherwise be sent
to the replicas. It can't drop the value after every suspension, because the function may have kept
a reference, and still modify the stored value.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import hiredis

from ..core import ArgumentReader, ScriptLikeCommand, SingleValueCommandBase, encode_reply
from ..data.database import Database
from ..data.module_types import Value
from ..dispatch.parts import HandlerFactoryUsingParts
from ..dispatch.registry import CommandFunction
from ..dispatch.session import Session
from ..errors import NO_SUCH_KEY, CommandError, CountedScriptCallError
from ..formats.rewriting import commands_to_replace_key
from ..resp.encoder import RESP3
from ..scripting.lua_states import LuaStateFactory
from ..scripting.rules import ScriptPermissions
from .running import THREAD_STATE
from .watching import KeyChangeWatchers
from .work import SuspendedCommands

_READ_ONLY_CALL_PERMISSIONS: Final = ScriptPermissions(
    read_only=True, allow_oom=False, allow_cross_slot=False
)
_READ_WRITE_CALL_PERMISSIONS: Final = ScriptPermissions(
    read_only=False, allow_oom=False, allow_cross_slot=False
)


class Error(CommandError):
    """An error reply.

    Raise it before modifying a value, or return it as an element of a list reply. `code` becomes
    the first word of the message, and may be empty.
    """

    def __init__(self, text: str, code: str = "ERR") -> None:
        super().__init__(f"{code} {text}".strip().encode())

    def __str__(self) -> str:
        return self.text.decode("utf-8", "replace")


class WrongTypeError(Error):
    """The key holds a value of another type."""

    def __init__(self) -> None:
        super().__init__("Operation against a key holding the wrong kind of value", "WRONGTYPE")


class PartialError(Error):
    """An error raised after a value has been partially modified.

    The changes are kept, and the entire value is sent to replicas.
    """

    def __init__(self, cause: CommandError) -> None:
        super().__init__(cause.text.decode(), code="")


class TimeLimitError(CommandError, TimeoutError):
    """Interrupts a function that exceeds the time limit. It can be raised at any line."""

    def __init__(self) -> None:
        super().__init__(b"ERR the command was stopped after 'extension-time-limit'")


def _may_leave_partial_changes(failure: Exception) -> bool:
    return isinstance(failure, PartialError | TimeLimitError) or not isinstance(
        failure, CommandError
    )


class CallError(Error, CountedScriptCallError):
    """A command that an extension ran via `call` failed."""

    def __init__(self, text: str) -> None:
        code, _, reason = text.partition(" ")
        super().__init__(reason, code)


class Key[V: Value]:
    """A key and its value, for commands that create, replace or delete it.

    @command("BF.RESERVE key error_rate capacity", "write denyoom")
    def reserve(key: Key[Bloom], error_rate: float, capacity: int) -> Status: ...
    """

    __slots__ = (
        "_database",
        "_is_emptied",
        "_is_new",
        "_is_value_assigned",
        "_is_value_fetched",
        "_is_write",
        "_stored_value",
        "_value",
        "_value_type",
        "name",
    )

    def __init__(self, name: bytes, kind: type[V], database: Database, is_write: bool) -> None:
        #: The name of the key.
        self.name = name
        self._value_type = kind
        self._database = database
        self._is_write = is_write
        # The function only changes these attributes, or the value in place. The changes are then
        # committed to the database.
        self._value: V | None = None
        #: The value that the function has read, and may have modified before an assignment.
        self._stored_value: V | None = None
        #: Whether `_value` is current, because it has been read or assigned since the last commit.
        self._is_value_fetched = False
        #: Whether `_value` must replace the stored value. Otherwise, it is the stored value.
        self._is_value_assigned = False
        #: Whether `value_or_new` has made an assignment, which `unchanged()` then cancels.
        self._is_new = False
        #: Whether a deletion is due to `delete_after_last_element`, and needs two keyspace events.
        self._is_emptied = False

    @property
    def value(self) -> V | None:
        """The key's value, or None if the key doesn't exist.

        Reading it raises `Error` if the key holds another type. Assigning a value replaces the old
        one and clears the TTL, like SET. Assigning None deletes the key.
        """
        if not self._is_value_fetched:
            database = self._database
            found = database.get_for_write(self.name) if self._is_write else database.get(self.name)
            if found is not None and not isinstance(found, self._value_type):
                raise WrongTypeError
            self._value = found
            self._stored_value = found
            self._is_value_fetched = True
        return self._value

    @value.setter
    def value(self, value: V | None) -> None:
        if not self._is_write:
            raise TypeError("only a command with the flag `write` can change a key")
        self._value = value
        self._is_value_fetched = True
        self._is_value_assigned = True

    @property
    def exists(self) -> bool:
        """Whether the key exists, regardless of its type."""
        return self._database.exists(self.name)

    def sibling(self, name: bytes, *, is_write: bool = False) -> Key[V]:
        """Return another key in the same slot, for commands that look up keys themselves."""
        key: Key[V] = Key(name, self._value_type, self._database, is_write)
        if is_write:
            THREAD_STATE.running_command.writable_keys.append(key)
        return key

    @property
    def has_expected_type(self) -> bool:
        """Whether the key either doesn't exist or holds a value of the expected type."""
        try:
            _ = self.value
        except WrongTypeError:
            return False
        return True

    def value_or_new(self) -> V:
        """Return the value, creating a new one if the key doesn't exist.

        A new value is only stored if the function changes something.
        """
        if self.value is None:
            self.value = self._value_type()
            self._is_new = True
        assert self.value is not None
        return self.value

    def delete_after_last_element(self) -> None:
        """Delete the key after its last element has been removed.

        The command's keyspace event is emitted before the `del` event.
        """
        self.value = None
        self._is_emptied = True

    def _commit(self, event: bytes, *, is_unchanged: bool) -> None:
        """Commit the function's changes."""
        database = self._database
        name = self.name
        value = self._value
        if self._is_new and is_unchanged:
            return
        if not self._is_value_assigned:
            # The function may have modified the stored value in place.
            if value is not None and not is_unchanged:
                database.record_change(name, "d", event)
        elif value is not None:
            database.set(name, value)
            database.record_change(name, "d", event)
        elif database.delete(name):
            if self._is_emptied:
                database.record_change(name, "d", event)
            database.record_change(name, "g", b"del")

    def _commit_before_suspend(self, event: bytes, *, is_unchanged: bool) -> None:
        """Commit the changes of a function that is being suspended.

        Replicas receive the value, because they don't repeat the work. The value is read again when
        the function resumes.
        """
        database = self._database
        name = self.name
        if not self._is_value_fetched and database.get_even_if_expired(name) is not self._value:
            # Another client has deleted or replaced the value while the function was suspended.
            self._value = None
        dirty = database.effects.dirty
        self._commit(event, is_unchanged=is_unchanged)
        if database.effects.dirty != dirty:
            commands: Iterable[Sequence[bytes]] = [(b"DEL", name)]
            if self._value is not None:
                commands = commands_to_replace_key(name, self._value, database.expiry(name))
            database.effects.propagate_instead(database.index, *commands)
        self._stored_value = None
        self._is_value_fetched = False
        self._is_value_assigned = False
        self._is_new = False
        self._is_emptied = False

    def _propagate_after_failure(self, event: bytes) -> None:
        """Resend the value to replicas and the AOF after a failure."""
        if self._stored_value is not None:
            propagate_value_after_failure(self._database, self.name, self._stored_value, event)


def propagate_value_after_failure(
    database: Database, key: bytes, value: Value, event: bytes
) -> None:
    """Send an entire value to replicas and the AOF after a function failed to modify it."""
    try:
        # The serializable state may be older than the state that the function left behind.
        value = value.copy()
        commands = [*commands_to_replace_key(key, value, database.expiry(key))]
        database.set_without_event(key, value)
    except Exception:
        # A value in this state would also make snapshots and full syncs fail.
        database.delete(key)
        database.record_change(key, "g", b"del")
        database.effects.propagate_instead(database.index, (b"DEL", key))
        raise
    database.record_change(key, "d", event)
    database.effects.propagate_instead(database.index, *commands)


# --- functions that take values -------------------------------------------------------------------


class SingleValueCommand(SingleValueCommandBase):
    """A command whose function takes the value of its only key as the first argument.

    `reader` converts the arguments after the key. If the key doesn't exist, a write command
    receives a new value, unless the function accepts None. A value of another type is an error, or
    is treated as missing if `ignores_other_types` is true.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        kind: type[Value],
        event: bytes,
        reader: ArgumentReader,
        *,
        is_write: bool,
        may_be_missing: bool,
        ignores_other_types: bool,
    ) -> None:
        self.thread_local = THREAD_STATE
        self.function = function
        self.value_type = kind
        self.keyspace_event = event
        self.arg_reader = reader
        self.is_write = is_write
        self._may_be_missing = may_be_missing
        self._ignores_other_types = ignores_other_types

    def value_if_missing_or_wrong_type(self, found: Any) -> Any:
        if isinstance(found, self.value_type):
            return found
        if found is not None and not self._ignores_other_types:
            raise WrongTypeError
        if self._may_be_missing:
            return None
        if not self.is_write:
            raise NO_SUCH_KEY
        return self.value_type()

    def on_failure(self, database: Database, key: bytes, value: Any, failure: Exception) -> None:
        if isinstance(value, self.value_type) and _may_leave_partial_changes(failure):
            propagate_value_after_failure(database, key, value, self.keyspace_event)


def wrap_key_function(
    function: Callable[..., Any],
    event: bytes,
    reader: ArgumentReader,
    *,
    is_write: bool,
) -> CommandFunction:
    """Wrap a function with any other key layout as a command. `reader` opens the keys."""

    def read_command(session: Session, args: list[bytes]) -> bytes:
        running = THREAD_STATE.running_command
        running.session = session
        arguments = reader.read(args)
        started_ns = running.begin(session, function)
        try:
            result = function(*arguments)
        finally:
            running.end(started_ns)
        return encode_reply(running, session, result, is_write)

    def write_command(session: Session, args: list[bytes]) -> bytes:
        keys: list[Key[Any]] = []
        running = THREAD_STATE.running_command
        running.session = session
        running.has_declared_no_change = False
        running.writable_keys = keys
        arguments = reader.read(args)
        started_ns = running.begin(session, function)
        try:
            result = function(*arguments)
        except Exception as failure:
            for key in keys if _may_leave_partial_changes(failure) else ():
                key._propagate_after_failure(event)
            raise
        finally:
            running.end(started_ns)
            running.writable_keys = []  # Don't keep their values alive after a DEL.
        # Commit before encoding the result, which can fail after the values have changed.
        for key in keys:
            key._commit(event, is_unchanged=running.has_declared_no_change)
        return encode_reply(running, session, result, is_write)

    return write_command if is_write else read_command


# --- functions with `call` -----------------------------------------------------------------------


class Call(ScriptLikeCommand):
    """Run a command from an extension function: `call("HGET", key, field)`.

    Replies are converted to Python values: bytes, int, float, None, list or dict. An error reply
    raises `Error`. Commands run with the client's permissions.
    """

    def __init__(
        self,
        lua_states: LuaStateFactory,
        function: Callable[..., Any],
        reader: ArgumentReader,
        first_key: int,
        *,
        is_write: bool,
    ) -> None:
        self.thread_local = THREAD_STATE
        self.loop = lua_states.request_loop
        self.script_state = lua_states.running_script
        self.function = function
        self.arg_reader = reader
        self.first_key = first_key
        self.command_rules = (
            _READ_WRITE_CALL_PERMISSIONS if is_write else _READ_ONLY_CALL_PERMISSIONS
        )
        self.encoder = RESP3
        self.reply_parser = hiredis.Reader()
        self._run_script_call = lua_states.python_function_calls.run

    def run_nested_in_python(self, args: list[bytes]) -> bytes:
        return self._run_script_call(args)

    def raise_timeout(self) -> None:
        raise TimeLimitError

    def raise_error_reply(self, text: str) -> None:
        raise CallError(text)


@contextmanager
def _allow_nested_calls(call: Call, session: Session, args: list[bytes]) -> Iterator[None]:
    """Enable `call` for a section of a function, which is atomic to other clients."""
    before = call.begin_nested_calls(session, args)
    try:
        yield
    finally:
        call.end_nested_calls(session, before)


def wrap_function_using_call(
    function: Callable[..., Any], reader: ArgumentReader, first_key: int, *, is_write: bool
) -> CommandFunction:
    """Wrap a function that calls other commands as a command."""

    def make(lua_states: LuaStateFactory) -> CommandFunction:
        return Call(lua_states, function, reader, first_key, is_write=is_write).run_function

    return HandlerFactoryUsingParts(make)


# --- functions that wait -------------------------------------------------------------------------


class _KeyAccessSection:
    """A context manager for a section of a generator function that accesses keys."""

    def __init__(
        self, function: Callable[..., Any], session: Session, keys: Sequence[Key[Any]], event: bytes
    ) -> None:
        self._function = function
        self._session = session
        self._keys = keys
        self._keyspace_event = event
        self._started_ns = 0

    def __enter__(self) -> None:
        running = THREAD_STATE.running_command
        running.has_declared_no_change = False
        self._started_ns = running.begin(self._session, self._function)

    def __exit__(self, kind: object, failure: BaseException | None, trace: object) -> None:
        running = THREAD_STATE.running_command
        running.end(self._started_ns)
        if isinstance(failure, Exception) and not _may_leave_partial_changes(failure):
            return
        for key in self._keys:
            key._commit_before_suspend(
                self._keyspace_event, is_unchanged=running.has_declared_no_change
            )


def wrap_generator_function(
    function: Callable[..., Any],
    reader: ArgumentReader,
    event: bytes,
    first_key: int,
    *,
    has_call: bool,
    is_write: bool,
) -> CommandFunction:
    """Wrap a generator function as a command."""

    def run(
        session: Session,
        args: list[bytes],
        lua_states: LuaStateFactory,
        workers: SuspendedCommands,
        watchers: KeyChangeWatchers,
    ) -> bytes:
        if not session.may_block:
            watchers.report_pending_changes()  # A search must see its own transaction's writes.
        keys: list[Key[Any]] = []
        running = THREAD_STATE.running_command
        running.session = session
        running.writable_keys = keys
        arguments = reader.read(args)

        def reply(result: Any) -> bytes:
            return encode_reply(running, session, result, is_write)

        if has_call:
            call = Call(lua_states, function, reader, first_key, is_write=is_write)
            call_scope = partial(_allow_nested_calls, call, session, args)
            return workers.start_generator_command(
                session, function(call, *arguments), call_scope, reply
            )
        key_scope = partial(_KeyAccessSection, function, session, keys, event)
        return workers.start_generator_command(session, function(*arguments), key_scope, reply)

    return run
