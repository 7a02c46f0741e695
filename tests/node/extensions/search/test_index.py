"""After any sequence of commands, a search index agrees with a full scan of the keys."""

import re
from math import inf
from operator import le, lt
from random import Random

import pytest

from clustrio.node.extensions import watching
from clustrio.node.modules.search import columns
from clustrio.node.modules.search.definitions import clear_indexes_for_rebuild
from clustrio.node.modules.search.schema import parse_schema
from clustrio.node.modules.search.stemming import _IRREGULAR_STEMS, stem
from clustrio.node.modules.search.tokenizing import stem_of

from ....support.memory_node import MemoryNode, node_without_effect_recording

_WORDS = ("red", "green", "apple", "dog", "running")


@pytest.fixture(autouse=True)
def _keep_only_search_watchers(monkeypatch: pytest.MonkeyPatch) -> None:
    """The extensions of other tests would make the core report all keys."""
    own = [each for each in watching._WATCH_CALLBACKS if each.function is clear_indexes_for_rebuild]
    monkeypatch.setattr(watching, "_WATCH_CALLBACKS", own)


def _apply_random_write(node: MemoryNode, random: Random) -> None:
    key, other = (f"{random.choice('ab')}:{random.randrange(12)}" for _ in range(2))
    field = random.choice(("text", "tag", "number"))
    value = str(random.randrange(9)) if field == "number" else random.choice(_WORDS)
    dump = node.call("DUMP", other)
    choices = [
        *(("HSET", key, field, value),) * 8,
        ("HSET", key, "number", "bad"),
        ("HDEL", key, field),
        ("DEL", key),
        ("SET", key, "x"),
        ("ZADD", key, 1, "text"),
        ("RENAME", key, other),
        ("COPY", key, other, "REPLACE"),
        ("PEXPIRE", key, 5),
        ("HPEXPIRE", key, 5, "FIELDS", 1, field),
        ("MOVE", key, 1),
        ("SWAPDB", 0, 0),
    ]
    if dump is not None:
        choices.append(("RESTORE", key, 0, dump, "REPLACE"))
    if random.random() < 0.01:
        choices = [("FLUSHDB",)]
    node.call(*random.choice(choices))


def _scan_documents(node: MemoryNode) -> dict[bytes, dict[bytes, bytes]]:
    """Return the documents that should be in the index, found by a full scan."""
    documents = {}
    for key in node.call("KEYS", "a:*"):
        if node.call("TYPE", key) == "hash":
            reply = node.call("HGETALL", key)
            fields = dict(zip(reply[::2], reply[1::2], strict=True))
            if fields.get(b"number") != b"bad":
                documents[key] = fields
    return documents


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_search_index_matches_full_scan_after_random_writes(seed: int) -> None:
    node = MemoryNode()
    random = Random(seed)
    node.set_effect_recording(seed == 0)  # Otherwise, the compiled core changes keys by itself.
    schema = ["SCHEMA", "text", "TEXT", "tag", "TAG", "number", "NUMERIC"]
    for _ in range(80):
        for _ in range(random.randrange(6)):
            _apply_random_write(node, random)
        if not node.call("FT._LIST"):  # FLUSHDB deletes it, too.
            node.call("FT.CREATE", "i", "PREFIX", 1, "a:", *schema)
        node.advance(random.randrange(4))
        node.tick()
        documents = _scan_documents(node)

        def found(query: str) -> set[bytes]:
            reply = node.call("FT.SEARCH", "i", query, "NOCONTENT", "LIMIT", 0, 100)
            assert reply[0] == len(reply) - 1
            return set(reply[1:])

        assert found("*") == documents.keys()
        word = random.choice(_WORDS).encode()
        name = word.decode()
        for field, query in ((b"text", f"@text:{name}"), (b"tag", f"@tag:{{{name}}}")):
            assert found(query) == {
                key for key, fields in documents.items() if fields.get(field) == word
            }
        assert found("@number:[3 (6]") == {
            key for key, fields in documents.items() if 3 <= int(fields.get(b"number", 9)) < 6
        }


def test_search_watches_only_key_prefixes_of_existing_indexes() -> None:
    node = node_without_effect_recording()
    effects = node.machine.keyspace.effects
    create = ("SCHEMA", "t", "TEXT")
    node.call("FT.CREATE", "i", "PREFIX", 1, "a:", *create)
    assert (effects.watched_prefixes, effects.wants_full_effects) == ((b"a:",), False)
    node.send(
        ("MULTI",),
        ("FT.CREATE", "j", "PREFIX", 1, "b:", *create),
        ("HSET", "b:1", "t", "word"),
        ("EXEC",),
    )
    node.call("EVAL", "redis.call('HSET', 'b:2', 't', 'word')", 0)
    node.call("HSET", "b:3", "t", "word")
    node.call("DEL", "other", "b:3")
    assert node.call("FT.SEARCH", "j", "word", "NOCONTENT") == [2, b"b:1", b"b:2"]
    node.call("FT.DROPINDEX", "j")
    assert effects.watched_prefixes == (b"a:",)
    node.call("FLUSHALL")
    assert not effects.watched_prefixes


@pytest.mark.parametrize("in_same_pipeline", [False, True])
def test_only_write_after_watch_aborts_exec_on_indexed_key(in_same_pipeline: bool) -> None:
    node = node_without_effect_recording()
    node.call("FT.CREATE", "i", "PREFIX", 1, "a:", "SCHEMA", "t", "TEXT")
    write = ("HSET", "a:1", "t", "word")
    watch = ("WATCH", "a:1")
    for requests, expected in (([write, watch], []), ([watch, write], None)):
        if not in_same_pipeline:
            node.send(requests.pop(0))
        assert node.send(*requests, ("MULTI",), ("EXEC",))[-1] == expected


def test_ft_search_finds_documents_still_queued_for_indexing() -> None:
    node = node_without_effect_recording()
    node.call("FT.CREATE", "i", "SCHEMA", "t", "TEXT", "n", "NUMERIC")
    node.send(*(("HSET", number, "t", "old") for number in range(400)))
    node.send(
        ("HSET", "twice", "t", "new"),
        ("HSET", "bad", "t", "new", "n", "none"),
        ("HSET", "gone", "t", "new"),
        ("HSET", 7, "t", "new"),
    )
    node.send(("DEL", "gone"), ("HSET", "twice", "n", 2))
    assert b"documents=401," in node.call("INFO", "search")
    assert b"failures=1," in node.call("INFO", "search")
    node.call("HSET", "last", "t", "new")
    assert node.call("FT.SEARCH", "i", "new", "NOCONTENT") == [3, b"7", b"twice", b"last"]
    assert node.call("FT.SEARCH", "i", "old", "LIMIT", 0, 0) == [399]


def test_deleting_documents_frees_terms_before_and_after_stemmed_query() -> None:
    node = MemoryNode()
    node.call("FT.CREATE", "i", "SCHEMA", "t", "TEXT")
    (when_empty,) = re.findall(rb"memory=\d+,", node.call("INFO", "search"))
    for word in ("runs", "running", "run"):
        node.call("HSET", word, "t", word)
    for gone, left in (("runs", 2), ("running", 1), ("run", 0)):
        node.call("DEL", gone)
        assert node.call("FT.SEARCH", "i", "runs", "LIMIT", 0, 0) == [left]
    assert when_empty in node.call("INFO", "search")


def test_ft_search_finds_document_with_empty_key_name() -> None:
    node = MemoryNode()
    node.call("FT.CREATE", "i", "SCHEMA", "t", "TEXT")
    node.call("HSET", "", "t", "word")
    assert node.call("FT.SEARCH", "i", "word", "NOCONTENT") == [1, b""]


def test_stemmer_matches_snowball() -> None:
    text = "apples running happily nationalization generously skies hopping hoping cried dying"
    expected = "appl run happili nation generous sky hop hope cri die"
    assert " ".join(map(stem, text.split())) == expected
    # Snowball 3 has changed these.
    assert [*map(stem, ("added", "internal", "university"))] == ["ad", "intern", "univers"]
    # Related words are looked for among those with the same first letter.
    assert all(
        word[0] == stem(word)[0] for word in (*_IRREGULAR_STEMS, "yes", "ies", "eed", "aing")
    )


def test_numeric_index_range_queries_stay_correct_after_random_updates(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(columns, "_NUMBER_BUCKET_SIZE_MAX", 4)
    numbers = columns.SortedNumbers()
    random = Random(seed)
    values: dict[int, float] = {}
    choices = [-inf, *range(9), inf]
    for number in range(1, 500):
        values[number] = random.choice(choices)
        numbers.add({number: [values[number]]})
        if (old := random.randint(1, number)) in values:
            numbers.remove(values.pop(old), old)
        low, high = random.choices(choices, k=2)
        for is_open, compare in ((True, lt), (False, le)):
            expected = {
                n for n, each in values.items() if compare(low, each) and compare(each, high)
            }
            assert (
                numbers.doc_ids_in_range(
                    low, high, is_low_exclusive=is_open, is_high_exclusive=is_open
                )
                == expected
            )


def test_on_demand_term_frequencies_stay_correct_after_random_updates(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(columns, "_POSTINGS_COUNTED_PER_BATCH", 2)
    monkeypatch.setattr(columns, "pause", tuple)
    schema = parse_schema([b"SCHEMA", b"text", b"TEXT"])
    column = columns.TextColumn(schema.fields[0], schema)
    random = Random(seed)
    texts: dict[int, list[str]] = {}
    for number in range(1, 2000):
        texts[number] = random.choices("abcdefghij", range(1, 11), k=random.randrange(6))
        column.add({number: texts[number]})
        gone = random.sample([*texts], min(len(texts), random.choice((0, 0, 0, 1, 5))))
        column.remove(gone)
        for old in gone:
            del texts[old]
        word = random.choice("abcdefghij")
        if random.random() < 0.1:
            next(
                column.precount_term_frequencies(word), None
            )  # Others are served in the middle of it.
        elif random.random() < 0.1:
            counts = {n: words.count(word) for n, words in texts.items() if word in words}
            assert column.term_frequencies(word) == counts
        assert column.postings.keys() == {each for words in texts.values() for each in words}
    assert column.record_count == sum(len({*words}) for words in texts.values())


def test_very_long_words_are_not_stemmed() -> None:
    assert stem_of("apples") == "appl"
    assert stem_of("apples" * 20) == "apples" * 20
