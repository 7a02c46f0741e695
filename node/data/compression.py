"""Value compression: train a dictionary when memory gets tight, and compress what is stored raw.

The store compresses new values as they are written (`core/store/compression.py`). This chore does
the two jobs that take longer:

* *Training* samples the values, builds a dictionary in a thread, and measures it on other samples.
* A *round* visits all keys, and compresses the values that are raw or use an earlier dictionary.

A new dictionary is trained on all data and then applied to all data. A node therefore never depends
on dictionaries that a restart or a replica couldn't find again.

Both normally run in the background, after the packer (`packing.py`) has caught up. If memory fills
up first, the chore is *behind*: writers wait for it (see `memory/eviction.py`), and so does
loading. A script or transaction can't wait, so it does the work itself (`compress_if_over_limit`).

A *full cache* has had to evict keys, so its data doesn't fit in any case. It gives up a few more
keys to save CPU time. Every other node compresses what it can before it evicts or rejects anything.
"""

from collections import Counter
from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from typing import Any, Final

from ..callbacks import do_nothing
from ..core import NO_EVICTION, Codec
from ..core.store.dictionaries import COMPRESSIBLE_MAX_BYTES, Dictionary, load_zstd
from .chores import CHORE_STEP_MAX_NS, Chores
from .database import Database
from .defrag import Defrag
from .dictionary_trials import DictionaryTrial, TrainingJob, compressed_size
from .keyspace import Keyspace

#: Runs a function in a thread. The loop then calls back with its result or its failure.
ThreadJobRunner = Callable[[Callable[[], Any], Callable[[Any, BaseException | None], None]], None]

#: The approximate memory of a dictionary with its tables and zstd's working memory.
DICTIONARY_MEMORY_BYTES: Final = 1 << 20
#: A dictionary isn't replaced while values still use this many.
_DICTIONARIES_MAX: Final = 4
#: Memory is close to the limit when less than 1/N of `maxmemory` is free.
_NEAR_LIMIT_DIVISOR: Final = 16
#: A round starts when 1/N of `maxmemory` has been stored raw. In a full cache, raw values displace
#: keys, so reads alone may thaw less than that. Even less is worth a round as a last resort.
_ROUND_START_RAW_BYTES_DIVISOR: Final = 16
_NEAR_LIMIT_ROUND_START_DIVISOR: Final = 64
_PRE_EVICTION_ROUND_DIVISOR: Final = 1024
#: A cache stops being full when 1/N of `maxmemory` is free.
_CACHE_NOT_FULL_HEADROOM_DIVISOR: Final = 8
#: Eviction may start when 1/N of `maxmemory` is free, because it keeps a reserve.
_EVICTION_RESERVE_DIVISOR: Final = 128
#: In a full cache, values may thaw until the limit is exceeded by 1/N of `maxmemory`.
_DECOMPRESS_OVERSHOOT_DIVISOR: Final = 1024
#: Unpacked values can't be sampled or compressed, so they may only take 1/N of `maxmemory`.
_UNPACKED_BYTES_MAX_DIVISOR: Final = 16
#: A full cache only waits for a round if that or the previous one has freed 1/N of `maxmemory`.
_ROUND_SAVINGS_MIN_DIVISOR: Final = 256
#: Sampling stops at 1/N of `maxmemory` within these bounds, at this many values, or after looking
#: at this many keys. Training holds the GIL for about 0.3 ms per 1,000 values.
_SAMPLE_BYTES_DIVISOR: Final = 32
_SAMPLE_MIN_BYTES: Final = 256 << 10
_SAMPLE_MAX_BYTES: Final = 2 << 20
_SAMPLES_MAX: Final = 8000
_SAMPLE_ATTEMPTS_MAX: Final = 50_000
#: One sample in this many is used to measure the dictionary instead of to train it.
_HOLDOUT_SAMPLE_STRIDE: Final = 8
#: A value with more copies than this among the samples is common, and may be used for both.
_COMMON_VALUE_COUNT_THRESHOLD: Final = 2
#: A dictionary is only used if it saves this fraction of the memory, and more than it costs.
_MEMORY_SAVING_FRACTION_MIN: Final = 1 / 32
#: A new dictionary must shrink the values to this fraction of their size with the current one.
_NEW_DICTIONARY_SIZE_RATIO_MAX: Final = 0.9
#: A smaller gain is enough if growing data is about to reach the limit.
_URGENT_DICTIONARY_SIZE_RATIO_MAX: Final = 0.96
#: Training is repeated when the compression ratio of all data falls to this fraction of its peak,
_RETRAIN_RATIO_THRESHOLD: Final = 7 / 8
#: when memory is close to the limit after growing by 1/N of `maxmemory`,
_RETRAIN_GROWTH_DIVISOR: Final = 8
#: and after a pause, measured in multiples of `maxmemory` written. It doubles within these bounds.
_RETRAIN_MAXMEMORY_MULTIPLE_MIN: Final = 1 / 2
_RETRAIN_MAXMEMORY_MULTIPLE_MAX: Final = 16
_UNLIMITED_BYTES: Final = 1 << 62
#: The amount of work between two reads of the clock, about 0.1 ms.
_BYTES_PER_CLOCK_CHECK: Final = 8192
_SAMPLE_BATCH_SIZE: Final = 8


def _run_synchronously(
    job: Callable[[], Any], done: Callable[[Any, BaseException | None], None]
) -> None:
    done(job(), None)


class Compression:
    """A node's "compression" chore."""

    def __init__(
        self,
        keyspace: Keyspace,
        chores: Chores,
        defrag: Defrag,
        timer: Callable[[], int],
        warn: Callable[[str], None],
    ) -> None:
        self._own_keyspace = keyspace
        self._keyspace = keyspace
        self._defrag = defrag
        self._timer = timer
        self._warn = warn
        self.codec: Final = Codec(timer)
        self._run_in_thread: ThreadJobRunner = _run_synchronously
        #: Called when `is_behind`, `used_bytes` or the size of the data may have changed.
        self.on_progress: Callable[[], None] = do_nothing
        self.training_count = 0
        self.training_ns = 0
        self.round_count = 0
        self._maxmemory_bytes = 0
        #: `maxmemory`, or 0 while compression is disabled.
        self._maxmemory_if_enabled = 0
        #: The part of `maxmemory` that isn't available for data.
        self._non_data_memory_bytes = 0
        #: The content of the current dictionary.
        self._dictionary_content: bytes | None = None
        self._training_generator: Iterator[None] | None = None
        #: The most recent job. It outlives a canceled training, and delays the next one.
        self._training_job: TrainingJob | None = None
        self._sample_bytes = 0
        self._round_generator: Iterator[None] | None = None
        #: Whether all values have yet to be visited with the current dictionary.
        self._has_new_dictionary = False
        #: Whether the current or next round is expected to free enough to be worth waiting for.
        self._is_round_useful = True
        #: Whether writes would be rejected without the work in progress.
        self._would_reject_writes = False
        #: Whether keys were evicted since there was last plenty of room.
        self._has_evicted_recently = False
        #: The latest count of evicted keys.
        self._evicted_count = 0
        #: The part of the codec's `candidate_input_bytes` that is known not to be raw.
        self._settled_input_bytes = 0
        #: The codec's `candidate_input_bytes` after the last training.
        self._input_bytes_at_last_training = 0
        #: The number of times that `maxmemory` must be written before the next training.
        self._retrain_maxmemory_multiple = 0.0
        #: The lowest memory usage since the last training.
        self._lowest_data_bytes = 0
        #: The highest compression ratio since the last training.
        self._best_ratio = 1.0
        self._has_ratio_worsened = False
        #: The latest compression ratio that was measured while no work was pending.
        self._last_idle_compression_ratio: float | None = None
        self._chore = chores.add("compression", self._step, self._backlog, high_backlog=1)

    def set_job_runner(self, run_job: ThreadJobRunner) -> None:
        """Train with `run_job` from now on, so that training doesn't block the clients."""
        self._run_in_thread = run_job

    def configure(self, is_enabled: bool, maxmemory_bytes: int) -> None:
        """Apply the directives. May raise MissingLibraryError.

        Disabling compression doesn't expand all values, since they may not fit. They are thawed
        when they are used while there is room, and the dictionary is freed with the last one.
        """
        if is_enabled:
            load_zstd()
            self._own_keyspace.use_codec(self.codec)
            self._keyspace.use_codec(self.codec)
        limit_bytes = maxmemory_bytes if is_enabled else 0
        if maxmemory_bytes != self._maxmemory_bytes:
            self._lowest_data_bytes = 0
        elif not self._maxmemory_if_enabled:
            # A cache that is already full keeps evicting, instead of waiting for the training.
            self._lowest_data_bytes = self._data_bytes
        if limit_bytes != self._maxmemory_if_enabled and self._dictionary_content is None:
            self._retrain_maxmemory_multiple = 0
        self._maxmemory_bytes = maxmemory_bytes
        self._maxmemory_if_enabled = limit_bytes
        if not limit_bytes:
            self._cancel_training_and_round()
        self.check()
        self.on_progress()

    def set_non_data_memory(self, size_bytes: int) -> None:
        """Set the part of `maxmemory` that isn't available for data."""
        self._non_data_memory_bytes = size_bytes
        self._update_thresholds()

    def set_loading_keyspace(self, keyspace: Keyspace | None) -> None:
        """Work on a keyspace that is being loaded aside, or with None, on the node's own again.

        The new keyspace has its own budget and gets its own dictionary.
        """
        self._keyspace = keyspace or self._own_keyspace
        if keyspace is None:
            # The keys have moved to other databases, so a round has to start over.
            self._round_generator = None
            self._has_new_dictionary = self._dictionary_content is not None
            return
        if self._own_keyspace.codec is not None:
            keyspace.use_codec(self.codec)
        self.discard_dictionary()

    def discard_dictionary(self) -> None:
        """Stop using the dictionary and the samples, which contain parts of the values."""
        self._cancel_training_and_round()
        self._adopt_dictionary(None)
        self._retrain_maxmemory_multiple = 0
        self._lowest_data_bytes = 0
        self.codec.uncompressed_written_bytes = 0
        self._last_idle_compression_ratio = None
        self._update_thresholds()
        self.on_progress()

    def _cancel_training_and_round(self) -> None:
        self._training_generator = None
        self._round_generator = None
        self._would_reject_writes = False
        if not self.is_training:
            self._training_job = None
            self._sample_bytes = 0

    @property
    def used_bytes(self) -> int:
        """The memory of the dictionaries and the samples."""
        return self.codec.usage_stats()[0] * DICTIONARY_MEMORY_BYTES + self._sample_bytes

    @property
    def expected_ratio(self) -> float | None:
        """The compression ratio to expect when memory is full, or None if it isn't known yet."""
        if not self._maxmemory_if_enabled:
            return 1.0
        return self._last_idle_compression_ratio if self._is_memory_tight else None

    def reset_counts(self) -> None:
        """Reset the statistics, for CONFIG RESETSTAT."""
        codec = self.codec
        self.training_count = 0
        self.training_ns = 0
        self.round_count = 0
        codec.compressions = 0
        codec.decompressions = 0
        codec.hot_decompressions = 0
        codec.compressing_ns = 0
        codec.decompressing_ns = 0

    def check(self) -> None:
        """Watch for changes in the data, and free a dictionary that is no longer needed."""
        if self._own_keyspace.codec is None:
            return
        _, value_count, saved_bytes = self.codec.usage_stats()
        if self._training_generator is None and not self.is_training:
            self._training_job = None
            self._sample_bytes = 0
        if self._dictionary_content is not None and not value_count:
            is_empty = not any(each.key_count() for each in self._databases())
            if is_empty or not self._maxmemory_if_enabled:
                self.discard_dictionary()
        self._lowest_data_bytes = min(self._lowest_data_bytes, self._data_bytes)
        # Writes that were compressed immediately don't explain values that become raw later.
        settled_bytes = self.codec.candidate_input_bytes - self.codec.uncompressed_written_bytes
        self._settled_input_bytes = max(self._settled_input_bytes, settled_bytes)
        # While there are two keyspaces, the codec's statistics cover both.
        is_settled = not (self._is_round_pending or self._is_packing_due)
        if self._is_memory_tight and self._keyspace is self._own_keyspace and is_settled:
            ratio = 1 + saved_bytes / max(1, self._data_bytes)
            self._best_ratio = max(self._best_ratio, ratio)
            self._has_ratio_worsened = ratio < _RETRAIN_RATIO_THRESHOLD * self._best_ratio
            if not self._is_training_pending:
                self._last_idle_compression_ratio = ratio
            is_useless = (
                self._dictionary_content is not None and saved_bytes < DICTIONARY_MEMORY_BYTES // 2
            )
            if is_useless and not self._is_training_pending:
                self._adopt_dictionary(None)
        self._update_thresholds()

    # --- the memory limit -------------------------------------------------------------------------

    @property
    def is_behind(self) -> bool:
        """Whether memory is close to the limit, and compression is about to free a useful amount.

        This always becomes False after a while, provided that the chore or `catch_up` runs.
        """
        if not self._is_active:
            return False
        self._update_thresholds()
        return self._is_near_limit and self._is_worth_waiting_for

    @property
    def is_training(self) -> bool:
        """Whether the thread is at work. `catch_up` may have nothing to do until it finishes."""
        return self._training_job is not None and not self._training_job.is_done

    @property
    def has_work(self) -> bool:
        """Whether a training or a round is due or running, however much memory is free."""
        return self.is_training or bool(self._backlog())

    def catch_up(self, is_time_up: Callable[[], bool]) -> None:
        """Do some of the chore's work now. Don't call this while a command is running."""
        if self._step(is_time_up):
            self._chore.wake()

    def catch_up_fully(self, should_stop: Callable[[], bool] = bool) -> None:
        """Block until `is_behind` is False or `should_stop`, without waiting for the thread."""
        while self.is_behind and not should_stop():
            if self._training_job is not None and self.is_training:
                self._training_job.run()
            self.catch_up(lambda: should_stop() or not self.is_behind)

    def compress_if_over_limit(self) -> None:
        """Compress for a moment if the limit is exceeded, on behalf of a command that can't wait.

        Call this before each command of a script or transaction. Otherwise, one that edits many
        keys would hold all of them uncompressed.
        """
        budget = self._keyspace.budget
        if budget.is_exceeded and self.is_behind:
            deadline_ns = self._timer() + CHORE_STEP_MAX_NS
            self.catch_up(lambda: not budget.is_exceeded or self._timer() >= deadline_ns)

    def try_compress_before_oom(self) -> bool:
        """Fall behind if there is any hope of freeing memory, and return `is_behind`.

        Call this before rejecting a write.
        """
        if not (self._is_active and self._is_near_limit):
            return False
        has_raw = (
            self.codec.uncompressed_written_bytes
            > self._maxmemory_if_enabled // _PRE_EVICTION_ROUND_DIVISOR
        )
        if self._maxmemory_if_enabled and self._dictionary_content is not None and has_raw:
            self._round_generator = self._round_generator or self._run_round()
        self._would_reject_writes = True
        self._update_thresholds()
        self._would_reject_writes = self._is_worth_waiting_for
        if self._would_reject_writes:
            self._chore.wake()
        return self.is_behind

    @property
    def _is_active(self) -> bool:
        """Whether there is a limit, and compression is enabled or still has a dictionary."""
        return bool(
            self._maxmemory_if_enabled or (self._maxmemory_bytes and self._dictionary_content)
        )

    @property
    def _data_bytes(self) -> int:
        return self._keyspace.budget.used_bytes

    @property
    def _is_memory_tight(self) -> bool:
        return (
            bool(self._maxmemory_if_enabled)
            and self._data_bytes >= self.codec.compress_above_used_bytes
        )

    def _data_bytes_with_headroom(self, divisor: int) -> int:
        """Return the size of the data at which 1/`divisor` of `maxmemory` is free."""
        return (
            self._maxmemory_bytes - self._non_data_memory_bytes - self._maxmemory_bytes // divisor
        )

    @property
    def _is_near_limit(self) -> bool:
        return self._data_bytes >= max(
            self._maxmemory_if_enabled // 2, self._data_bytes_with_headroom(_NEAR_LIMIT_DIVISOR)
        )

    @property
    def _has_eviction_policy(self) -> bool:
        return bool(self._own_keyspace.budget.eviction_order != NO_EVICTION)

    @property
    def _is_evicting_cache(self) -> bool:
        # A replica can't tell, because its primary evicts the keys.
        return self._has_eviction_policy and (
            self._has_evicted_recently or self._own_keyspace.is_replica
        )

    @property
    def _would_start_evicting(self) -> bool:
        is_at_limit = self._data_bytes > self._data_bytes_with_headroom(_EVICTION_RESERVE_DIVISOR)
        return is_at_limit and self._has_eviction_policy and not self._is_evicting_cache

    @property
    def _would_evict_or_reject(self) -> bool:
        return self._would_reject_writes or self._would_start_evicting

    @property
    def _has_grown_enough_to_retrain(self) -> bool:
        return (
            self._data_bytes - self._lowest_data_bytes
            >= self._maxmemory_if_enabled // _RETRAIN_GROWTH_DIVISOR
        )

    @property
    def _is_worth_waiting_for(self) -> bool:
        """Whether the pending work is worth waiting for. Retraining in a full cache isn't."""
        if self._is_packing_due:
            return True
        if self._is_round_pending and (self._is_round_useful or self._would_evict_or_reject):
            return True
        return (
            self._has_grown_enough_to_retrain or self._would_evict_or_reject
        ) and self._is_training_pending

    def _update_thresholds(self) -> None:
        """Set the thresholds that the core and the packer check."""
        codec = self.codec
        limit_bytes = self._maxmemory_if_enabled
        self._update_has_evicted()
        unpacked_count = (
            self._maxmemory_bytes // _UNPACKED_BYTES_MAX_DIVISOR // COMPRESSIBLE_MAX_BYTES
        )
        if self._is_active:
            self._own_keyspace.collection_packer.set_unpacked_max(
                0 if self._would_evict_or_reject else unpacked_count
            )
        else:
            self._own_keyspace.collection_packer.set_unpacked_max(None)
        codec.compress_above_used_bytes = limit_bytes // 2 if limit_bytes else _UNLIMITED_BYTES
        if not self._maxmemory_bytes:
            codec.decompress_below_used_bytes = _UNLIMITED_BYTES
        elif not (self._is_evicting_cache and limit_bytes):
            # Leave the remaining memory to writes.
            codec.decompress_below_used_bytes = self._data_bytes_with_headroom(_NEAR_LIMIT_DIVISOR)
        else:
            # Hot keys must also thaw in a cache that stays at its limit.
            slack_bytes = limit_bytes // _DECOMPRESS_OVERSHOOT_DIVISOR
            codec.decompress_below_used_bytes = (
                limit_bytes - self._non_data_memory_bytes + slack_bytes
            )
        if not self._is_active:
            codec.uncompressed_written_max_bytes = _UNLIMITED_BYTES
        elif self._is_worth_waiting_for or not (self._is_near_limit and self._is_evicting_cache):
            # The data may reach the limit before the next check, so the loop has to ask first.
            codec.uncompressed_written_max_bytes = -1
        elif limit_bytes and self._dictionary_content is not None and self._is_round_useful:
            codec.uncompressed_written_max_bytes = self._round_trigger_raw_bytes
        else:
            codec.uncompressed_written_max_bytes = _UNLIMITED_BYTES

    def _update_has_evicted(self) -> None:
        count = self._own_keyspace.budget.evicted_count
        if self._data_bytes < self._data_bytes_with_headroom(_CACHE_NOT_FULL_HEADROOM_DIVISOR):
            self._has_evicted_recently = False
        elif count > self._evicted_count:
            self._has_evicted_recently = True
        self._evicted_count = count

    # --- the chore --------------------------------------------------------------------------------

    def _databases(self) -> list[Database]:
        return self._keyspace.existing_databases()

    @property
    def _can_advance_training(self) -> bool:
        return self._is_training_pending and not self.is_training

    @property
    def _is_packing_due(self) -> bool:
        """Whether the packer is due, and memory is too tight to leave that to its own chore."""
        is_tight = self._is_active and (self._is_memory_tight or self._is_near_limit)
        return is_tight and self._keyspace.collection_packer.is_step_due

    def _backlog(self) -> int:
        return int(
            self._is_packing_due
            or self._can_advance_training
            or (self._is_memory_tight and self._is_round_pending)
        )

    def _step(self, is_time_up: Callable[[], bool]) -> bool:
        while self._backlog():
            if self._is_packing_due:
                # Unpacked values count as memory but can't be sampled, which would spoil a trial.
                self._keyspace.collection_packer.step(is_time_up)
            elif self._can_advance_training:
                self._training_generator = self._training_generator or self._train()
                if next(self._training_generator, True):
                    self._training_generator = None
            else:
                self._round_generator = self._round_generator or self._run_round()
                if next(self._round_generator, True):
                    self._round_generator = None
            if is_time_up():
                break
        # Compressed values move to other pages, and the space they leave must be returned in time.
        self._defrag.catch_up()
        if not (self._is_packing_due or self._is_round_pending or self._is_training_pending):
            self._would_reject_writes = False
        self.check()
        self.on_progress()
        return bool(self._backlog())

    # --- rounds -----------------------------------------------------------------------------------

    @property
    def _round_trigger_raw_bytes(self) -> int:
        if self._would_start_evicting:
            return self._maxmemory_if_enabled // _PRE_EVICTION_ROUND_DIVISOR
        max_bytes = self._maxmemory_if_enabled // _ROUND_START_RAW_BYTES_DIVISOR
        if not self._is_near_limit:
            return max_bytes
        written_bytes = self.codec.candidate_input_bytes - self._settled_input_bytes
        return min(
            max_bytes, self._maxmemory_if_enabled // _NEAR_LIMIT_ROUND_START_DIVISOR + written_bytes
        )

    @property
    def _is_round_pending(self) -> bool:
        """Whether a round is running or due."""
        if self._dictionary_content is None or not self._maxmemory_if_enabled:
            return False
        is_due = (
            self._has_new_dictionary
            or self.codec.uncompressed_written_bytes > self._round_trigger_raw_bytes
        )
        return is_due or self._round_generator is not None

    def _run_round(self) -> Iterator[None]:
        self.codec.uncompressed_written_bytes = 0
        self._settled_input_bytes = self.codec.candidate_input_bytes
        self.round_count += 1
        freed_bytes = 0
        useful_bytes = self._maxmemory_if_enabled // _ROUND_SAVINGS_MIN_DIVISOR
        for database in self._databases():
            position = 0
            while True:
                before_bytes = self._data_bytes
                position = database.compress_some(
                    position, _BYTES_PER_CLOCK_CHECK, self._has_new_dictionary
                )
                freed_bytes += before_bytes - self._data_bytes
                self._is_round_useful |= freed_bytes >= useful_bytes
                yield
                if not position:
                    break
        self._has_new_dictionary = False
        self._is_round_useful = freed_bytes >= useful_bytes

    # --- training ---------------------------------------------------------------------------------

    @property
    def _is_training_pending(self) -> bool:
        """Whether a training is running or due."""
        if self._training_generator is not None:
            return True
        # Each dictionary is applied before the next is trained, so that old ones don't pile up.
        if self._has_new_dictionary or not self._is_memory_tight:
            return False
        written_bytes = self.codec.candidate_input_bytes - self._input_bytes_at_last_training
        return (
            written_bytes >= self._retrain_maxmemory_multiple * self._maxmemory_if_enabled
            or self._has_ratio_worsened
            or (self._has_grown_enough_to_retrain and self._is_near_limit)
        )

    def _train(self) -> Iterator[None]:
        samples, memory_bytes = yield from self._collect_samples()
        sampled_at_bytes = self._data_bytes
        tests = samples[::_HOLDOUT_SAMPLE_STRIDE]
        del samples[::_HOLDOUT_SAMPLE_STRIDE]
        # A key can be drawn twice, and a dictionary that contains a test value only seems better.
        counts = Counter(samples)
        tested = set(tests)
        samples = [
            each
            for each in samples
            if each not in tested or counts[each] > _COMMON_VALUE_COUNT_THRESHOLD
        ]
        del counts
        job = TrainingJob(samples, self._timer)
        self._training_job = job
        del samples
        self._start_training_job(job)
        yield  # The training isn't resumed until the job is done.
        self.training_count += 1
        self.training_ns += job.spent_ns
        sizes = []
        for content in (self._dictionary_content, job.dictionary_content):
            dictionary = None if content is None else Dictionary(content)
            sizes.append(0)
            for value in tests:
                sizes[-1] += compressed_size(dictionary, value)
                yield
        self._adopt_dictionary_if_better(
            DictionaryTrial(sum(map(len, tests)), sizes[0], sizes[1], memory_bytes),
            job.dictionary_content,
        )
        # The data that has arrived since the sampling may be of another kind, so it's growth.
        self._lowest_data_bytes = min(self._lowest_data_bytes, sampled_at_bytes)

    def _collect_samples(self) -> Generator[None, None, tuple[list[bytes], float]]:
        """Return random values, and the memory that the tested share of them stands for."""
        samples: list[bytes] = []
        self._sample_bytes = 0
        attempts = 0
        target_bytes = max(_SAMPLE_MIN_BYTES, self._maxmemory_if_enabled // _SAMPLE_BYTES_DIVISOR)
        target_bytes = min(target_bytes, _SAMPLE_MAX_BYTES)
        while self._sample_bytes < target_bytes and len(samples) < _SAMPLES_MAX:
            databases = self._databases()
            key_count = sum(each.key_count() for each in databases)
            if not key_count or attempts >= _SAMPLE_ATTEMPTS_MAX:
                break
            # Choose a database in proportion to its number of keys.
            position = self._keyspace.rng.randrange(key_count)
            for database in databases:
                position -= database.key_count()
                if position < 0:
                    found = database.sample_values(_SAMPLE_BATCH_SIZE)
                    samples += found
                    self._sample_bytes += sum(map(len, found))
                    break
            attempts += _SAMPLE_BATCH_SIZE
            yield
        key_count = max(1, sum(each.key_count() for each in self._databases()))
        return samples, max(1.0, self._data_bytes / key_count * attempts / _HOLDOUT_SAMPLE_STRIDE)

    def _start_training_job(self, job: TrainingJob) -> None:
        try:
            self._run_in_thread(job.run, self._on_job_done)
        except (RuntimeError, OSError) as failure:
            self._warn(
                f"Cannot start a thread for value compression: {failure}. Clients have to wait "
                "while the dictionary is trained."
            )
            with suppress(MemoryError):  # The job then has no result.
                job.run()

    def _on_job_done(self, result: None, failure: BaseException | None) -> None:
        if failure is not None:
            self._warn(f"Cannot train a dictionary for value compression: {failure!r}")
        self._chore.wake()

    def _adopt_dictionary_if_better(self, trial: DictionaryTrial, content: bytes | None) -> None:
        """Adopt the new dictionary if it is better.

        A trial never discards the current dictionary. `check` does that once it saves too little.
        """
        is_first = self._dictionary_content is None
        max_size_ratio = (
            _URGENT_DICTIONARY_SIZE_RATIO_MAX
            if self._has_grown_enough_to_retrain and self._is_near_limit
            else _NEW_DICTIONARY_SIZE_RATIO_MAX
        )
        is_better = is_first or (
            trial.bytes_with_new_dictionary <= max_size_ratio * trial.bytes_with_current_dictionary
            and self.codec.usage_stats()[0] < _DICTIONARIES_MAX
        )
        is_worthwhile = trial.memory_saving_fraction >= max(
            _MEMORY_SAVING_FRACTION_MIN, 2 * DICTIONARY_MEMORY_BYTES / self._maxmemory_if_enabled
        )
        if is_better and is_worthwhile and self._adopt_dictionary(content):
            self._is_round_useful = is_first or self._has_grown_enough_to_retrain
            self._retrain_maxmemory_multiple = 0
        self._retrain_maxmemory_multiple = min(
            max(_RETRAIN_MAXMEMORY_MULTIPLE_MIN, 2 * self._retrain_maxmemory_multiple),
            _RETRAIN_MAXMEMORY_MULTIPLE_MAX,
        )
        self._input_bytes_at_last_training = self.codec.candidate_input_bytes
        self._lowest_data_bytes = self._data_bytes
        self._best_ratio = 1.0
        self._has_ratio_worsened = False

    def _adopt_dictionary(self, content: bytes | None) -> bool:
        if not self.codec.set_dictionary(content):
            return False
        self._dictionary_content = content
        self._round_generator = None
        self._has_new_dictionary = content is not None
        self._best_ratio = 1.0
        self._has_ratio_worsened = False
        return True
