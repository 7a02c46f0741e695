"""Query nodes that match words and tags."""

from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence, Set

from attrs import define, field

from ....extension import Error, budget
from .columns import TagColumn, TextColumn
from .pacing import Suspendable, charge_for_result_entries, filter_in_batches, run_in_batches
from .patterns import Pattern
from .query_nodes import (
    NO_DOCUMENTS,
    SET_ELEMENTS_PER_BUDGET_STEP,
    CandidateCheckingNode,
    QueryNode,
    Scores,
    SearchContext,
    format_explain_block,
    intersect_sets,
    union_sets,
)
from .tokenizing import decode_for_display, stem_of, tokenize


def _format_field_prefix(fields: Sequence[bytes] | None) -> str:
    return "" if fields is None else f"@{decode_for_display(b'|'.join(fields))}:"


@define(eq=False)
class WordQuery(QueryNode):
    """A word or a word pattern."""

    profile_type_name = "TEXT"
    text: str | Pattern
    fields: Sequence[bytes] | None
    #: Whether stemming is disabled for this word, as for a quoted word.
    is_stemming_disabled: bool = False
    #: Groups of (column, word): the word itself, and the words that share its stem. Every group
    #: adds to the score, so exact matches rank first.
    _stem_expansion_groups: Sequence[Sequence[tuple[TextColumn, str]]] = field(
        default=(), init=False
    )
    #: The number of documents for each group.
    _doc_count_by_expansion_group: Sequence[int] = field(default=(), init=False)

    def _uses_stemming(self, search: SearchContext) -> bool:
        columns = search.text_columns(self.fields)
        return (
            search.uses_stemming
            and not self.is_stemming_disabled
            and any(each.field.uses_stemming for each in columns)
        )

    def precompute_matches(self, search: SearchContext) -> Suspendable[None]:
        self._stem_expansion_groups = yield from self._expand_stems_or_pattern(search)
        for group in self._stem_expansion_groups:
            for column, word in group:
                yield from column.precount_term_frequencies(word)
            yield from run_in_batches(
                group, lambda batch: [each.term_frequencies(w) for each, w in batch]
            )

    def _expand_stems_or_pattern(
        self, search: SearchContext
    ) -> Suspendable[list[list[tuple[TextColumn, str]]]]:
        columns = search.text_columns(self.fields)
        text = self.text
        if isinstance(text, Pattern):
            matching: list[tuple[TextColumn, str]] = []
            for column in columns:
                budget().spend(len(column.postings) / SET_ELEMENTS_PER_BUDGET_STEP)
                words = yield from filter_in_batches([*column.postings], text.matches)
                charge_for_result_entries(len(words))
                matching += [(column, word) for word in words]
            return [matching]
        groups = [[(column, text) for column in columns]]
        if self._uses_stemming(search):
            stem = stem_of(text)
            groups.append([])
            for column in columns:
                related = yield from column.words_with_same_stem(text)
                groups[-1] += [(column, word) for word in related if word != stem]
            if stem != text:
                groups.append([(column, stem) for column in columns])
        return groups

    @property
    def expanded_words(self) -> Set[str]:
        """All words that this node expands to."""
        return {word for group in self._stem_expansion_groups for _, word in group}

    def match(self, search: SearchContext) -> Set[int]:
        found = [
            union_sets(
                [counts.keys() for each, word in group if (counts := each.term_frequencies(word))]
            )
            for group in self._stem_expansion_groups
        ]
        self._doc_count_by_expansion_group = [*map(len, found)]
        return union_sets([*filter(None, found)])

    def score_documents(self, search: SearchContext, doc_ids: Set[int]) -> Scores:
        alternatives: list[Scores] = []
        for group, size in zip(
            self._stem_expansion_groups, self._doc_count_by_expansion_group, strict=True
        ):
            counts: dict[int, float] = {}
            for column, word in group:
                posting = column.term_frequencies(word)
                weight = column.field.weight
                for doc_id in posting.keys() & doc_ids:
                    counts[doc_id] = counts.get(doc_id, 0) + weight * posting[doc_id]
            if counts:
                score = search.scorer.make_formula(search.index, max(size, len(counts)))
                alternatives.append(
                    {n: score(n, count) for n, count in counts.items() if count > 0}
                )
        return search.combine_union_scores(alternatives)

    def explain(self, search: SearchContext) -> list[str]:
        start = _format_field_prefix(self.fields)
        text = self.text
        if isinstance(text, Pattern) or not self._uses_stemming(search):
            return [start + (str(text) or '""')]
        stem = stem_of(text)
        words = [text, f"+{stem}(expanded)", *([f"{stem}(expanded)"] if stem != text else [])]
        return format_explain_block(f"{start}UNION {{", (start + word for word in words))


@define(eq=False)
class ProximityQuery(CandidateCheckingNode):
    """Words with at most `slop` other words between them: `(red apple)=>{$slop: 1}`."""

    profile_type_name = "INTERSECT"
    word_queries: Sequence[WordQuery]
    #: None means unlimited.
    slop: int | None
    is_in_order: bool

    @property
    def children(self) -> Sequence[QueryNode]:
        return self.word_queries

    def candidates(self, search: SearchContext) -> Set[int]:
        return intersect_sets(part.match(search) for part in self.word_queries)

    def _document_word_sequences(self, search: SearchContext, doc_id: int) -> Iterable[list[str]]:
        """Return a document's words as lists. Proximity only applies within a list."""
        return [
            [
                word
                for words in _word_sequences_per_field(search, doc_id, self.word_queries)
                for word in words
            ]
        ]

    def is_match(self, search: SearchContext, doc_id: int) -> bool:
        expansions = [part.expanded_words for part in self.word_queries]
        for words in self._document_word_sequences(search, doc_id):
            positions = [[n for n, word in enumerate(words) if word in each] for each in expansions]
            if any(
                self._is_within_slop(first, positions) for first in self._start_positions(positions)
            ):
                return True
        return False

    def _start_positions(self, positions: Sequence[Sequence[int]]) -> Iterable[int]:
        return (
            positions[0]
            if self.is_in_order
            else {position for each in positions for position in each}
        )

    def _is_within_slop(self, first: int, positions: Sequence[Sequence[int]]) -> bool:
        """Return whether the earliest occurrences at or after `first` are within the slop."""
        last = first - 1
        for each in positions:
            following = bisect_right(each, last if self.is_in_order else first - 1)
            if following == len(each):
                return False
            last = max(last, each[following])
        return self.slop is None or last - first + 1 - len(positions) <= self.slop

    def explain(self, search: SearchContext) -> list[str]:
        slop = "" if self.slop is None else f" $slop: {self.slop};"
        order = str(self.is_in_order).lower()
        return [*super().explain(search)[:-1], f"}} => {{{slop} $inorder: {order}; }}"]


def _word_sequences_per_field(
    search: SearchContext, doc_id: int, parts: Sequence[WordQuery]
) -> Iterable[list[str]]:
    """Yield the indexed words of each of a document's strings in these nodes' fields."""
    document = search.load_document(doc_id)
    stop_words = search.index.schema.stop_words
    searched_columns = {column for part in parts for column in search.text_columns(part.fields)}
    for name, column in search.index.columns.items():
        if column in searched_columns:
            for text in search.index.text_field_strings(name, document):
                yield [word for word in tokenize(text) if word not in stop_words]


class PhraseQuery(ProximityQuery):
    """An exact phrase: `"several words"`."""

    profile_type_name = "EXACT"

    def __init__(self, words: Sequence[str], fields: Sequence[bytes] | None) -> None:
        parts = [WordQuery(word, fields, is_stemming_disabled=True) for word in words]
        super().__init__(parts, slop=0, is_in_order=True)

    def _document_word_sequences(self, search: SearchContext, doc_id: int) -> Iterable[list[str]]:
        return _word_sequences_per_field(search, doc_id, self.word_queries)

    def explain(self, search: SearchContext) -> list[str]:
        return self._explain_children(
            f"{_format_field_prefix(self.word_queries[0].fields)}EXACT {{", search
        )


class EmptyStringQuery(WordQuery):
    """A match for the empty string: `@field:""`."""

    def match(self, search: SearchContext) -> Set[int]:
        if not any(each.field.indexes_empty for each in search.text_columns(self.fields)):
            raise Error(
                "Use `INDEXEMPTY` in field creation in order to query for empty strings", code=""
            )
        return super().match(search)


@define(eq=False)
class TagQuery(QueryNode):
    """A tag filter: `@field:{one|another*}`."""

    profile_type_name = "TAG"
    field_name: bytes
    tags: Sequence[str | Pattern]
    _matching_tags: list[str] = field(factory=list, init=False)

    def precompute_matches(self, search: SearchContext) -> Suspendable[None]:
        column = search.index.column_of(self.field_name)
        if not isinstance(column, TagColumn):
            return
        for tag in self.tags:
            if isinstance(tag, str):
                self._matching_tags.append(column.normalize_tag(tag))
            else:
                pattern = Pattern(tag.kind, column.normalize_tag(tag.text))
                budget().spend(len(column.postings) / SET_ELEMENTS_PER_BUDGET_STEP)
                matching = yield from filter_in_batches([*column.postings], pattern.matches)
                charge_for_result_entries(len(matching))
                self._matching_tags += matching

    def match(self, search: SearchContext) -> Set[int]:
        column = search.index.column_of(self.field_name)
        postings: Mapping[str, Set[int]] = column.postings if isinstance(column, TagColumn) else {}
        return union_sets([postings.get(tag, NO_DOCUMENTS) for tag in self._matching_tags])

    def explain(self, search: SearchContext) -> list[str]:
        return format_explain_block(
            f"TAG:@{decode_for_display(self.field_name)} {{",
            (str(tag) or '""' for tag in self.tags),
        )
