"""Decide which values of a store are compressed, and when.

* A new string is compressed as it is written, and so is one that replaces a compressed string.
* A command that modifies a value stores it raw, since more changes usually follow.
  `pack_value_inline` or `compress_some` compresses it later.
* A read gets an expanded copy. One read or overwrite in `ACCESSES_PER_HOT_DECOMPRESSION` stores the
  value raw if there is memory for it, so that frequently used keys soon cost nothing extra.
* If a command stores a compressed value raw although there is no memory for that, the value is an
  *overflow*. The store reports it, so that `compress_key` can compress it after the command.

Changing the form of a value is neither a change nor an access. It affects no statistics, and
snapshots, WATCH, tracking and replicas don't notice it.
"""

from bisect import bisect_right
from itertools import accumulate, compress, islice
from typing import Any, Final

from ....slots.hashing import SLOT_COUNT, key_slot
from ..state import ClockBase, MemoryBudget
from .codec import ACCESSES_PER_HOT_DECOMPRESSION, INLINE_STORED_TYPES, Codec, Compressed
from .dictionaries import COMPRESSIBLE_MAX_BYTES, COMPRESSIBLE_MIN_BYTES
from .packed import PACKED_VALUE_MAX_BYTES, pack_value, unpack_value
from .saving import SnapshotStore

#: The cost of visiting a key, and the fixed cost of compressing it, in bytes of work.
_KEY_VISIT_WORK: Final = 64
_COMPRESSION_ATTEMPT_WORK: Final = 1024
#: Each step through a slot reads all of its keys, so the number of steps is limited.
_SCAN_STEPS_PER_SLOT_MAX: Final = 64
_SCAN_STEP_KEYS_MIN: Final = 16


class CompressingStore(SnapshotStore):
    """The base class of `Store` that keeps some values as `Compressed` objects."""

    def __init__(self, clock: ClockBase, budget: MemoryBudget, seed: int) -> None:
        super().__init__(clock, budget, seed)
        #: None until value compression is enabled.
        self.codec: Codec | None = None
        #: The thresholds at which collections switch encodings.
        self.encoding_limits: Any = None
        #: The keys whose values didn't shrink enough.
        self._incompressible_keys: set[bytes] = set()

    def _serialize_extension_value(self, value: Any) -> bytes | None:
        """Return bytes from which the class of an extension's value can recreate it, or None."""
        return None

    def _on_value_unpacked(self, key: bytes) -> None:
        """Handle a value that was unpacked for modification and can be repacked later."""

    def _on_decompressed_over_budget(self, key: bytes) -> None:
        """Handle a value that is no longer compressed, although there was no room to thaw it."""

    def _put_stored_form(self, slot: int, key: bytes, form: Any) -> bool:
        """Store a form of a value and account for its memory. Return whether the key is new."""
        raise NotImplementedError

    def scan_slot(self, slot: int, threshold: int, count: int) -> tuple[int, list[bytes]]:
        raise NotImplementedError

    # --- reading and writing ---------------------------------------------------------------------

    def _value_from_stored_form(self, form: Any) -> Any:
        if type(form) is not Compressed:
            return form
        return unpack_value(form.value_type, form.decompress(), self.encoding_limits)

    def _write_with_codec(self, codec: Codec, slot: int, key: bytes, value: Any) -> bool:
        """Like `_put_stored_form`, but compress the value first if appropriate."""
        old = self._values[slot].get(key)
        is_memory_full = self._must_keep_compressed_form(old)
        form = self._stored_form_for_write(codec, key, value, old)
        is_new = self._put_stored_form(slot, key, form)
        if is_memory_full and (
            type(form) not in INLINE_STORED_TYPES
            or self._is_uncompressed_candidate(codec, key, form)
        ):
            self._on_decompressed_over_budget(key)
        elif type(form) is bytearray and len(form) <= COMPRESSIBLE_MAX_BYTES:
            self._on_value_unpacked(key)
        return is_new

    def _stored_form_for_write(self, codec: Codec, key: bytes, value: Any, old: Any) -> Any:
        """Return the form in which to store a value that replaces `old`, which may be None."""
        if self._is_uncompressed_candidate(codec, key, old):
            codec.uncompressed_written_bytes = max(0, codec.uncompressed_written_bytes - len(old))
        was_incompressible = key in self._incompressible_keys
        self._incompressible_keys.discard(key)
        if type(value) is bytearray:
            codec.uncompressed_written_bytes += (
                len(value) if len(value) <= PACKED_VALUE_MAX_BYTES else 0
            )
        if type(value) is not bytes or not self._is_candidate(codec, value):
            return value
        size = len(value)
        form = None
        if self._is_compression_needed(codec, old) and self._should_compress_now(
            codec, old, was_incompressible
        ):
            form = codec.compress(value, bytes)
            if form is None:
                self._incompressible_keys.add(key)
        else:
            codec.uncompressed_written_bytes += size
        codec.candidate_input_bytes += size
        codec.candidate_output_bytes += size if form is None else len(form)
        return value if form is None else form

    def _should_compress_now(self, codec: Codec, old: Any, was_incompressible: bool) -> bool:
        """Return whether to compress a string that replaces `old`, or to leave it to a round."""
        if codec.compresses_everything:
            return True
        if old is None:
            return not codec.should_defer_compression()
        if type(old) not in INLINE_STORED_TYPES:
            # Usually, this is the packer storing an edited string, and more edits may follow.
            return not self._has_memory_to_decompress(codec)
        if was_incompressible:
            return not (self._should_store_decompressed() or codec.should_defer_compression())
        return type(old) is Compressed and not self._should_store_decompressed()

    def _is_uncompressed_candidate(self, codec: Codec, key: bytes, form: Any) -> bool:
        return (
            type(form) is bytes
            and key not in self._incompressible_keys
            and self._is_candidate(codec, form)
        )

    def _is_candidate(self, codec: Codec, value: bytes) -> bool:
        return codec.is_candidate(len(value)) and len(value) <= COMPRESSIBLE_MAX_BYTES

    def _is_compression_needed(self, codec: Codec, old: Any = None) -> bool:
        is_tight = self.budget.used_bytes >= codec.compress_above_used_bytes
        return codec.current_dictionary is not None and (
            is_tight or self._must_keep_compressed_form(old)
        )

    def _must_keep_compressed_form(self, form: Any) -> bool:
        """Return whether a value is compressed, and there is no room to store it raw."""
        codec = self.codec
        return (
            type(form) is Compressed
            and codec is not None
            and not self._has_memory_to_decompress(codec)
        )

    def _has_memory_to_decompress(self, codec: Codec) -> bool:
        return self.budget.used_bytes < codec.decompress_below_used_bytes

    def _should_store_decompressed(self) -> bool:
        if self.codec is None or not self._has_memory_to_decompress(self.codec):
            return False
        return not self.is_no_touch and not self._random_below(ACCESSES_PER_HOT_DECOMPRESSION)

    def _store_decompressed_if_hot(self, codec: Codec, key: bytes, value: Any) -> None:
        """Sometimes store the value that a read has returned instead of its compressed form."""
        slot = key_slot(key)
        form = self._values[slot][key]
        if type(form) is Compressed and self._should_store_decompressed():
            self._put_stored_form(slot, key, value)
            codec.uncompressed_written_bytes += form.uncompressed_size
            codec.hot_decompressions += 1

    def _unpack_for_write(self, key: bytes, value: Any) -> None:
        """Make sure that the store holds `value` itself, because a command will modify it."""
        if self._incompressible_keys:
            self._incompressible_keys.discard(key)
        slot = key_slot(key)
        if self._values[slot][key] is not value:
            is_memory_full = self._must_keep_compressed_form(self._values[slot][key])
            self._put_stored_form(slot, key, value)
            if is_memory_full:
                self._on_decompressed_over_budget(key)
            else:
                self._on_value_unpacked(key)

    # --- compressing later -----------------------------------------------------------------------

    def pack_value_inline(self, key: bytes) -> None:
        """Store a small value inline in its key's entry, and compress it if appropriate.

        The pure-Python core only packs values that it compresses.
        """
        codec = self.codec
        slot = key_slot(key)
        if codec is None or type(self._values[slot].get(key, b"")) in INLINE_STORED_TYPES:
            return
        packed = pack_value(self._values[slot][key], self._serialize_extension_value)
        if packed is None or not codec.is_candidate(len(packed)):
            return
        if self._is_compression_needed(codec):
            self._compress(codec, slot, key, packed)
        else:
            codec.uncompressed_written_bytes += len(packed)
        codec.candidate_input_bytes += len(packed)
        codec.candidate_output_bytes += len(packed) - self.saved_bytes(key)

    def compress_key(self, key: bytes) -> None:
        """Compress a raw value now, even if new values aren't compressed.

        Call `pack_value_inline` first.
        """
        codec = self.codec
        slot = key_slot(key)
        form = self._values[slot].get(key)
        if (
            codec is None
            or codec.current_dictionary is None
            or form is None
            or type(form) is Compressed
        ):
            return
        if self._is_uncompressed_candidate(codec, key, form):
            codec.uncompressed_written_bytes = max(0, codec.uncompressed_written_bytes - len(form))
        self._recompress_if_needed(codec, slot, key, retries=False)

    def compress_some(self, position: int, work: int, retries: bool) -> int:
        """Compress about `work` bytes of values that are raw or use an earlier dictionary.

        Start at position 0, and continue at the returned position until that is 0. With `retries`,
        include the values that didn't shrink before. Don't call this while a command is running.
        """
        codec = self.codec
        if codec is None or codec.current_dictionary is None:
            return 0
        threshold, first = divmod(position, SLOT_COUNT)
        for slot in compress(range(first, SLOT_COUNT), islice(self._values, first, None)):
            threshold = threshold if slot == first else 0
            count = max(_SCAN_STEP_KEYS_MIN, len(self._values[slot]) // _SCAN_STEPS_PER_SLOT_MAX)
            while True:
                threshold, keys = self.scan_slot(slot, threshold, count)
                work -= sum(self._recompress_if_needed(codec, slot, key, retries) for key in keys)
                if not threshold:
                    break
                if work <= 0:
                    return threshold * SLOT_COUNT + slot
            if work <= 0:
                return (slot + 1) % SLOT_COUNT
        return 0

    def _recompress_if_needed(self, codec: Codec, slot: int, key: bytes, retries: bool) -> int:
        """Compress a value that is raw or uses an earlier dictionary. Return the bytes of work."""
        form = self._values[slot][key]
        if type(form) is Compressed:
            packed = (
                None if form.dictionary_usage is codec.current_dictionary else form.decompress()
            )
        else:
            packed = (
                pack_value(form, self._serialize_extension_value)
                if retries or key not in self._incompressible_keys
                else None
            )
        if packed is None or not codec.is_candidate(len(packed)):
            return _KEY_VISIT_WORK
        self._compress(codec, slot, key, packed)
        return _COMPRESSION_ATTEMPT_WORK + len(packed)

    def _compress(self, codec: Codec, slot: int, key: bytes, packed: bytes) -> None:
        old = self._values[slot][key]
        form = codec.compress(packed, old.value_type if type(old) is Compressed else type(old))
        if form is not None:
            if type(old) not in INLINE_STORED_TYPES:
                # A snapshot may be reading this object, and recognizes it by its identity.
                self.save_key_before_change(key, may_change=False)
            self._put_stored_form(slot, key, form)
            self._incompressible_keys.discard(key)
        elif type(old) is not Compressed:
            self._incompressible_keys.add(key)
        elif self._has_memory_to_decompress(codec):
            self._put_stored_form(
                slot, key, unpack_value(old.value_type, packed, self.encoding_limits)
            )
            self._incompressible_keys.add(key)

    # --- statistics ------------------------------------------------------------------------------

    def sample_values(self, attempts: int) -> list[bytes]:
        """Look at random keys, and return the values that are candidates for compression."""
        ends = list(accumulate(map(len, self._values)))
        samples = []
        for _ in range(attempts if ends[-1] else 0):
            position = self._random_below(ends[-1])
            slot = bisect_right(ends, position)
            form = next(islice(self._values[slot].values(), ends[slot] - position - 1, None))
            packed = (
                form.decompress()
                if type(form) is Compressed
                else pack_value(form, self._serialize_extension_value)
            )
            if packed is not None and len(packed) >= COMPRESSIBLE_MIN_BYTES:
                samples.append(packed)
        return samples

    def saved_bytes(self, key: bytes) -> int:
        """Return the number of bytes that compression saves for a key."""
        form = self._values[key_slot(key)].get(key)
        return form.uncompressed_size - len(form) if type(form) is Compressed else 0
