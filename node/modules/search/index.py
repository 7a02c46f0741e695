"""A search index over this node's documents, with one column per field.

A key reaches the columns in one of two ways:

* When it changes, the node passes its value to `update`, where it is *pending* until its batch is
  full or a query starts.
* A key that existed before the index is *unscanned*: only its name is queued. `finish_initial_scan`
  reads and indexes these keys before every query. Keys return to this queue after an interrupted
  update, and when a budget that they exceeded has been raised.

Each time a key is indexed, its document gets a new number.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from math import inf
from typing import Any, Final, TypeGuard

from attrs import define

from ....extension import Budget, budget, peek
from ....extension.unstable import (
    HashValue,
    OverBudgetError,
    budget_allowance,
    index_update_budget,
    key_names,
    log_warning,
)
from ..json.documents import Document
from ..json.paths import Path, parse_path_argument, serialize_matches
from ..json.serialization import serialize
from .columns import Column, GeoColumn, NumericColumn, TagColumn, TextColumn, flatten_to_strings
from .pacing import Suspendable, run_in_batches
from .schema import Field, Schema
from .tokenizing import encode_lossless
from .vectors import VectorColumn

#: Measured memory use of a document with a short key, excluding its fields.
_DOCUMENT_OVERHEAD_BYTES: Final = 220
#: Measured memory use of an empty index, and of each of its empty columns.
_EMPTY_INDEX_BYTES: Final = 1200
_EMPTY_COLUMN_BYTES: Final = 500
#: The maximum number of changes to batch; a query flushes the batch early. Batching is faster than
#: indexing between requests, and a frequently modified key is only indexed once.
_PENDING_CHANGES_MAX: Final = 64
#: The approximate time limit for indexing a batch.
_BATCH_TIME_LIMIT_NS: Final = 800_000
#: The number of bytes of a field indexed per budget step.
_INDEXED_BYTES_PER_BUDGET_STEP: Final = 8
#: Keys and error messages are truncated to this length when a failure is reported.
_FAILURE_TEXT_BYTES_MAX: Final = 200
_WARNING_INTERVAL_NS: Final = 60 * 10**9
_COLUMN_CLASSES: Final[Mapping[bytes, Callable[[Field], Column]]] = {
    b"TAG": TagColumn,
    b"NUMERIC": NumericColumn,
    b"GEO": GeoColumn,
    b"VECTOR": VectorColumn,
}


def _create_column(field: Field, schema: Schema) -> Column:
    return (
        TextColumn(field, schema) if field.type == b"TEXT" else _COLUMN_CLASSES[field.type](field)
    )


@define
class OperationStats:
    """The count and total duration of an operation."""

    count: int = 0
    total_duration_ns: int = 0

    def add(self, nanoseconds: int, count: int = 1) -> None:
        self.count += count
        self.total_duration_ns += nanoseconds


class IndexingFailures:
    """The documents that were left out of an index, for FT.INFO and the log."""

    def __init__(self, index_name: bytes) -> None:
        self._index_name = index_name
        self.count = 0
        self.last_reason = b""
        self.last_key = b""
        self._next_warning_ns = 0

    def record(self, key: bytes, failure: Exception, limits: Budget) -> None:
        """Record why a document wasn't indexed, and log it at most once a minute."""
        self.count += 1
        text = failure.text.decode() if isinstance(failure, OverBudgetError) else str(failure)
        reason = " ".join(text[:_FAILURE_TEXT_BYTES_MAX].split()).removeprefix("ERR ")
        self.last_reason = reason.encode(errors="replace")
        self.last_key = key
        now_ns = limits.timer()
        if now_ns >= self._next_warning_ns:
            self._next_warning_ns = now_ns + _WARNING_INTERVAL_NS
            log_warning(
                limits,
                f"The key {key[:_FAILURE_TEXT_BYTES_MAX]!r} was left out of the index "
                f"{self._index_name!r}: {reason!r}. FT.INFO counts all such failures.",
            )


class _OverBudgetKeys:
    """The documents that exceeded their budget. They are retried once a limit is raised."""

    def __init__(self) -> None:
        #: An ordered set.
        self.keys: dict[bytes, None] = {}
        #: The lowest limits that were in effect when one of the keys failed.
        self._steps_allowed = inf
        self._bytes_allowed = inf

    def add(self, key: bytes, limits: Budget) -> None:
        self.keys[key] = None
        steps, size_bytes = budget_allowance(limits)
        self._steps_allowed = min(steps, self._steps_allowed)
        self._bytes_allowed = min(size_bytes, self._bytes_allowed)

    def might_fit(self, limits: Budget) -> bool:
        """Return whether a limit has been raised since one of the keys failed."""
        steps, size_bytes = budget_allowance(limits)
        return steps > self._steps_allowed or size_bytes > self._bytes_allowed


class Index:
    """An index and its documents."""

    def __init__(self, name: bytes, schema: Schema) -> None:
        self.name = name
        self.schema = schema
        #: The node reports changes to keys with these prefixes.
        self.prefixes = schema.prefixes
        self.columns: Mapping[bytes, Column] = {
            field.name: _create_column(field, schema) for field in schema.fields
        }
        self._json_path_by_field = {
            field.name: parse_path_argument(field.path)
            for field in schema.fields
            if schema.document_type == b"JSON"
        }
        #: In reverse order, so that the next keys can be removed from the end.
        self._unscanned_keys: list[bytes] = []
        #: Document numbers are never reused.
        self.last_doc_id = 0
        #: Increases with every change.
        self.change_count = 0
        self.failures = IndexingFailures(name)
        self.query_stats = OperationStats()
        self.update_stats = OperationStats()
        #: Passed in with the values, because they may be indexed when no command is running.
        self._budget = budget()
        #: The result of `used_bytes`, and the `change_count` for which it was computed.
        self._used_bytes = 0
        self._used_bytes_change_count = 0
        self.clear()

    def clear(self) -> None:
        """Remove all documents."""
        self.doc_ids_by_key: dict[bytes, int] = {}
        self.keys_by_doc_id: dict[int, bytes] = {}
        #: The number of words in each document.
        self.doc_word_counts: dict[int, int] = {}
        self.total_word_count = 0
        self.change_count += 1
        self._unscanned_keys.clear()
        self._pending_changes: dict[bytes, Any] = {}
        #: The number of pending changes at which `update` indexes them.
        self._batch_size = 0
        self._over_budget = _OverBudgetKeys()
        for column in self.columns.values():
            column.clear()

    def update(self, values: Mapping[bytes, Any], limits: Budget) -> None:
        """Queue changed keys until the next `index_pending_changes`.

        A value of None means deleted.
        """
        self._budget = limits
        pending = self._pending_changes
        # Documents are numbered in the order in which they were last modified.
        for key in pending.keys() & values.keys():
            del pending[key]
        pending.update(values)
        if len(pending) >= self._batch_size:
            self.index_pending_changes()

    def index_pending_changes(self) -> None:
        """Reindex the keys queued by `update`."""
        if not self._pending_changes:
            return
        limits = self._budget
        pending = self._pending_changes
        started_ns = limits.timer()
        with index_update_budget(limits):
            try:
                self._remove_documents(pending)
                self._add_documents(pending)
            except BaseException:
                self._reindex_all()
                raise
            self._pending_changes = {}
        elapsed_ns = max(1, limits.timer() - started_ns)
        self.update_stats.add(elapsed_ns, len(pending))
        # Queued changes aren't included in memory usage, so keep them a small fraction of the
        # index.
        self._batch_size = min(
            _PENDING_CHANGES_MAX,
            len(pending) * _BATCH_TIME_LIMIT_NS // elapsed_ns,
            len(self.keys_by_doc_id) // 16,
        )

    def _reindex_all(self) -> None:
        """Reindex all keys after an interrupted update, which may leave columns inconsistent."""
        keys = [
            *self._unscanned_keys,
            *self._over_budget.keys,
            *reversed(self._pending_changes),
            *reversed(self.doc_ids_by_key),
        ]
        self.clear()
        self._unscanned_keys += dict.fromkeys(keys)

    def _remove_documents(self, keys: Collection[bytes]) -> None:
        if over_budget_keys := self._over_budget.keys:
            for key in keys:
                over_budget_keys.pop(key, None)
        doc_ids = [*map(self.doc_ids_by_key.pop, [*filter(self.doc_ids_by_key.__contains__, keys)])]
        if not doc_ids:
            return
        self.change_count += 1
        for doc_id in doc_ids:
            del self.keys_by_doc_id[doc_id]
        self.total_word_count -= sum(map(self.doc_word_counts.pop, doc_ids))
        for column in self.columns.values():
            column.remove(doc_ids)

    def _add_documents(self, values: Mapping[bytes, Any]) -> None:
        """Index the values that are documents, one column at a time to reduce call overhead."""
        documents: dict[bytes, Any]
        if self.schema.document_type == b"JSON":
            documents = {key: each for key, each in values.items() if type(each) is Document}
        else:
            documents = {
                key: each
                for key, each in values.items()
                if type(each) is HashValue or is_hash(each)
            }
        try:
            parsed = self._parse_documents(documents.values())
        except TimeoutError, MemoryError:
            raise  # These aren't caused by the documents.
        except Exception as failure:
            for key in documents:
                if len(documents) == 1:
                    self._record_indexing_failure(key, failure)
                else:
                    # Retry each with its own budget, so that the rest of the batch can't affect it.
                    self._add_documents({key: values[key]})
            return
        doc_ids = [*range(self.last_doc_id + 1, self.last_doc_id + 1 + len(documents))]
        self.last_doc_id += len(documents)
        self.change_count += 1
        self.doc_ids_by_key.update(zip(documents, doc_ids, strict=True))
        self.keys_by_doc_id.update(zip(doc_ids, documents, strict=True))
        lengths = [0] * len(doc_ids)
        for column, fields in zip(self.columns.values(), parsed, strict=True):
            present = dict(zip(doc_ids, fields, strict=True))
            if None in fields:
                present = {doc_id: each for doc_id, each in present.items() if each is not None}
            column.add(present)
            if type(column) is TextColumn:
                lengths = [n + len(words or ()) for n, words in zip(lengths, fields, strict=True)]
        self.doc_word_counts.update(zip(doc_ids, lengths, strict=True))
        self.total_word_count += sum(lengths)

    def _record_indexing_failure(self, key: bytes, failure: Exception) -> None:
        # The key may enter or leave the over-budget keys, which count toward `used_bytes`.
        self.change_count += 1
        if isinstance(failure, OverBudgetError):
            self._over_budget.add(key, self._budget)
        self.failures.record(key, failure, self._budget)

    def _parse_documents(self, documents: Iterable[Any]) -> list[list[Any]]:
        """Parse each column's value (or None) for every document, without side effects."""
        with index_update_budget(self._budget):
            if self.schema.document_type != b"JSON":
                return [_parse_hash_fields(column, documents) for column in self.columns.values()]
            values = [each.parsed_value() for each in documents]
            return [
                [
                    _parse_json_field(column, self._json_path_by_field[name], value)
                    for value in values
                ]
                for name, column in self.columns.items()
            ]

    def run_query_keeping_up_to_date[T](self, query: Suspendable[T]) -> Suspendable[T]:
        """Run a query, bringing the index up to date each time the query resumes."""
        result: Any = None
        while True:
            yield from self.finish_initial_scan()
            try:
                wait_request = query.send(result)
            except StopIteration as end:
                answer: T = end.value
                return answer
            result = yield wait_request

    # --- existing keys ---------------------------------------------------------------------------

    def queue_existing_keys(self) -> None:
        """Queue all existing keys for indexing."""
        self._unscanned_keys += reversed([*filter(self.schema.covers_key, key_names())])

    def finish_initial_scan(self) -> Suspendable[None]:
        """Index all pending and unscanned keys, yielding to other clients.

        Concurrent calls share the work.
        """
        self.index_pending_changes()
        if self._over_budget.keys and self._over_budget.might_fit(self._budget):
            self._unscanned_keys += reversed(self._over_budget.keys)
            self._over_budget = _OverBudgetKeys()
        while self._unscanned_keys:
            # Other calls take keys from the same queue, so only the size of each batch is used.
            indexes = range(len(self._unscanned_keys))
            # Start with one document, since even that can be slow.
            yield from run_in_batches(
                indexes, lambda batch: self._index_next_keys(len(batch)), first_size=1
            )

    def _index_next_keys(self, count: int) -> None:
        with index_update_budget(limits := budget()):
            keys = reversed(self._unscanned_keys[-count:])
            self.update({key: peek(key) for key in keys if key not in self.doc_ids_by_key}, limits)
            self.index_pending_changes()
            del self._unscanned_keys[-count:]

    # --- statistics -------------------------------------------------------------------------------

    @property
    def average_doc_length(self) -> float:
        return self.total_word_count / max(1, len(self.doc_word_counts)) or 1

    def max_term_frequency(self, doc_id: int) -> float:
        """Return a document's highest term frequency, weighted by field."""
        texts = (each for each in self.columns.values() if isinstance(each, TextColumn))
        return max(each.max_term_frequency(doc_id) * each.field.weight for each in texts)

    @property
    def bytes_excluding_columns(self) -> int:
        """The approximate memory usage, excluding the columns."""
        return _DOCUMENT_OVERHEAD_BYTES * (len(self.keys_by_doc_id) + len(self._over_budget.keys))

    @property
    def used_bytes(self) -> int:
        """The approximate memory usage. With `maxmemory`, it is read after every write."""
        if self._used_bytes_change_count != self.change_count:
            columns = sum(column.estimate_bytes() for column in self.columns.values())
            empty_bytes = _EMPTY_INDEX_BYTES + _EMPTY_COLUMN_BYTES * len(self.columns)
            self._used_bytes = empty_bytes + self.bytes_excluding_columns + columns
            self._used_bytes_change_count = self.change_count
        return self._used_bytes

    def stats(self) -> Mapping[str, int]:
        """Return this node's statistics for INFO."""
        self.index_pending_changes()
        return {
            "documents": len(self.keys_by_doc_id),
            "memory": self.used_bytes,
            "failures": self.failures.count,
            "queries": self.query_stats.count,
            "query_usec": self.query_stats.total_duration_ns // 1000,
            "updates": self.update_stats.count,
            "update_usec": self.update_stats.total_duration_ns // 1000,
        }

    # --- fields ----------------------------------------------------------------------------------

    def column_of(self, name: bytes) -> Column | None:
        """Return the column for a field name in a query, or None."""
        field = self.schema.field_or_none(name)
        return None if field is None else self.columns[field.name]

    def make_field_reader(
        self, name: bytes, *, returns_all_matches: bool = False
    ) -> Callable[[Any], bytes | None]:
        """Return a function that reads a document's field, given its index name or path.

        With `returns_all_matches`, a path yields all of its matches, as in DIALECT 3 and later.
        """
        field = self.schema.field_or_none(name)
        path = name if field is None else field.path
        if self.schema.document_type != b"JSON":
            return lambda value: value.get(path) if is_hash(value) else None
        parsed = parse_path_argument(path)
        read = _all_matches_as_json if returns_all_matches else _first_match_as_text
        return lambda value: read(value, parsed) if type(value) is Document else None

    def text_field_strings(self, name: bytes, value: Any) -> list[bytes]:
        """Return the strings in a document's TEXT field."""
        if type(value) is Document:
            return [
                *map(
                    encode_lossless,
                    flatten_to_strings(
                        self._json_path_by_field[name].matching_values(value.parsed_value())
                    ),
                )
            ]
        text = self.make_field_reader(name)(value)
        return [] if text is None else [text]


def _charge_for_field(column: Column, size_bytes: int) -> None:
    """Charge the budget for indexing a field, which a schema can list any number of times.

    Vectors only cost memory, because they are just copied.
    """
    budget().spend(
        0 if column.field.vector_parameters else size_bytes / _INDEXED_BYTES_PER_BUDGET_STEP,
        size_bytes,
    )


def _parse_hash_fields(column: Column, documents: Iterable[Any]) -> list[Any]:
    path = column.field.path
    parse = column.parse_hash_value
    texts = [each.get(path) for each in documents]
    _charge_for_field(column, sum(map(len, filter(None, texts))))
    return [None if text is None else parse(text) for text in texts]


def _parse_json_field(column: Column, path: Path, document: Any) -> Any:
    found = path.matching_values(document)
    if found in ([], [None]):
        return None
    for value in found:
        _charge_for_field(column, _estimate_json_bytes(column, value))
    return column.parse_json(found)


def _estimate_json_bytes(column: Column, value: Any) -> int:
    """Estimate how many bytes of a JSON value a column has to process."""
    if type(value) is not list:
        return len(value) if type(value) is str else _INDEXED_BYTES_PER_BUDGET_STEP
    texts = () if column.field.vector_parameters else (each for each in value if type(each) is str)
    return _INDEXED_BYTES_PER_BUDGET_STEP * len(value) + sum(map(len, texts))


def is_hash(value: Any) -> TypeGuard[dict[bytes, bytes]]:
    """Return whether a value is a hash. Sorted sets are also dicts, but of numbers."""
    return type(value) is dict and type(next(iter(value.values()), None)) is bytes


def _first_match_as_text(value: Document, path: Path) -> bytes | None:
    """Return a path's first match: strings unchanged, and anything else as JSON."""
    if path.is_root:
        return value.text
    found: Sequence[Any] = path.matching_values(value.parsed_value())
    if not found or found[0] is None:
        return None
    return found[0].encode() if type(found[0]) is str else serialize(found[0])


def _all_matches_as_json(value: Document, path: Path) -> bytes | None:
    found = path.matching_values(value.parsed_value())
    return serialize_matches(found) if found else None
