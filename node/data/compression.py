"""Value compression: train a dictionary when memory gets tight, and compress what is stored raw.

The store compresses new values as they are written (`core/store/compression.py`). This chore does
the two jobs that take longer:

* *Training* samples the values, builds a dictionary in a thread, and measures it on other samples.
* A *round* visits all keys, and compresses the values that are raw or use an earlier dictionary.

A new dictionary is trained on all data and then applied to all data. A node therefore never depends
on dictionaries that a restart or a replica couldn't find again.
"""

from collections.abc import Callable, Generator, Iterator
from functools import partial
from typing import Any, Final

from attrs import frozen

from ..core import Codec
from ..core.store.dictionaries import Dictionary, is_worthwhile, load_zstd, train
from .chores import Chores
from .database import Database
from .keyspace import Keyspace

#: Runs a function in a thread. The loop then calls back with its result or its failure.
RunJob = Callable[[Callable[[], Any], Callable[[Any, BaseException | None], None]], None]

#: The approximate memory of a dictionary with its tables and zstd's working memory.
DICTIONARY_BYTES: Final = 1 << 20
#: A round starts when 1/N of `maxmemory` has been stored raw.
_RAW_PART: Final = 16
#: Sampling stops at this many bytes or values, or after looking at this many keys.
_SAMPLE_BYTES: Final = 2 << 20
_SAMPLES_MAX: Final = 12_000
_ATTEMPTS_MAX: Final = 50_000
#: One sample in this many is used to measure the dictionary instead of to train it.
_TESTED_PART: Final = 8
#: A dictionary is only used if it saves this fraction of the memory, and more than it costs.
_GAIN_MIN: Final = 1 / 32
#: A new dictionary must shrink the values to this fraction of their size with the current one.
_BETTER: Final = 0.9
#: The compression ratio is checked each time 1/N of `maxmemory` has been written.
_CHECK_PART: Final = 8
#: Training is repeated after at most this many checks, even if the ratio hasn't changed.
_CHECKS_MAX: Final = 32
#: The amount of work between two reads of the clock, about 0.1 ms.
_WORK_BYTES: Final = 8192
_SAMPLED_AT_ONCE: Final = 8


@frozen
class Trial:
    """The total size of some test values: raw, with the current dictionary, and with a new one."""

    raw_bytes: int
    current_bytes: int
    new_bytes: int
    #: The node's memory for as many keys as it took to find these values.
    memory_bytes: float

    def pays(self, size_bytes: int, limit_bytes: int) -> bool:
        """Return whether it is worth a dictionary to shrink the values to `size_bytes`."""
        gain = (self.raw_bytes - size_bytes) / self.memory_bytes
        return gain >= max(_GAIN_MIN, 2 * DICTIONARY_BYTES / limit_bytes)


def _run_at_once(job: Callable[[], Any], done: Callable[[Any, BaseException | None], None]) -> None:
    done(job(), None)


def compressed_size(dictionary: Dictionary | None, value: bytes) -> int:
    """Return the number of bytes in which a store would keep a value."""
    block = None if dictionary is None else dictionary.compress(value)
    if block is None or not is_worthwhile(len(value), len(block)):
        return len(value)
    return len(block) + 3


class Compression:
    """A node's "compression" chore."""

    def __init__(self, keyspace: Keyspace, chores: Chores, timer: Callable[[], int]) -> None:
        self._keyspace = keyspace
        self.codec: Final = Codec(timer)
        #: A server replaces this, so that training doesn't block its clients.
        self.run_job: RunJob = _run_at_once
        self.training_count = self.round_count = 0
        #: `maxmemory`, or 0 while compression is disabled.
        self._limit_bytes = 0
        #: The content of the current dictionary.
        self._content: bytes | None = None
        #: The steps of the training in progress. A step yields False to wait for the thread.
        self._training: Iterator[bool] | None = None
        self._is_waiting = False
        self._round: Iterator[None] | None = None
        #: Whether the next round must visit all values again, because the dictionary is new.
        self._has_new_dictionary = False
        #: The codec's `offered_bytes` and `stored_bytes` at the last check of the ratio.
        self._checked = (0, 0)
        self._expected_ratio = 1.0
        #: The number of checks until the next training, and between the last two.
        self._checks_left, self._checks_between = 0, 1
        self._chore = chores.add("compression", self._step, self._backlog, high_backlog=1)

    def configure(self, is_enabled: bool, maxmemory_bytes: int) -> None:
        """Apply the directives. May raise MissingLibraryError.

        Disabling compression doesn't expand all values, since they may not fit. They are thawed
        when they are used.
        """
        if is_enabled:
            load_zstd()
            self._keyspace.use_codec(self.codec)
        self._limit_bytes = maxmemory_bytes if is_enabled else 0
        self.codec.begin_bytes = self._limit_bytes // 2
        self.codec.thaw_below_bytes = maxmemory_bytes or 1 << 62
        if self._limit_bytes:
            self._checks_left = 0
        else:
            self.discard_dictionary()

    def discard_dictionary(self) -> None:
        """Stop using the dictionary and the samples, which contain parts of the values."""
        self._training = self._round = None
        self._is_waiting = False
        self._checks_left, self._checks_between = 0, 1
        self._adopt(None)

    @property
    def used_bytes(self) -> int:
        """The memory of the dictionaries."""
        return self.codec.usage()[0] * DICTIONARY_BYTES

    def reset_counts(self) -> None:
        """Reset the statistics, for CONFIG RESETSTAT."""
        codec = self.codec
        self.training_count = self.round_count = 0
        codec.compressions = codec.expansions = codec.thaws = 0
        codec.compressing_ns = codec.expanding_ns = 0

    # --- the chore --------------------------------------------------------------------------------

    @property
    def _is_tight(self) -> bool:
        return (
            bool(self._limit_bytes) and self._keyspace.budget.used_bytes >= self.codec.begin_bytes
        )

    def _databases(self) -> list[Database]:
        return [*self._keyspace.existing(), *self._keyspace.staged]

    def _backlog(self) -> int:
        if self._training is not None and not self._is_waiting:
            return 1
        if not self._is_tight:
            return 0
        return int(self._round is not None or self._is_round_due() or self._is_training_due())

    def _step(self, is_time_up: Callable[[], bool]) -> bool:
        while self._backlog():
            if self._training is None and self._is_training_due():
                self._training = self._train()
            if self._training is not None and not self._is_waiting:
                if next(self._training, None) is None:
                    self._training = None
            else:
                self._round = self._round or self._run_round()
                if next(self._round, True):
                    self._round = None
            if is_time_up():
                break
        return bool(self._backlog())

    # --- rounds -----------------------------------------------------------------------------------

    def _is_round_due(self) -> bool:
        is_much_raw = self.codec.raw_bytes > self._limit_bytes // _RAW_PART
        return self._content is not None and (self._has_new_dictionary or is_much_raw)

    def _run_round(self) -> Iterator[None]:
        retries, self._has_new_dictionary = self._has_new_dictionary, False
        self.codec.raw_bytes = 0
        self.round_count += 1
        for database in self._databases():
            position = 0
            while position := database.compress_some(position, _WORK_BYTES, retries):
                yield

    # --- training ---------------------------------------------------------------------------------

    def _is_training_due(self) -> bool:
        if self._training is not None:
            return False
        offered_bytes = self.codec.offered_bytes - self._checked[0]
        stored_bytes = self.codec.stored_bytes - self._checked[1]
        if stored_bytes > self._limit_bytes // _CHECK_PART:
            self._checked = (self.codec.offered_bytes, self.codec.stored_bytes)
            has_worsened = _BETTER * stored_bytes / offered_bytes > self._expected_ratio
            self._checks_left = 0 if has_worsened else self._checks_left - 1
        return self._checks_left <= 0

    def _train(self) -> Iterator[bool]:
        samples, memory_bytes = yield from self._sample()
        tests = samples[::_TESTED_PART]
        del samples[::_TESTED_PART]
        content = yield from self._in_thread(partial(train, samples))
        samples.clear()
        self.training_count += 1
        current = None if self._content is None else Dictionary(self._content)
        new = None if content is None else Dictionary(content)
        current_bytes = new_bytes = 0
        for value in tests:
            current_bytes += compressed_size(current, value)
            new_bytes += compressed_size(new, value)
            yield True
        raw_bytes = sum(map(len, tests))
        self._choose(Trial(raw_bytes, current_bytes, new_bytes, memory_bytes), content)

    def _sample(self) -> Generator[bool, None, tuple[list[bytes], float]]:
        """Return random values, and the memory that the tested share of them stands for."""
        samples: list[bytes] = []
        size_bytes = attempts = 0
        while size_bytes < _SAMPLE_BYTES and len(samples) < _SAMPLES_MAX:
            databases = self._databases()
            key_count = sum(each.key_count() for each in databases)
            if not key_count or attempts >= _ATTEMPTS_MAX:
                break
            # Choose a database in proportion to its number of keys.
            position = self._keyspace.rng.randrange(key_count)
            for database in databases:
                position -= database.key_count()
                if position < 0:
                    found = database.sample_values(_SAMPLED_AT_ONCE)
                    samples += found
                    size_bytes += sum(map(len, found))
                    break
            attempts += _SAMPLED_AT_ONCE
            yield True
        key_count = max(1, sum(each.key_count() for each in self._databases()))
        per_key_bytes = self._keyspace.budget.used_bytes / key_count
        return samples, max(1.0, per_key_bytes * attempts / _TESTED_PART)

    def _in_thread(self, job: Callable[[], bytes | None]) -> Generator[bool, None, bytes | None]:
        training, results = self._training, list[bytes | None]()

        def done(result: bytes | None, failure: BaseException | None) -> None:
            if failure is not None and not isinstance(failure, MemoryError):
                raise failure
            if self._training is training:
                results.append(result)
                self._is_waiting = False
                self._chore.wake()

        self._is_waiting = True
        self.run_job(job, done)
        yield False
        return results[0]

    def _choose(self, trial: Trial, content: bytes | None) -> None:
        """Adopt the new dictionary, keep the current one, or use none."""
        size_bytes = trial.current_bytes
        is_better = self._content is None or trial.new_bytes <= _BETTER * size_bytes
        if is_better and trial.pays(trial.new_bytes, self._limit_bytes) and self._adopt(content):
            size_bytes, self._checks_between = trial.new_bytes, 1
        elif not trial.pays(size_bytes, self._limit_bytes):
            size_bytes = trial.raw_bytes
            self._adopt(None)
        self._checks_left = self._checks_between = min(2 * self._checks_between, _CHECKS_MAX)
        self._checked = (self.codec.offered_bytes, self.codec.stored_bytes)
        self._expected_ratio = size_bytes / trial.raw_bytes if trial.raw_bytes else 1.0

    def _adopt(self, content: bytes | None) -> bool:
        if not self.codec.adopt(content):
            return False
        self._content, self._round = content, None
        self._has_new_dictionary = content is not None
        return True
