"""Train a dictionary, and measure how well it compresses values that it wasn't trained on.

A *training* samples the values, sets some of them aside as test values, builds a dictionary from
the others in a thread, and then compresses the test values with both dictionaries.
"""

from collections import Counter
from collections.abc import Callable, Generator
from contextlib import suppress
from typing import Any, Final

from attrs import frozen

from ..core.store.dictionaries import HEADER_BYTES, Dictionary, is_compression_worthwhile, train
from .compression_pressure import MemoryPressure

#: Runs a function in a thread. The loop then calls back with its result or its failure.
ThreadJobRunner = Callable[[Callable[[], Any], Callable[[Any, BaseException | None], None]], None]

#: Sampling stops at 1/N of `maxmemory` within these bounds, at this many values, or after looking
#: at this many keys. Training holds the GIL for about 0.3 ms per 1,000 values.
_SAMPLE_BYTES_DIVISOR: Final = 32
_SAMPLE_MIN_BYTES: Final = 256 << 10
_SAMPLE_MAX_BYTES: Final = 2 << 20
_SAMPLES_MAX: Final = 8000
_SAMPLE_ATTEMPTS_MAX: Final = 50_000
_SAMPLE_BATCH_SIZE: Final = 8
#: One sample in this many is a test value.
_TEST_VALUE_STRIDE: Final = 8
#: A value with more copies than this among the samples is common, and may be used for both.
_COMMON_VALUE_COUNT_THRESHOLD: Final = 2


class TrainingJob:
    """The part of a training that runs in a thread.

    The result is stored here rather than passed to the loop, so that it's also available while the
    node loads its data before the loop has started.
    """

    def __init__(self, samples: list[bytes], timer: Callable[[], int]) -> None:
        self._samples = samples
        self._timer = timer
        self.spent_ns = 0
        self.dictionary_content: bytes | None = None
        self.is_done = False

    def run(self) -> None:
        """Train a dictionary, and free the samples."""
        started_ns = self._timer()
        try:
            self.dictionary_content = train(self._samples) or self.dictionary_content
            self.spent_ns = self._timer() - started_ns
        finally:
            self._samples = []
            self.is_done = True


@frozen
class DictionaryTrial:
    """The result of a training."""

    #: The new dictionary, or None if the samples weren't enough for one.
    dictionary_content: bytes | None
    #: The size of all data when the samples were complete.
    sampled_at_data_bytes: int
    #: The total size of the test values: raw, with the current dictionary, and with the new one.
    raw_bytes: int
    bytes_with_current_dictionary: int
    bytes_with_new_dictionary: int
    #: The node's memory for as many keys as it took to find these values.
    sampled_keys_memory_bytes: float

    @property
    def memory_saving_fraction(self) -> float:
        """The fraction of the memory that the new dictionary saves, compared with none."""
        return (self.raw_bytes - self.bytes_with_new_dictionary) / self.sampled_keys_memory_bytes


def _run_synchronously(
    job: Callable[[], Any], done: Callable[[Any, BaseException | None], None]
) -> None:
    done(job(), None)


class Trainer:
    """Runs one training at a time."""

    def __init__(
        self,
        pressure: MemoryPressure,
        timer: Callable[[], int],
        warn: Callable[[str], None],
        wake_chore: Callable[[], None],
    ) -> None:
        self._pressure = pressure
        self._timer = timer
        self._warn = warn
        self._wake_chore = wake_chore
        self.run_in_thread: ThreadJobRunner = _run_synchronously
        #: The number of dictionaries that were built, and the time that it took.
        self.count = 0
        self.spent_ns = 0
        #: The memory of the samples, until `release_samples`.
        self.sample_bytes = 0
        #: The most recent job. It outlives a canceled training, and delays the next one.
        self.job: TrainingJob | None = None

    def release_samples(self) -> None:
        """Free the job of a finished or canceled training, unless the thread still runs it."""
        if self.job is None or self.job.is_done:
            self.job = None
            self.sample_bytes = 0

    def run(self, current_content: bytes | None) -> Generator[None, None, DictionaryTrial]:
        """Run a training in steps. Don't start or resume it while `job` isn't done."""
        samples, memory_bytes = yield from self._collect_samples()
        sampled_at_data_bytes = self._pressure.data_bytes
        test_values = _take_test_values(samples)
        job = TrainingJob(samples, self._timer)
        del samples  # The job frees them as soon as it is done.
        self._start(job)
        yield
        self.count += 1
        self.spent_ns += job.spent_ns
        current_bytes = yield from _total_compressed_size(current_content, test_values)
        new_bytes = yield from _total_compressed_size(job.dictionary_content, test_values)
        return DictionaryTrial(
            dictionary_content=job.dictionary_content,
            sampled_at_data_bytes=sampled_at_data_bytes,
            raw_bytes=sum(map(len, test_values)),
            bytes_with_current_dictionary=current_bytes,
            bytes_with_new_dictionary=new_bytes,
            sampled_keys_memory_bytes=memory_bytes,
        )

    def _collect_samples(self) -> Generator[None, None, tuple[list[bytes], float]]:
        """Return random values, and the memory that the test values among them stand for."""
        pressure = self._pressure
        samples: list[bytes] = []
        self.sample_bytes = 0
        attempts = 0
        target_bytes = max(_SAMPLE_MIN_BYTES, pressure.maxmemory_bytes // _SAMPLE_BYTES_DIVISOR)
        target_bytes = min(target_bytes, _SAMPLE_MAX_BYTES)
        while self.sample_bytes < target_bytes and len(samples) < _SAMPLES_MAX:
            databases = pressure.keyspace.existing_databases()
            key_count = sum(each.key_count() for each in databases)
            if not key_count or attempts >= _SAMPLE_ATTEMPTS_MAX:
                break
            # Choose a database in proportion to its number of keys.
            position = pressure.keyspace.rng.randrange(key_count)
            for database in databases:
                position -= database.key_count()
                if position < 0:
                    found = database.sample_values(_SAMPLE_BATCH_SIZE)
                    samples += found
                    self.sample_bytes += sum(map(len, found))
                    break
            attempts += _SAMPLE_BATCH_SIZE
            yield
        key_count = sum(each.key_count() for each in pressure.keyspace.existing_databases())
        bytes_per_key = pressure.data_bytes / max(1, key_count)
        return samples, max(1.0, bytes_per_key * attempts / _TEST_VALUE_STRIDE)

    def _start(self, job: TrainingJob) -> None:
        self.job = job
        try:
            self.run_in_thread(job.run, self._on_job_done)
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
        self._wake_chore()


def _take_test_values(samples: list[bytes]) -> list[bytes]:
    """Remove the test values from the samples, and return them."""
    test_values = samples[::_TEST_VALUE_STRIDE]
    del samples[::_TEST_VALUE_STRIDE]
    # A key can be drawn twice, and a dictionary that contains a test value only seems better.
    counts = Counter(samples)
    tested = set(test_values)
    samples[:] = [
        each
        for each in samples
        if each not in tested or counts[each] > _COMMON_VALUE_COUNT_THRESHOLD
    ]
    return test_values


def _total_compressed_size(
    content: bytes | None, values: list[bytes]
) -> Generator[None, None, int]:
    """Return the size of the values with a dictionary, or with none. Yield after each value."""
    dictionary = None if content is None else Dictionary(content)
    total_bytes = 0
    for value in values:
        total_bytes += compressed_size(dictionary, value)
        yield
    return total_bytes


def compressed_size(dictionary: Dictionary | None, value: bytes) -> int:
    """Return the number of bytes in which a store would keep a value."""
    block = None if dictionary is None else dictionary.compress(value)
    if block is None or not is_compression_worthwhile(len(value), len(block)):
        return len(value)
    return HEADER_BYTES + len(block)
