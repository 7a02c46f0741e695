"""Per-field indexes that map words, tags and numbers to documents.

Documents are identified by numbers, which are never reused.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Set
from itertools import filterfalse
from math import isnan
from typing import Any, Final, Protocol

from ....extension import budget, parse_float, pause
from ....extension.unstable import index_update_budget
from .geo import GeoPosition, parse_position
from .pacing import Suspendable, run_in_batches
from .schema import Field, Schema
from .tokenizing import decode_lossless, encode_lossless, stem_of, tokenize

#: The maximum size of a bucket of sorted numbers. Larger buckets are split.
_NUMBER_BUCKET_SIZE_MAX: Final = 256
#: Limits for a tag column's cache of recent values: the entry count and value length.
_TAG_CACHE_ENTRIES_MAX: Final = 256
_TAG_CACHE_VALUE_BYTES_MAX: Final = 64
#: The maximum number of occurrences of a word to count before yielding to other clients.
_POSTINGS_COUNTED_PER_BATCH: Final = 4096
#: The word terminator. It can't occur in a word, because words are lowercased.
_WORD_TERMINATOR: Final = "X"
#: Measured memory use per document in a column, per distinct word or tag, per word occurrence, per
#: counted word or number in a document, and per tag or coordinate.
_DOCUMENT_OVERHEAD_BYTES: Final = 90
_DISTINCT_TERM_OVERHEAD_BYTES: Final = 300
_WORD_OCCURRENCE_BYTES: Final = 16
_BYTES_PER_FREQUENCY_OR_NUMBER: Final = 45
_BYTES_PER_TAG_OR_COORDINATE: Final = 105


class Column(Protocol):
    """The index of a single field across all documents."""

    field: Field

    def parse_hash_value(self, value: bytes) -> Any:
        """Parse a hash field's value for `add`. Raise ValueError if it has the wrong type."""

    def parse_json(self, values: Sequence[Any]) -> Any:
        """Like `parse_hash_value`, but for the matches of a path in a JSON document."""

    def add(self, documents: Mapping[int, Any]) -> None:
        """Add documents, which must be in ascending order of their numbers."""

    def remove(self, documents: Sequence[int]) -> None:
        """Remove documents, ignoring any that aren't in the column."""

    @property
    def doc_ids(self) -> Set[int]:
        """All documents that have this field."""

    def clear(self) -> None:
        """Remove all documents."""

    def estimate_bytes(self) -> int:
        """Return the approximate memory usage."""


def flatten_to_strings(values: Iterable[Any]) -> list[str]:
    """Return a path's matches as strings, flattening arrays.

    Raise ValueError for values other than strings, booleans and null.
    """
    texts: list[str] = []
    for value in values:
        for each in value if type(value) is list else (value,):
            if type(each) is bool:
                texts.append("true" if each else "false")
            elif type(each) is str:
                texts.append(each)
            elif each is not None:
                raise ValueError("the value is not a string")
    return texts


class TextColumn:
    """The inverted index of a TEXT field.

    Most words are never searched for, so indexing only appends to a word's posting list. Term
    frequencies are counted lazily when a query needs them.
    """

    def __init__(self, field: Field, schema: Schema) -> None:
        self.field = field
        self._stop_words = schema.stop_words
        self.clear()

    def clear(self) -> None:
        #: Maps every word to a document number per occurrence that hasn't been counted yet.
        self.postings: dict[str, list[int]] = {}
        #: An upper bound on the postings per word that refer to removed documents.
        self._stale_posting_counts: dict[str, int] = {}
        #: Term frequencies by document, for the words that have been queried.
        self._term_frequencies: dict[str, Counter[int]] = {}
        #: Each document's words in one string, each terminated by `_WORD_TERMINATOR`. Separate
        #: string objects would use eight times as much memory.
        self._words_by_doc: dict[int, str] = {}
        #: Words grouped by stem.
        self._words_by_stem: dict[str, set[str]] = {}
        #: Words that haven't been stemmed yet, by first letter, which stemming preserves.
        self._unstemmed_words: dict[str, set[str]] = {}
        #: The total of distinct words per document.
        self.record_count = 0
        #: The total of word occurrences.
        self._word_count = 0
        #: The number of entries in `_term_frequencies`.
        self._frequency_entry_count = 0

    @property
    def doc_ids(self) -> Set[int]:
        return self._words_by_doc.keys()

    def estimate_bytes(self) -> int:
        terms = len(self.postings) + len(self._words_by_stem) + len(self._term_frequencies)
        records = (
            _WORD_OCCURRENCE_BYTES * self._word_count
            + _BYTES_PER_FREQUENCY_OR_NUMBER * self._frequency_entry_count
        )
        return (
            _DOCUMENT_OVERHEAD_BYTES * len(self._words_by_doc)
            + _DISTINCT_TERM_OVERHEAD_BYTES * terms
            + records
        )

    def parse_hash_value(self, value: bytes) -> list[str]:
        if not value and self.field.indexes_empty:
            return [""]
        words = tokenize(value)
        if self._stop_words.isdisjoint(words):
            return words
        return [*filterfalse(self._stop_words.__contains__, words)]

    def parse_json(self, values: Sequence[Any]) -> list[str]:
        return self.parse_hash_value(encode_lossless("\n".join(flatten_to_strings(values))))

    def add(self, documents: Mapping[int, list[str]]) -> None:
        if not self.field.is_indexed:
            self._words_by_doc.update(dict.fromkeys(documents, ""))
            return
        postings = self.postings
        texts = self._words_by_doc
        for doc_id, words in documents.items():
            texts[doc_id] = _WORD_TERMINATOR.join(words) + _WORD_TERMINATOR if words else ""
            for word in words:
                try:
                    postings[word].append(doc_id)
                except KeyError:
                    postings[word] = [doc_id]
                    if self.field.uses_stemming:
                        self._unstemmed_words.setdefault(word[:1], set()).add(word)
        self._word_count += sum(map(len, documents.values()))
        self.record_count += sum(map(len, map(set, documents.values())))

    def remove(self, documents: Sequence[int]) -> None:
        texts = self._words_by_doc
        postings = self.postings
        frequencies = self._term_frequencies
        all_words: list[str] = []
        for doc_id in documents:
            words = texts.pop(doc_id, "").split(_WORD_TERMINATOR)[:-1]
            all_words += words
            distinct = {*words}
            self.record_count -= len(distinct)
            for word in frequencies.keys() & distinct if frequencies else ():
                if frequencies[word].pop(doc_id, 0):
                    self._frequency_entry_count -= 1
        self._word_count -= len(all_words)
        stale_counts = self._stale_posting_counts
        for word, count in Counter(all_words).items():
            doc_ids = postings[word]
            # Searching a long list is slow, so remove stale postings in bulk.
            count += stale_counts.pop(word, 0)
            if 2 * count <= len(doc_ids):
                stale_counts[word] = count
                continue
            doc_ids[:] = filter(texts.__contains__, doc_ids)
            if not (doc_ids or frequencies.get(word)):
                self._remove_word(word)

    def _remove_word(self, word: str) -> None:
        del self.postings[word]
        self._term_frequencies.pop(word, None)
        if self.field.uses_stemming and not _remove_word_from_group(
            self._unstemmed_words, word[:1], word
        ):
            _remove_word_from_group(self._words_by_stem, stem_of(word), word)

    def precount_term_frequencies(self, word: str) -> Suspendable[None]:
        """Count most of a word's postings incrementally, so that `term_frequencies` is fast."""
        while len(self.postings.get(word, ())) > _POSTINGS_COUNTED_PER_BATCH:
            self._count_postings(word, _POSTINGS_COUNTED_PER_BATCH)
            yield pause()

    def term_frequencies(self, word: str) -> Mapping[int, int]:
        """Return a word's frequency in each document that contains it."""
        if doc_ids := self.postings.get(word):
            self._count_postings(word, len(doc_ids))
        return self._term_frequencies.get(word, {})

    def _count_postings(self, word: str, limit: int) -> None:
        doc_ids = self.postings[word]
        counts = self._term_frequencies.setdefault(word, Counter())
        before = len(counts)
        batch = doc_ids[-limit:]
        with index_update_budget(budget()):
            del doc_ids[-limit:]
            counts.update(
                filter(self._words_by_doc.__contains__, batch)
                if word in self._stale_posting_counts
                else batch
            )
            self._frequency_entry_count += len(counts) - before

    def max_term_frequency(self, doc_id: int) -> int:
        """Return the frequency of a document's most common word."""
        return max(
            Counter(self._words_by_doc.get(doc_id, "").split(_WORD_TERMINATOR)[:-1]).values(),
            default=0,
        )

    def words_with_same_stem(self, word: str) -> Suspendable[Iterable[str]]:
        """Return the indexed words that share a word's stem, possibly including itself."""
        yield from run_in_batches([*self._unstemmed_words.get(word[:1], ())], self._group_by_stem)
        return [*self._words_by_stem.get(stem_of(word), ())]

    def _group_by_stem(self, words: Sequence[str]) -> None:
        with index_update_budget(budget()):
            for word in words:
                if _remove_word_from_group(self._unstemmed_words, word[:1], word):
                    self._words_by_stem.setdefault(stem_of(word), set()).add(word)


def _remove_word_from_group(groups: dict[str, set[str]], name: str, word: str) -> bool:
    """Remove a word from a group, dropping the group if empty. Return whether it was found."""
    group = groups.get(name)
    if group is None or word not in group:
        return False
    group.remove(word)
    if not group:
        del groups[name]
    return True


class TagColumn:
    """The index of a TAG field, whose values are used whole or split at a separator."""

    def __init__(self, field: Field) -> None:
        self.field = field
        self._separator = (
            None if field.tag_separator is None else decode_lossless(field.tag_separator)
        )
        #: A cache of parsed values. Most values repeat, and can then share their tags.
        self._parse_cache: dict[bytes, Sequence[str]] = {}
        self.clear()

    def clear(self) -> None:
        self.postings: dict[str, set[int]] = {}
        self._tags: dict[int, Sequence[str]] = {}
        self.record_count = 0

    @property
    def doc_ids(self) -> Set[int]:
        return self._tags.keys()

    def estimate_bytes(self) -> int:
        records = _BYTES_PER_TAG_OR_COORDINATE * self.record_count
        return (
            _DOCUMENT_OVERHEAD_BYTES * len(self._tags)
            + _DISTINCT_TERM_OVERHEAD_BYTES * len(self.postings)
            + records
        )

    def parse_hash_value(self, value: bytes) -> Sequence[str]:
        tags = self._parse_cache.get(value)
        if tags is None:
            tags = self._split_tags(decode_lossless(value))
            if len(self._parse_cache) >= _TAG_CACHE_ENTRIES_MAX:
                self._parse_cache.clear()
            if len(value) <= _TAG_CACHE_VALUE_BYTES_MAX:
                self._parse_cache[value] = tags
        return tags

    def parse_json(self, values: Sequence[Any]) -> Sequence[str]:
        return tuple(set[str]().union(*map(self._split_tags, flatten_to_strings(values))))

    def _split_tags(self, text: str) -> Sequence[str]:
        if self._separator is None or self._separator not in text:
            tag = self.normalize_tag(text.strip())
            return (tag,) if tag or self.field.indexes_empty else ()
        tags = {*map(self.normalize_tag, map(str.strip, text.split(self._separator)))}
        return tuple(tags if self.field.indexes_empty else tags - {""})

    def normalize_tag(self, text: str) -> str:
        """Normalize a tag for comparison."""
        return text if self.field.is_case_sensitive else text.lower()

    def add(self, documents: Mapping[int, Sequence[str]]) -> None:
        self._tags.update(documents)
        self.record_count += sum(map(len, documents.values()))
        postings = self.postings
        for doc_id, tags in documents.items() if self.field.is_indexed else ():
            for tag in tags:
                (postings.get(tag) or postings.setdefault(tag, set())).add(doc_id)

    def remove(self, documents: Sequence[int]) -> None:
        postings = self.postings
        for doc_id in documents:
            tags = self._tags.pop(doc_id, ())
            self.record_count -= len(tags)
            for tag in tags if self.field.is_indexed else ():
                postings[tag].remove(doc_id)
                if not postings[tag]:
                    del postings[tag]


class SortedNumbers:
    """Values and their documents, in short sorted arrays to keep updates fast."""

    def __init__(self) -> None:
        #: Parallel arrays of values and documents. Searching a list of pairs would take twice as
        #: long because of poor memory locality.
        self._buckets: list[tuple[array[float], array[int]]] = [(array("d"), array("q"))]
        #: The upper bound (value and document) of every bucket except the last.
        self._bucket_last_values: list[float] = []
        self._bucket_last_doc_ids: list[int] = []

    def add(self, documents: Mapping[int, Iterable[float]]) -> None:
        """Add each document's distinct values. Document numbers must exceed all earlier ones."""
        buckets = self._buckets
        last_values = self._bucket_last_values
        for doc_id, distinct in documents.items():
            for value in distinct:
                bucket_index = bisect_right(last_values, value)
                values, doc_ids = buckets[bucket_index]
                index = bisect_right(values, value)
                values.insert(index, value)
                doc_ids.insert(index, doc_id)
                if len(doc_ids) > _NUMBER_BUCKET_SIZE_MAX:
                    half = len(doc_ids) // 2
                    buckets.insert(bucket_index, (values[:half], doc_ids[:half]))
                    last_values.insert(bucket_index, values[half - 1])
                    self._bucket_last_doc_ids.insert(bucket_index, doc_ids[half - 1])
                    del values[:half], doc_ids[:half]

    def remove(self, value: float, doc_id: int) -> None:
        bucket_index = _insertion_point(
            value, doc_id, self._bucket_last_values, self._bucket_last_doc_ids
        )
        values, doc_ids = self._buckets[bucket_index]
        index = _insertion_point(value, doc_id, values, doc_ids)
        del values[index], doc_ids[index]
        if not doc_ids and bucket_index < len(self._bucket_last_values):
            del (
                self._buckets[bucket_index],
                self._bucket_last_values[bucket_index],
                self._bucket_last_doc_ids[bucket_index],
            )

    def doc_ids_in_range(
        self, low: float, high: float, *, is_low_exclusive: bool, is_high_exclusive: bool
    ) -> Set[int]:
        """Return the documents with a value in a range.

        `is_low_exclusive` and `is_high_exclusive` exclude its ends.
        """
        start_of = bisect_right if is_low_exclusive else bisect_left
        end_of = bisect_left if is_high_exclusive else bisect_right
        first = start_of(self._bucket_last_values, low)
        last = end_of(self._bucket_last_values, high)
        found: set[int] = set()
        for values, doc_ids in self._buckets[first : last + 1]:
            found.update(doc_ids[start_of(values, low) : end_of(values, high)])
        return found


def _insertion_point(
    value: float, doc_id: int, values: Sequence[float], doc_ids: Sequence[int]
) -> int:
    """Return an entry's insertion point in arrays sorted by value, then by document."""
    return bisect_left(doc_ids, doc_id, bisect_left(values, value), bisect_right(values, value))


class NumericColumn:
    """The index of a NUMERIC field."""

    def __init__(self, field: Field) -> None:
        self.field = field
        self.clear()

    def clear(self) -> None:
        self.values_by_doc: dict[int, Sequence[float]] = {}
        self.sorted_values = SortedNumbers()

    @property
    def doc_ids(self) -> Set[int]:
        return self.values_by_doc.keys()

    def estimate_bytes(self) -> int:
        return (_DOCUMENT_OVERHEAD_BYTES + _BYTES_PER_FREQUENCY_OR_NUMBER) * len(self.values_by_doc)

    def parse_hash_value(self, value: bytes) -> Sequence[float]:
        number = parse_float(value)
        if number is None:
            raise ValueError("the value is not a number")
        return (number,)

    def parse_json(self, values: Sequence[Any]) -> Sequence[float]:
        found: list[float] = []
        for value in values:
            for each in value if type(value) is list else (value,):
                if type(each) in (int, float) and not isnan(each):
                    found.append(float(each))
                elif each is not None:
                    raise ValueError("the value is not a number")
        return [*dict.fromkeys(found)]

    def add(self, documents: Mapping[int, Sequence[float]]) -> None:
        self.values_by_doc.update(documents)
        if self.field.is_indexed:
            self.sorted_values.add(documents)

    def remove(self, documents: Sequence[int]) -> None:
        for doc_id in documents:
            values = self.values_by_doc.pop(doc_id, ())
            for each in values if self.field.is_indexed else ():
                self.sorted_values.remove(each, doc_id)


class GeoColumn:
    """The index of a GEO field."""

    def __init__(self, field: Field) -> None:
        self.field = field
        self.clear()

    def clear(self) -> None:
        self.positions: dict[int, Sequence[GeoPosition]] = {}
        self.latitudes = SortedNumbers()

    @property
    def doc_ids(self) -> Set[int]:
        return self.positions.keys()

    def estimate_bytes(self) -> int:
        return (_DOCUMENT_OVERHEAD_BYTES + 2 * _BYTES_PER_TAG_OR_COORDINATE) * len(self.positions)

    def parse_hash_value(self, value: bytes) -> Sequence[GeoPosition]:
        return (parse_position(value),)

    def parse_json(self, values: Sequence[Any]) -> Sequence[GeoPosition]:
        return [parse_position(encode_lossless(text)) for text in flatten_to_strings(values)]

    def _indexed_latitudes(self, positions: Sequence[GeoPosition]) -> Set[float]:
        return {latitude for _, latitude in positions if self.field.is_indexed}

    def add(self, documents: Mapping[int, Sequence[GeoPosition]]) -> None:
        self.positions.update(documents)
        self.latitudes.add(
            {doc_id: self._indexed_latitudes(each) for doc_id, each in documents.items()}
        )

    def remove(self, documents: Sequence[int]) -> None:
        for doc_id in documents:
            for latitude in self._indexed_latitudes(self.positions.pop(doc_id, ())):
                self.latitudes.remove(latitude, doc_id)
