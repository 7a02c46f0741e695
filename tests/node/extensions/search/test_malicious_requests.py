"""Every search request, however malformed or expensive, gets a result or a regular error reply."""

import struct
from random import Random

import pytest

from clustrio.node.extensions import budget

from ....support.memory_node import Failure, MemoryNode

pytest.importorskip("numpy")

_SCHEMA = "t TEXT WEIGHT 0 c TAG n NUMERIC g GEO v VECTOR FLAT 6 TYPE FLOAT32 DIM 1"
_QUERIES = (
    "*", "red", '"red pie"', "%red%", "w'r*'", "@c:{a*|w'?'|$p}", "@n:[$p inf]", "@n!=$p",
    "@g:[$p 1 $p km]", "red=>[KNN $p @v $p AS n]", "@v:[VECTOR_RANGE $p $p]", "~red -pie",
    "(red pie)=>{$slop: $p; $weight: $p}", "ismissing(@n)", "@t:''", "w'$p'", "%$p%",
)  # fmt: skip
_FUNCTIONS = ("timefmt", "month", "geodistance", "split", "format", "substr", "case", "floor")
_REDUCERS = ("SUM 1 @x", "STDDEV 1 @n", "AVG 1 @n", "QUANTILE 2 @n ?", "RANDOM_SAMPLE 2 @x ?")
_REQUEST_TEMPLATES = (
    "FT.SEARCH i Q WITHSCORES SCORER S SORTBY F LIMIT ? ?",
    "FT.SEARCH i Q WITHSCORES SCORER S SLOP ? GEOFILTER F ? ? ? m FILTER F ? ? RETURN 1 F",
    "FT.AGGREGATE i Q ADDSCORES SCORER S APPLY E AS x SORTBY 1 @x WITHCURSOR COUNT ?",
    "FT.AGGREGATE i * APPLY E AS x GROUPBY 1 F REDUCE R FILTER E",
    "FT.HYBRID i SEARCH Q SCORER S VSIM F $p KNN 2 K ? FILTER Q COMBINE RRF 2 WINDOW ? LOAD 1 F",
    "FT.HYBRID i SEARCH Q VSIM @v $p RANGE 2 RADIUS ? COMBINE LINEAR 2 ALPHA ? APPLY E AS x",
    "FT.EXPLAINCLI i Q",
    "FT.PROFILE i SEARCH QUERY Q",
    "FT.CURSOR READ i ?",
    "HSET ? t Q c ? n ? g ? v ?",
)
_VALUES = (
    b"0",
    b"1",
    b"2",
    b"1000",
    b"-1",
    b"inf",
    b"-inf",
    b"nan",
    b"1e308",
    b"",
    b"1,1",
    b"\xff",
)


def _expand_placeholder(random: Random, placeholder: str) -> list[str | bytes]:
    field = "@" + random.choice("tcngvx")
    if placeholder == "Q":
        query = " ".join(random.choices(_QUERIES, k=random.randint(1, 2)))
        return [query if random.random() < 0.8 else query[: random.randrange(len(query))]]
    if placeholder == "E":
        arguments = random.choices((field, "@n", "'%s'", "1e999", "1"), k=random.randint(1, 3))
        return [f"{random.choice(_FUNCTIONS)}({','.join(arguments)})"]
    if placeholder == "R":
        return [
            each
            for part in random.choice(_REDUCERS).split()
            for each in _expand_placeholder(random, part)
        ]
    scorer = random.choice(("BM25", "BM25STD", "TFIDF", "TFIDF.DOCNORM", "DISMAX"))
    value = random.choice(_VALUES[: random.choice((4, len(_VALUES)))])
    choices: dict[str, str | bytes] = {"F": field, "S": scorer, "?": value}
    return [choices.get(placeholder, placeholder)]


@pytest.mark.slow
def test_fuzzed_search_requests_cause_no_internal_errors(seed: int) -> None:
    node = MemoryNode()
    random = Random(seed)
    node.call(
        "FT.CREATE", "i", "SCHEMA", *_SCHEMA.split(), "DISTANCE_METRIC", "COSINE", "x", "TEXT"
    )
    for key, number in enumerate(("inf", "-inf", "1e308", "1e308", "1")):
        fields = ("t", "red pie", "x", "red", "c", "a", "g", "1,1", "v", struct.pack("<f", key))
        node.call("HSET", f"key:{key}", "n", number, *fields)
    success_count = 0
    for _ in range(3000):
        args = [
            each
            for placeholder in random.choice(_REQUEST_TEMPLATES).split()
            for each in _expand_placeholder(random, placeholder)
        ]
        # MemoryNode raises an exception for any internal error.
        reply = node.send_undecoded([*args, "PARAMS", 2, "p", *_expand_placeholder(random, "?")])
        success_count += not reply.startswith(b"-")
    assert success_count > 500


@pytest.mark.parametrize(
    "words",
    [
        ["r*|" * 300 + "red"],
        ["@c:{" + "a*|" * 300 + "a}"],
        ['"red pie"' * 300],
        [
            "*",
            "LOAD",
            900,
            *(placeholder for name in range(300) for placeholder in ("t", "AS", name)),
        ],
        ["*", *(placeholder for name in range(300) for placeholder in ("APPLY", "1", "AS", name))],
        [
            "*",
            "GROUPBY",
            0,
            *(
                placeholder
                for name in range(300)
                for placeholder in ("REDUCE", "COUNT", 0, "AS", name)
            ),
        ],
    ],
)
def test_ft_aggregate_rejects_query_exceeding_memory_budget(
    words: list[str | int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(budget, "_MIN_MEMORY_LIMIT_BYTES", 0)
    monkeypatch.setattr(budget, "_DEFAULT_MEMORY_LIMIT_BYTES", 20_000)
    node = MemoryNode()
    node.call("FT.CREATE", "i", "SCHEMA", "t", "TEXT", "c", "TAG")
    node.call("HSET", "key", "t", "red pie", "c", "a")
    assert node.call("FT.AGGREGATE", "i", *words) == Failure(
        "ERR the command needs more than 0 MB, see 'maxmemory'"
    )
