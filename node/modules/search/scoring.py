"""Relevance scoring formulas, selected with SCORER."""

from collections.abc import Callable, Iterable, Mapping
from math import floor, log, log2, tanh
from typing import Final

from attrs import frozen

from .index import Index
from .schema import raise_unsupported_option

#: Computes a score from a document's number and the word's frequency in it.
ScoreFormula = Callable[[int, float], float]

#: The standard BM25 parameters. RediSearch stores k1 in single precision.
_BM25_K1: Final = 1.2000000476837158
_BM25_B: Final = 0.75


@frozen
class Scorer:
    """A scoring method."""

    #: Builds the formula for a word, given the number of documents that contain it.
    make_formula: Callable[[Index, int], ScoreFormula]
    #: Transforms the sum of all words' scores.
    transform_total_score: Callable[[float], float] | None = None
    #: Whether only the best-scoring alternative of a union counts.
    uses_max_score_in_union: bool = False
    #: Whether scores are normalized by the highest score across all shards.
    is_normalized: bool = False

    def normalization_divisor(self, scores: Iterable[float]) -> float:
        """Return the normalization divisor. `scores` must include the highest score."""
        return (max(scores, default=0) or 1) if self.is_normalized else 1


def _bm25(index: Index, doc_frequency: int) -> ScoreFormula:
    lengths = index.doc_word_counts
    average = index.average_doc_length
    idf = log(1 + (max(0, len(lengths) - doc_frequency) + 0.5) / (doc_frequency + 0.5)) * (
        _BM25_K1 + 1
    )
    least = _BM25_K1 * (1 - _BM25_B)
    per_word = _BM25_K1 * _BM25_B / average
    return lambda doc_id, frequency: (
        idf * frequency / (frequency + least + per_word * lengths[doc_id])
    )


def _inverse_document_frequency(index: Index, doc_frequency: int) -> int:
    return floor(log2(1 + (len(index.doc_word_counts) + 1) / doc_frequency))


def _legacy_bm25(index: Index, doc_frequency: int) -> ScoreFormula:
    idf = _inverse_document_frequency(index, doc_frequency)
    length = _BM25_K1 * (1 + index.average_doc_length) / 2
    return lambda doc_id, frequency: idf * frequency / (frequency + length)


def _tfidf(index: Index, doc_frequency: int) -> ScoreFormula:
    idf = _inverse_document_frequency(index, doc_frequency)
    return lambda doc_id, frequency: idf * frequency / index.max_term_frequency(doc_id)


def _tfidf_docnorm(index: Index, doc_frequency: int) -> ScoreFormula:
    idf = _inverse_document_frequency(index, doc_frequency)
    return lambda doc_id, frequency: idf * frequency / index.doc_word_counts[doc_id]


def _term_frequency_formula(index: Index, doc_frequency: int) -> ScoreFormula:
    return lambda doc_id, frequency: frequency


DEFAULT_SCORER: Final = Scorer(_bm25)
_SCORERS: Final[Mapping[bytes, Scorer]] = {
    b"BM25STD": DEFAULT_SCORER,
    b"BM25STD.TANH": Scorer(_bm25, lambda score: tanh(score / 4)),
    b"BM25STD.NORM": Scorer(_bm25, is_normalized=True),
    b"BM25": Scorer(_legacy_bm25),
    b"TFIDF": Scorer(_tfidf),
    b"TFIDF.DOCNORM": Scorer(_tfidf_docnorm),
    b"DISMAX": Scorer(_term_frequency_formula, uses_max_score_in_union=True),
    b"DOCSCORE": Scorer(_term_frequency_formula, lambda score: 1.0),
    # HAMMING compares payloads, and scores documents without a payload as 0.
    b"HAMMING": Scorer(_term_frequency_formula, lambda score: 0.0),
}


def lookup_scorer(name: bytes) -> Scorer:
    """Look up a scorer by name. Raise Error if it isn't supported."""
    if name.upper() not in _SCORERS:
        raise_unsupported_option(b"SCORER " + name)
    return _SCORERS[name.upper()]
