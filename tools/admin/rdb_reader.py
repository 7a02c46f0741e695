"""Read and validate the RDB files of a backup incrementally."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from attrs import define

from ...node.core import ClockBase, EffectsBase, HashValue, MemoryBudget, Store
from ...node.core.state import TRACK_FREQUENCY
from ...node.data.collection_limits import DEFAULT_COLLECTION_LIMITS
from ...node.formats.rdb import (
    CorruptSnapshotError,
    ReadOptions,
    SnapshotReader,
    SnapshotSink,
    encode_value,
    opcodes,
)
from ...node.formats.rdb.metadata import METADATA_AUX_FIELD, read_metadata_untrusted
from ...node.formats.rdb.payload import payload_from_body
from ...node.formats.rdb.values_read import LoadedValue
from ...node.platforms import shell
from ...node.values.numbers import INTEGER_MAXIMUM
from ...slots.hashing import SLOT_COUNT, key_slot
from ...slots.slotset import SlotSet
from .failures import AdminError

_CHUNK_BYTES: Final = 1 << 18
#: Compressing a shorter string takes longer than sending it.
_COMPRESSED_STRING_MIN_BYTES: Final = 1024


class EncodedValue(NamedTuple):
    """A value as it is stored in the file.

    Small collections stay encoded to save time. So do the values of modules, because the extension
    that decodes them may only be installed on the nodes.
    """

    type_number: int
    body: bytes


@define
class RdbKey:
    database: int
    name: bytes
    slot: int
    value: LoadedValue | EncodedValue
    expire_at_ms: int | None = None
    idle_s: int | None = None
    lfu_frequency: int | None = None

    def restore_payload(self) -> bytes:
        """Return the serialized value to pass to RESTORE."""
        value = self.value
        if type(value) is bytes:
            return encode_value(value, compress=len(value) >= _COMPRESSED_STRING_MIN_BYTES)
        if isinstance(value, EncodedValue):
            return payload_from_body(*value)
        assert value is not None
        return encode_value(value)

    def has_expired(self, now_ms: int) -> bool:
        """Return whether the key has expired. A hash also expires once all of its fields have."""
        if self.expire_at_ms is not None and self.expire_at_ms <= now_ms:
            return True
        value = self.value
        if not (type(value) is HashValue and value.has_expiry):
            return False
        expire_times_ms = (value.maybe_expiry_ms(field) for field in value)
        return all(
            expire_at_ms is not None and expire_at_ms <= now_ms for expire_at_ms in expire_times_ms
        )


class _SmallKeyDecoder:
    """Decodes small keys in the core, as a server does, by loading them into a temporary store."""

    def __init__(self, example: RdbKey) -> None:
        """`example` is any key from the same file.

        The store doesn't report which access statistic a key had, but a server saves the same one
        for all of its keys.
        """
        self._has_frequencies = example.lfu_frequency is not None
        self._has_idle_times = example.idle_s is not None
        self._store = Store(ClockBase(), EffectsBase(), MemoryBudget())
        self._store.encoding_limits = DEFAULT_COLLECTION_LIMITS
        if self._has_frequencies:
            self._store.set_access_tracking(TRACK_FREQUENCY)

    def decode(self, database: int, data: bytes, start: int) -> tuple[list[RdbKey], int]:
        """Return any number of keys from the start position on, and the position after them."""
        store = self._store
        strings: list[bytes] = []
        others: list[tuple[bytes, int, int, bytes]] = []
        # The store reports 0 for "no TTL", so it must stop at a key that expired at time 0.
        end, _ = store.load_rdb_keys(data, start, oldest_ms=1, strings=strings, others=others)
        keys = [
            RdbKey(database, name, key_slot(name), value)
            for name, value in zip(strings[::2], strings[1::2], strict=True)
        ]
        for name, expire_at_ms, type_number, body in others:
            value = self._value(name, type_number, body)
            keys.append(RdbKey(database, name, key_slot(name), value, expire_at_ms or None))
        if self._has_frequencies:
            for key in keys:
                key.lfu_frequency = store.frequency(key.name)
        elif self._has_idle_times:
            for key in keys:
                key.idle_s = store.idle_s(key.name)
        return keys, end

    def _value(self, name: bytes, type_number: int, body: bytes) -> LoadedValue | EncodedValue:
        if type_number == opcodes.STRING:
            return body
        if type_number == opcodes.SET_LISTPACK:
            # Redis 7.0 can't read this encoding, so the set has to be encoded again.
            value: LoadedValue = self._store.get_even_if_expired(name)
            return value
        return EncodedValue(type_number, body)

    def free_keys(self) -> None:
        self._store.remove_keys_of_slots()


class RdbFile(SnapshotSink):
    """An RDB file. Its non-key contents are available once `keys()` has been exhausted."""

    def __init__(
        self,
        path: Path,
        slots: SlotSet,
        expected_count: int | None = None,
        sha256: str | None = None,
    ) -> None:
        """Keys outside `slots` are skipped, since a node may hold keys in slots it doesn't own."""
        self.path = path
        #: The checksum that `backup` has recorded, or None for a file from another tool.
        self.sha256 = sha256
        self._is_owned_by_slot = bytes(slot in slots for slot in range(SLOT_COUNT))
        self._expected_key_count = expected_count
        #: Only exists from the first key to the end of the file, since it takes megabytes.
        self._small_keys: _SmallKeyDecoder | None = None
        self._pending_keys: list[RdbKey] = []
        self.key_count = 0
        self.unowned_key_count = 0
        self.no_evict_key_count = 0
        self.functions: set[bytes] = set()
        #: Extension metadata: maps (database, name) to the command that recreates the item.
        self.extension_metadata: dict[tuple[int, bytes], list[bytes]] = {}
        #: The modules that have saved data outside of keys.
        self.modules_with_aux_data: set[str] = set()

    def keys(self, advance: Callable[[int], None]) -> Iterator[list[RdbKey]]:
        """Read the file and yield its keys in batches. Raise AdminError if it is corrupt."""
        self.key_count = 0
        self.unowned_key_count = 0
        self.no_evict_key_count = 0
        try:
            options = ReadOptions(snapshot_size_bytes=self.path.stat().st_size, skips_modules=True)
            reader = SnapshotReader(options, self)
            with self.path.open("rb") as file:
                while not reader.is_done and (chunk := file.read(_CHUNK_BYTES)):
                    reader.feed(chunk)
                    yield self._take_pending_keys()
                    advance(len(chunk))
            reader.finish()
        except OSError as failure:
            raise AdminError(f"{self.path}: {failure.strerror}", "use another backup") from None
        except CorruptSnapshotError as failure:
            check = shell.join(["clustrio", "dump", "--check", str(self.path)])
            hint = f"inspect it with '{check}'; use another backup"
            raise AdminError(f"{self.path} is corrupt: {failure}", hint) from None
        self._small_keys = None
        yield self._take_pending_keys()
        if self._expected_key_count not in (None, self.key_count):
            raise AdminError(
                f"{self.path} has {self.key_count} keys, but the backup saved "
                f"{self._expected_key_count}",
                "use another backup",
            )

    def _take_pending_keys(self) -> list[RdbKey]:
        found = [key for key in self._pending_keys if self._is_owned_by_slot[key.slot]]
        self.key_count += len(found)
        self.unowned_key_count += len(self._pending_keys) - len(found)
        self._pending_keys = []
        if self._small_keys is not None:
            self._small_keys.free_keys()
        return found

    def load_small_keys(self, database: int, data: bytes, start: int) -> int:
        if self._small_keys is None:
            return start
        keys, end = self._small_keys.decode(database, data, start)
        self._pending_keys += keys
        return end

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
        value = EncodedValue(opcodes.MODULE_2, body)
        self._pending_keys.append(RdbKey(database, key, key_slot(key), value, expire_at_ms))

    def on_key(
        self,
        database: int,
        key: bytes,
        value: LoadedValue,
        expire_at_ms: int | None,
        idle_s: int | None,
        frequency: int | None,
    ) -> None:
        if idle_s is not None:
            # The file has an unsigned number, but RESTORE only accepts a signed one.
            idle_s = min(idle_s, INTEGER_MAXIMUM)
        found = RdbKey(database, key, key_slot(key), value, expire_at_ms, idle_s, frequency)
        if self._small_keys is None:
            self._small_keys = _SmallKeyDecoder(found)
        self._pending_keys.append(found)
