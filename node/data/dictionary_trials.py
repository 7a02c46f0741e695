"""Train a dictionary, and measure how well it compresses values that it wasn't trained on."""

from collections.abc import Callable

from attrs import frozen

from ..core.store.dictionaries import HEADER_BYTES, Dictionary, is_compression_worthwhile, train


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
    """The total size of some test values: raw, with the current dictionary, and with a new one."""

    raw_bytes: int
    bytes_with_current_dictionary: int
    bytes_with_new_dictionary: int
    #: The node's memory for as many keys as it took to find these values.
    sampled_keys_memory_bytes: float

    @property
    def memory_saving_fraction(self) -> float:
        """The fraction of the memory that the new dictionary saves, compared with none."""
        return (self.raw_bytes - self.bytes_with_new_dictionary) / self.sampled_keys_memory_bytes


def compressed_size(dictionary: Dictionary | None, value: bytes) -> int:
    """Return the number of bytes in which a store would keep a value."""
    block = None if dictionary is None else dictionary.compress(value)
    if block is None or not is_compression_worthwhile(len(value), len(block)):
        return len(value)
    return HEADER_BYTES + len(block)
