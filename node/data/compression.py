"""Value compression: train a dictionary when memory gets tight, and compress what is stored raw.

The store compresses new values as they are written (`core/store/compression.py`). This chore does
the three jobs that take longer, in this order of priority:

1. *Packing* (`packing.py`), if memory is too tight to leave that to its own chore.
2. A *training* builds a dictionary and tests it (`dictionary_trials.py`). The chore adopts it if it
   is better. `training_schedule.py` decides when to try again.
3. A *round* applies the dictionary to all values that need it (`compression_rounds.py`).

A new dictionary is trained on all data and then applied to all data. A node therefore never depends
on dictionaries that a restart or a replica couldn't find again.

The jobs normally run in the background. If memory fills up first, the chore is *behind*: writers
wait for it (see `memory/eviction.py`), and so does loading. A script or transaction can't wait, so
it does the work itself (`compress_if_over_limit`). `compression_pressure.py` defines the terms
*tight*, *near the limit* and *full cache*.
"""

from collections.abc import Callable, Generator
from typing import Final

from ..callbacks import do_nothing
from ..core import Codec
from ..core.store.dictionaries import COMPRESSIBLE_MAX_BYTES, load_zstd
from .chores import CHORE_STEP_MAX_NS, Chores
from .compression_pressure import UNLIMITED_BYTES, MemoryPressure
from .compression_rounds import Rounds
from .defrag import Defrag
from .dictionary_trials import DictionaryTrial, ThreadJobRunner, Trainer
from .keyspace import Keyspace
from .training_schedule import TrainingSchedule

#: The approximate memory of a dictionary with its tables and zstd's working memory.
DICTIONARY_MEMORY_BYTES: Final = 1 << 20
#: A dictionary isn't replaced while values still use this many.
_DICTIONARIES_MAX: Final = 4
#: Unpacked values can't be sampled or compressed, so they may only take 1/N of `maxmemory`.
_UNPACKED_BYTES_MAX_DIVISOR: Final = 16
#: A dictionary is only used if it saves this fraction of the memory, and more than it costs.
_MEMORY_SAVING_FRACTION_MIN: Final = 1 / 32
#: A new dictionary must shrink the values to this fraction of their size with the current one.
_NEW_DICTIONARY_SIZE_RATIO_MAX: Final = 0.9
#: A smaller gain is enough if growing data is about to reach the limit.
_URGENT_DICTIONARY_SIZE_RATIO_MAX: Final = 0.96
#: With this `Codec.uncompressed_written_max_bytes`, the loop never evicts keys by itself.
_ASK_BEFORE_EVICTING: Final = -1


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
        self._defrag = defrag
        self._timer = timer
        self._chore = chores.add("compression", self._step, self._backlog, high_backlog=1)
        self.codec: Final = Codec(timer)
        #: Called when `is_behind`, `used_bytes` or the size of the data may have changed.
        self.on_progress: Callable[[], None] = do_nothing
        self._pressure = MemoryPressure(keyspace, self.codec)
        self._rounds = Rounds(self.codec, self._pressure)
        self._schedule = TrainingSchedule(self.codec, self._pressure)
        self._trainer = Trainer(self._pressure, timer, warn, self._chore.wake)
        #: The remaining steps of the current training, or None between trainings.
        self._training: Generator[None, None, DictionaryTrial] | None = None
        #: The content of the current dictionary.
        self._dictionary_content: bytes | None = None
        #: The latest compression ratio that was measured while no work was pending.
        self._last_idle_ratio: float | None = None

    # --- settings ---------------------------------------------------------------------------------

    def set_job_runner(self, run_job: ThreadJobRunner) -> None:
        """Train with `run_job` from now on, so that training doesn't block the clients."""
        self._trainer.run_in_thread = run_job

    def configure(self, is_enabled: bool, maxmemory_bytes: int) -> None:
        """Apply the directives. May raise MissingLibraryError.

        Disabling compression doesn't expand all values, since they may not fit. They are thawed
        when they are used while there is room, and the dictionary is freed with the last one.
        """
        pressure = self._pressure
        if is_enabled:
            load_zstd()
            self._own_keyspace.use_codec(self.codec)
            pressure.keyspace.use_codec(self.codec)
        was_enabled = pressure.is_compression_enabled
        has_limit_changed = maxmemory_bytes != pressure.maxmemory_bytes
        pressure.maxmemory_bytes = maxmemory_bytes
        pressure.is_compression_enabled = is_enabled and maxmemory_bytes > 0
        if has_limit_changed:
            self._schedule.measure_growth_from(0)
        elif not was_enabled:
            # A cache that is already full keeps evicting, instead of waiting for the training.
            self._schedule.measure_growth_from(pressure.data_bytes)
        is_toggled = pressure.is_compression_enabled != was_enabled
        if self._dictionary_content is None and (is_toggled or (was_enabled and has_limit_changed)):
            self._schedule.end_pause()
        if not pressure.is_compression_enabled:
            self._cancel_training_and_round()
        self.check()
        self.on_progress()

    def set_non_data_memory(self, size_bytes: int) -> None:
        """Set the part of `maxmemory` that isn't available for data."""
        self._pressure.non_data_bytes = size_bytes
        self._update_thresholds()

    def set_loading_keyspace(self, keyspace: Keyspace | None) -> None:
        """Work on a keyspace that is being loaded aside, or with None, on the node's own again.

        The new keyspace has its own budget and gets its own dictionary.
        """
        self._pressure.keyspace = keyspace or self._own_keyspace
        if keyspace is None:
            # The keys have moved to other databases.
            self._rounds.start_over(has_dictionary=self._dictionary_content is not None)
            return
        if self._own_keyspace.codec is not None:
            keyspace.use_codec(self.codec)
        self.discard_dictionary()

    def discard_dictionary(self) -> None:
        """Stop using the dictionary and the samples, which contain parts of the values."""
        self._cancel_training_and_round()
        self._adopt_dictionary(None)
        self._schedule.end_pause()
        self._schedule.measure_growth_from(0)
        self.codec.uncompressed_written_bytes = 0
        self._last_idle_ratio = None
        self._update_thresholds()
        self.on_progress()

    def _cancel_training_and_round(self) -> None:
        self._training = None
        self._trainer.release_samples()
        self._rounds.cancel()
        self._pressure.would_reject_writes = False

    # --- statistics -------------------------------------------------------------------------------

    @property
    def used_bytes(self) -> int:
        """The memory of the dictionaries and the samples."""
        dictionary_count, _, _ = self.codec.usage_stats()
        return dictionary_count * DICTIONARY_MEMORY_BYTES + self._trainer.sample_bytes

    @property
    def expected_ratio(self) -> float | None:
        """The compression ratio to expect when memory is full, or None if it isn't known yet."""
        if not self._pressure.is_compression_enabled:
            return 1.0
        return self._last_idle_ratio if self._pressure.is_tight else None

    @property
    def training_count(self) -> int:
        """The number of dictionaries that were trained, including those that weren't adopted."""
        return self._trainer.count

    @property
    def training_ns(self) -> int:
        """The time that the thread has spent on training."""
        return self._trainer.spent_ns

    @property
    def round_count(self) -> int:
        """The number of rounds that have started."""
        return self._rounds.count

    def reset_counts(self) -> None:
        """Reset the statistics, for CONFIG RESETSTAT."""
        codec = self.codec
        self._trainer.count = 0
        self._trainer.spent_ns = 0
        self._rounds.count = 0
        codec.compressions = 0
        codec.decompressions = 0
        codec.hot_decompressions = 0
        codec.compressing_ns = 0
        codec.decompressing_ns = 0

    def check(self) -> None:
        """Watch for changes in the data, and free a dictionary that is no longer needed."""
        if self._own_keyspace.codec is None:
            return
        pressure = self._pressure
        _, value_count, saved_bytes = self.codec.usage_stats()
        if self._training is None:
            self._trainer.release_samples()
        if self._dictionary_content is not None and not value_count:
            is_empty = not any(each.key_count() for each in pressure.keyspace.existing_databases())
            if is_empty or not pressure.is_compression_enabled:
                self.discard_dictionary()
        self._schedule.record_data_size(pressure.data_bytes)
        self._rounds.settle_compressed_writes()
        is_settled = not (self._is_round_pending or self._is_packing_due)
        # While there are two keyspaces, the codec's statistics cover both.
        if pressure.is_tight and pressure.keyspace is self._own_keyspace and is_settled:
            self._record_savings(saved_bytes)
        self._update_thresholds()

    def _record_savings(self, saved_bytes: int) -> None:
        """Record the compression ratio, and drop a dictionary that costs more than it saves."""
        ratio = 1 + saved_bytes / max(1, self._pressure.data_bytes)
        self._schedule.record_ratio(ratio)
        if self._is_training_pending:
            return
        self._last_idle_ratio = ratio
        if self._dictionary_content is not None and saved_bytes < DICTIONARY_MEMORY_BYTES // 2:
            self._adopt_dictionary(None)

    # --- the memory limit -------------------------------------------------------------------------

    @property
    def is_behind(self) -> bool:
        """Whether memory is near the limit, and compression is about to free a useful amount.

        This always becomes False after a while, provided that the chore or `catch_up` runs.
        """
        if not self._is_active:
            return False
        self._update_thresholds()
        return self._pressure.is_near_limit and self._is_worth_waiting_for

    @property
    def is_training(self) -> bool:
        """Whether the thread is at work. `catch_up` may have nothing to do until it finishes."""
        job = self._trainer.job
        return job is not None and not job.is_done

    @property
    def has_work(self) -> bool:
        """Whether a training or a round is due or running, however much memory is free."""
        return self.is_training or bool(self._backlog())

    def catch_up(self, is_time_up: Callable[[], bool]) -> None:
        """Do some of the chore's work now. Don't call this while a command is running."""
        if self._step(is_time_up):
            self._chore.wake()

    def catch_up_fully(self, should_stop: Callable[[], bool] = lambda: False) -> None:
        """Block until `is_behind` is False or `should_stop`, without waiting for the thread."""
        while self.is_behind and not should_stop():
            job = self._trainer.job
            if job is not None and not job.is_done:
                job.run()
            self.catch_up(lambda: should_stop() or not self.is_behind)

    def compress_if_over_limit(self) -> None:
        """Compress for a moment if the limit is exceeded, on behalf of a command that can't wait.

        Call this before each command of a script or transaction. Otherwise, one that edits many
        keys would hold all of them uncompressed.
        """
        budget = self._pressure.keyspace.budget
        if budget.is_exceeded and self.is_behind:
            deadline_ns = self._timer() + CHORE_STEP_MAX_NS
            self.catch_up(lambda: not budget.is_exceeded or self._timer() >= deadline_ns)

    def try_compress_before_oom(self) -> bool:
        """Fall behind if there is any hope of freeing memory, and return `is_behind`.

        Call this before rejecting a write.
        """
        pressure = self._pressure
        if not (self._is_active and pressure.is_near_limit):
            return False
        if pressure.is_compression_enabled and self._dictionary_content is not None:
            self._rounds.start_as_last_resort()
        # As a last resort, more work counts as due. Stay in that mode only if there is any.
        pressure.would_reject_writes = True
        self._update_thresholds()
        if self._is_worth_waiting_for:
            self._chore.wake()
        else:
            pressure.would_reject_writes = False
        return self.is_behind

    @property
    def _is_active(self) -> bool:
        """Whether there is a limit, and compression is enabled or still has a dictionary."""
        pressure = self._pressure
        return pressure.is_compression_enabled or (
            self._dictionary_content is not None and pressure.maxmemory_bytes > 0
        )

    @property
    def _is_worth_waiting_for(self) -> bool:
        """Whether the pending work is worth waiting for. Retraining in a full cache isn't."""
        pressure = self._pressure
        if self._is_packing_due:
            return True
        if self._is_round_pending and (self._rounds.is_useful or pressure.would_evict_or_reject):
            return True
        is_training_urgent = self._schedule.has_data_grown or pressure.would_evict_or_reject
        return is_training_urgent and self._is_training_pending

    def _update_thresholds(self) -> None:
        """Set the thresholds that the core and the packer check."""
        pressure = self._pressure
        packer = self._own_keyspace.collection_packer
        pressure.update()
        if not self._is_active:
            packer.set_unpacked_max(None)
            self.codec.uncompressed_written_max_bytes = UNLIMITED_BYTES
            return
        unpacked_bytes = pressure.maxmemory_bytes // _UNPACKED_BYTES_MAX_DIVISOR
        packer.set_unpacked_max(
            0 if pressure.would_evict_or_reject else unpacked_bytes // COMPRESSIBLE_MAX_BYTES
        )
        # This depends on whether packing is due, so the packer's threshold comes first.
        self.codec.uncompressed_written_max_bytes = self._raw_bytes_before_asking()

    def _raw_bytes_before_asking(self) -> int:
        """Return how much may be stored raw until the loop stops evicting keys by itself."""
        pressure = self._pressure
        if self._is_worth_waiting_for or not (pressure.is_near_limit and pressure.is_full_cache):
            # The data may reach the limit before the next check.
            return _ASK_BEFORE_EVICTING
        can_run_rounds = pressure.is_compression_enabled and self._dictionary_content is not None
        if can_run_rounds and self._rounds.is_useful:
            return self._rounds.start_raw_bytes
        return UNLIMITED_BYTES

    # --- the chore --------------------------------------------------------------------------------

    @property
    def _is_packing_due(self) -> bool:
        """Whether the packer is due, and memory is too tight to leave that to its own chore."""
        pressure = self._pressure
        is_urgent = self._is_active and (pressure.is_tight or pressure.is_near_limit)
        return is_urgent and pressure.keyspace.collection_packer.is_step_due

    @property
    def _is_training_pending(self) -> bool:
        """Whether a training is running or due."""
        if self._training is not None:
            return True
        # Each dictionary is applied before the next is trained, so that old ones don't pile up.
        if self._rounds.has_new_dictionary:
            return False
        return self._pressure.is_tight and self._schedule.is_due

    @property
    def _can_advance_training(self) -> bool:
        return self._is_training_pending and not self.is_training

    @property
    def _is_round_pending(self) -> bool:
        """Whether a round is running or due."""
        return (
            self._dictionary_content is not None
            and self._pressure.is_compression_enabled
            and self._rounds.is_running_or_due
        )

    def _backlog(self) -> int:
        return int(
            self._is_packing_due
            or self._can_advance_training
            or (self._pressure.is_tight and self._is_round_pending)
        )

    def _step(self, is_time_up: Callable[[], bool]) -> bool:
        while self._backlog():
            if self._is_packing_due:
                # Unpacked values count as memory but can't be sampled, which would spoil a trial.
                self._pressure.keyspace.collection_packer.step(is_time_up)
            elif self._can_advance_training:
                self._advance_training()
            else:
                self._rounds.step()
            if is_time_up():
                break
        # Compressed values move to other pages, and the space they leave must be returned in time.
        self._defrag.catch_up()
        if not (self._is_packing_due or self._is_round_pending or self._is_training_pending):
            self._pressure.would_reject_writes = False
        self.check()
        self.on_progress()
        return bool(self._backlog())

    # --- dictionaries -----------------------------------------------------------------------------

    def _advance_training(self) -> None:
        """Continue the current training, or start one."""
        self._training = self._training or self._trainer.run(self._dictionary_content)
        try:
            next(self._training)
        except StopIteration as done:
            self._training = None
            # A training that has raised an exception ends without a result.
            if done.value is not None:
                self._finish_training(done.value)

    def _finish_training(self, trial: DictionaryTrial) -> None:
        """Adopt the new dictionary if it is better, and schedule the next training.

        A trial never discards the current dictionary. `check` does that once it saves too little.
        """
        is_first = self._dictionary_content is None
        was_adopted = self._is_improvement(trial) and self._adopt_dictionary(
            trial.dictionary_content
        )
        if was_adopted:
            self._rounds.is_useful = is_first or self._schedule.has_data_grown
        self._schedule.record_training(trial.sampled_at_data_bytes, was_adopted=was_adopted)

    def _is_improvement(self, trial: DictionaryTrial) -> bool:
        """Return whether a dictionary is worth its memory, and beats the current one."""
        cost_fraction = DICTIONARY_MEMORY_BYTES / self._pressure.maxmemory_bytes
        if trial.memory_saving_fraction < max(_MEMORY_SAVING_FRACTION_MIN, 2 * cost_fraction):
            return False
        if self._dictionary_content is None:
            return True
        is_urgent = self._schedule.has_data_grown and self._pressure.is_near_limit
        ratio = _URGENT_DICTIONARY_SIZE_RATIO_MAX if is_urgent else _NEW_DICTIONARY_SIZE_RATIO_MAX
        is_smaller = trial.bytes_with_new_dictionary <= ratio * trial.bytes_with_current_dictionary
        dictionary_count, _, _ = self.codec.usage_stats()
        return is_smaller and dictionary_count < _DICTIONARIES_MAX

    def _adopt_dictionary(self, content: bytes | None) -> bool:
        """Use another dictionary, or none. Return False if the process has too many."""
        if not self.codec.set_dictionary(content):
            return False
        self._dictionary_content = content
        self._rounds.start_over(has_dictionary=content is not None)
        self._schedule.reset_ratio()
        return True
