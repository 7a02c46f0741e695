"""English stemming with the Porter2 algorithm (Snowball's `english` stemmer).

This follows Snowball 2, as RediSearch does. PyStemmer uses Snowball 3, which stems "added",
"internal" and "university" differently.

`R1` and `R2` are the algorithm's names for the regions of a word that suffixes can be removed from.
"""

import re
from collections.abc import Mapping
from typing import Final

_VOWELS: Final = "aeiouy"
_R1_R2_BOUNDARY_PATTERN: Final = re.compile(r"[aeiouy][^aeiouy]")
_SPECIAL_R1_PREFIX_PATTERN: Final = re.compile(r"gener|commun|arsen")
_VOWEL_PATTERN: Final = re.compile(r"[aeiouy]")
#: A short syllable at the end of a word.
_SHORT_SYLLABLE: Final = re.compile(r"(?:[^aeiouy][aeiouy][^aeiouywxY]|^[aeiouy][^aeiouy])$")
_DOUBLE_CONSONANT: Final = re.compile(r"(?:bb|dd|ff|gg|mm|nn|pp|rr|tt)$")
_CONSONANT_Y: Final = re.compile(r"(?:^|(?<=[aeiouy]))y")
_IRREGULAR_STEMS: Final[Mapping[str, str]] = {
    "skis": "ski",
    "skies": "sky",
    "dying": "die",
    "lying": "lie",
    "tying": "tie",
    "idly": "idl",
    "gently": "gentl",
    "ugly": "ugli",
    "early": "earli",
    "only": "onli",
    "singly": "singl",
    "sky": "sky",
    "news": "news",
    "howe": "howe",
    "atlas": "atlas",
    "cosmos": "cosmos",
    "bias": "bias",
    "andes": "andes",
}
_INVARIANT_WORDS: Final = frozenset(
    ("inning", "outing", "canning", "herring", "earring", "proceed", "exceed", "succeed")
)
_STEP_2_SUFFIXES: Final[Mapping[str, str]] = {
    "ization": "ize",
    "ational": "ate",
    "fulness": "ful",
    "ousness": "ous",
    "iveness": "ive",
    "tional": "tion",
    "biliti": "ble",
    "lessli": "less",
    "entli": "ent",
    "ation": "ate",
    "alism": "al",
    "aliti": "al",
    "ousli": "ous",
    "iviti": "ive",
    "fulli": "ful",
    "enci": "ence",
    "anci": "ance",
    "abli": "able",
    "izer": "ize",
    "ator": "ate",
    "alli": "al",
    "bli": "ble",
    "ogi": "og",
    "li": "",
}
_STEP_3_SUFFIXES: Final[Mapping[str, str]] = {
    "ational": "ate",
    "tional": "tion",
    "alize": "al",
    "icate": "ic",
    "iciti": "ic",
    "ative": "",
    "ical": "ic",
    "ness": "",
    "ful": "",
}
_STEP_4_SUFFIXES: Final = (
    "ement", "ance", "ence", "able", "ible", "ment", "ant", "ent", "ism", "ate", "iti", "ous",
    "ive", "ize", "ion", "al", "er", "ic",
)  # fmt: skip
#: Most words have none of these suffixes, which a single call can rule out.
_ALL_SUFFIXES: Final = (*_STEP_2_SUFFIXES, *_STEP_3_SUFFIXES, *_STEP_4_SUFFIXES)
_STEMMED_WORD_LENGTH_MIN: Final = 3


def stem(word: str) -> str:
    """Return the stem of a lowercase word, or the word itself if it can't be stemmed."""
    if len(word) < _STEMMED_WORD_LENGTH_MIN or not word.isascii():
        return word
    if word in _IRREGULAR_STEMS:
        return _IRREGULAR_STEMS[word]
    word = _CONSONANT_Y.sub("Y", word)
    r1_start, r2_start = _find_r1_r2(word)
    word = _without_plural(word)
    if word in _INVARIANT_WORDS:
        return word
    word = _without_verb_ending(word, r1_start)
    if len(word) > 2 and word[-1] in "yY" and word[-2] not in _VOWELS:
        word = word[:-1] + "i"
    if word.endswith(_ALL_SUFFIXES):
        word = _replace_suffix(word, _STEP_2_SUFFIXES, r1_start, r2_start)
        word = _replace_suffix(word, _STEP_3_SUFFIXES, r1_start, r2_start)
        word = _without_step_4_suffix(word, r2_start)
    return _without_final_e_or_l(word, r1_start, r2_start).replace("Y", "y")


def _find_r1_r2(word: str) -> tuple[int, int]:
    special = _SPECIAL_R1_PREFIX_PATTERN.match(word) or _R1_R2_BOUNDARY_PATTERN.search(word)
    r1_start = special.end() if special else len(word)
    found = _R1_R2_BOUNDARY_PATTERN.search(word, r1_start)
    return r1_start, found.end() if found else len(word)


def _without_plural(word: str) -> str:
    if word.endswith("sses"):
        return word[:-2]
    if word.endswith(("ied", "ies")):
        return word[:-2] if len(word) > 4 else word[:-1]
    if word.endswith("s") and not word.endswith(("us", "ss")) and _VOWEL_PATTERN.search(word[:-2]):
        return word[:-1]
    return word


def _without_verb_ending(word: str, r1_start: int) -> str:
    for ending in ("eedly", "eed"):
        if word.endswith(ending):
            return word[: -len(ending)] + "ee" if len(word) - len(ending) >= r1_start else word
    for ending in ("ingly", "edly", "ing", "ed"):
        if word.endswith(ending):
            rest = word[: -len(ending)]
            if not _VOWEL_PATTERN.search(rest):
                return word
            if rest.endswith(("at", "bl", "iz")):
                return rest + "e"
            if _DOUBLE_CONSONANT.search(rest):
                return rest[:-1]
            return rest + "e" if len(rest) <= r1_start and _SHORT_SYLLABLE.search(rest) else rest
    return word


def _replace_suffix(word: str, endings: Mapping[str, str], r1_start: int, r2_start: int) -> str:
    for ending, new in endings.items():
        if not word.endswith(ending):
            continue
        start = len(word) - len(ending)
        is_blocked = (
            start < r1_start
            or (ending == "ogi" and word[start - 1] != "l")
            or (ending == "li" and word[start - 1] not in "cdeghkmnrt")
            or (ending == "ative" and start < r2_start)
        )
        return word if is_blocked else word[:start] + new
    return word


def _without_step_4_suffix(word: str, r2_start: int) -> str:
    for ending in _STEP_4_SUFFIXES:
        if word.endswith(ending):
            start = len(word) - len(ending)
            is_blocked = start < r2_start or (ending == "ion" and word[start - 1] not in "st")
            return word if is_blocked else word[:start]
    return word


def _without_final_e_or_l(word: str, r1_start: int, r2_start: int) -> str:
    end = len(word) - 1
    if word.endswith("e") and (
        end >= r2_start or (end >= r1_start and not _SHORT_SYLLABLE.search(word[:-1]))
    ):
        return word[:-1]
    return word[:-1] if word.endswith("ll") and end >= r2_start else word
