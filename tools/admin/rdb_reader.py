"""Read and validate the RDB files of a backup incrementally."""

from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from ...node.core import HashValue
from ...node.formats.rdb import (
    CorruptSnapshotError,
    ReadOptions,
    SnapshotReader,
    SnapshotSink,
    encode_value,
)
from ...node.formats.rdb.metadata import METADATA_AUX_FIELD, read_metadata_untrusted
from ...node.formats.rdb.payload import payload_from_module_body
from ...node.formats.rdb.values_read import LoadedValue
from ...node.platforms import shell
from ...slots.hashing import key_slot
from ...slots.slotset import SlotSet
from .failures import AdminError
from .screen import ProgressCallback

_CHUNK_BYTES: Final = 1 << 18


class RdbKey(NamedTuple):
    database: int
    name: bytes
    slot: int
    #: The name of the module type, or an empty string for built-in types.
    module_type_name: str
    #: For a module type, the raw bytes from the file, since the extension that decodes them may
    #: only be installed on the nodes.
    value: LoadedValue
    expire_at_ms: int | None
    idle_s: int | None = None
    lfu_frequency: int | None = None

    def restore_payload(self) -> bytes:
        """Return the serialized value to pass to RESTORE."""
        assert self.value is not None
        if self.module_type_name and isinstance(self.value, bytes):
            return payload_from_module_body(self.value)
        return encode_value(self.value)

    def has_expired(self, now_ms: int) -> bool:
        """Return whether the key has expired. A hash also expires once all of its fields have."""
        if self.expire_at_ms is not None and self.expire_at_ms <= now_ms:
            return True
        value = self.value
        if not (isinstance(value, HashValue) and value.has_expiry):
            return False
        expire_times_ms = (value.maybe_expiry_ms(field) for field in value)
        return all(
            expire_at_ms is not None and expire_at_ms <= now_ms for expire_at_ms in expire_times_ms
        )


class RdbFile(SnapshotSink):
    """An RDB file. Its non-key contents are available once `keys()` has been exhausted."""

    def __init__(self, path: Path, slots: SlotSet, expected_count: int | None = None) -> None:
        """Keys outside `slots` are skipped, since a node may hold keys in slots it doesn't own."""
        self.path = path
        self._owned_slots = slots
        self._expected_key_count = expected_count
        self._pending_keys: list[RdbKey] = []
        self.key_count = 0
        self.unowned_key_count = 0
        self.no_evict_key_count = 0
        self.functions: set[bytes] = set()
        #: Extension metadata: maps (database, name) to the command that recreates the item.
        self.extension_metadata: dict[tuple[int, bytes], list[bytes]] = {}
        #: The modules that have saved data outside of keys.
        self.modules_with_aux_data: set[str] = set()

    def keys(self, advance: ProgressCallback) -> Iterator[list[RdbKey]]:
        """Read the file and yield its keys in batches. Raise AdminError if it is corrupt."""
        self.key_count = 0
        self.unowned_key_count = 0
        self.no_evict_key_count = 0
        try:
            options = ReadOptions(snapshot_size_bytes=self.path.stat().st_size, skips_modules=True)
            reader = SnapshotReader(options, self)
            with self.path.open("rb") as file:
                while chunk := file.read(_CHUNK_BYTES):
                    reader.feed(chunk)
                    yield self._take_pending_keys()
                    advance(len(chunk), self.path.name)
            reader.finish()
        except OSError as failure:
            raise AdminError(f"{self.path}: {failure.strerror}", "use another backup") from None
        except CorruptSnapshotError as failure:
            check = shell.join(["clustrio", "dump", "--check", str(self.path)])
            hint = f"inspect it with '{check}'; use another backup"
            raise AdminError(f"{self.path} is corrupt: {failure}", hint) from None
        yield self._take_pending_keys()
        if self._expected_key_count not in (None, self.key_count):
            raise AdminError(
                f"{self.path} has {self.key_count} keys, but the backup saved "
                f"{self._expected_key_count}",
                "use another backup",
            )

    def _take_pending_keys(self) -> list[RdbKey]:
        found = [key for key in self._pending_keys if key.slot in self._owned_slots]
        self.key_count += len(found)
        self.unowned_key_count += len(self._pending_keys) - len(found)
        self._pending_keys = []
        return found

    def on_aux(self, name: bytes, value: bytes) -> None:
        if name == METADATA_AUX_FIELD:
            database, item_name, command = read_metadata_untrusted(value)
            self.extension_metadata[database, item_name] = command

    def on_no_evict_flag(self) -> None:
        self.no_evict_key_count += 1

    def on_function(self, code: bytes) -> None:
        self.functions.add(code)

    def on_module_skipped(self, name: str, key: bytes | None) -> None:
        if key is None:
            self.modules_with_aux_data.add(name)

    def on_skipped_module_raw_bytes(
        self, database: int, key: bytes, name: str, body: bytes, expire_at_ms: int | None
    ) -> None:
        self._pending_keys.append(RdbKey(database, key, key_slot(key), name, body, expire_at_ms))

    def on_key(
        self,
        database: int,
        key: bytes,
        value: LoadedValue,
        expire_at_ms: int | None,
        idle_s: int | None,
        frequency: int | None,
    ) -> None:
        found = RdbKey(database, key, key_slot(key), "", value, expire_at_ms, idle_s, frequency)
        self._pending_keys.append(found)
