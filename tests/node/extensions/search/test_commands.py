"""The FT.* search commands on a single node."""

import struct
from typing import Any

import pytest

from clustrio.node.data.keyspace import Keyspace
from clustrio.node.data.metadata import ExtensionMetadata
from clustrio.node.formats.rdb import KeyspaceSink, RdbMetadata
from clustrio.node.http.metrics import render_metrics

from ....support.memory_node import CommandArg, DecodedReply, Failure, MemoryNode
from ....support.rdb.datasets import encode_dataset_as_commands, encode_snapshot_chunks
from ....support.rdb.harness import read_snapshot_in_chunks


@pytest.fixture
def node() -> MemoryNode:
    node = MemoryNode()
    args = "SCHEMA title TEXT WEIGHT 2 body TEXT color TAG price NUMERIC SORTABLE"
    assert node.call("FT.CREATE", "shop", "PREFIX", 1, "item:", *args.split()) == "OK"
    node.call("HSET", "item:1", "title", "Red apple", "color", "red, Dark Red", "price", 3)
    node.call("HSET", "item:2", "title", "Green apples", "body", "not red", "price", 2)
    node.call("HSET", "item:3", "title", "Running dogs", "color", "brown", "price", 100)
    node.call("HSET", "other:4", "title", "Red apple")
    return node


def search_keys(node: MemoryNode, *args: CommandArg) -> list[bytes]:
    """Run FT.SEARCH on the `shop` index, and return the matching keys without their prefix."""
    reply: DecodedReply = node.call("FT.SEARCH", "shop", *args, "NOCONTENT")
    assert isinstance(reply, list), reply
    assert reply[0] == len(reply) - 1
    return [key.removeprefix(b"item:") for key in reply[1:]]


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("*", "123"),
        ("apple", "12"),
        ("red", "12"),
        ("@title:red", "1"),
        ("@body|title:red", "12"),
        ("apple -green", "1"),
        ("-apple", "3"),
        ("apple ~green", "12"),
        ("green|running", "23"),
        ("run", "3"),
        ("runner", ""),
        ("do*", "3"),
        ("*een", "2"),
        ("*nni*", "3"),
        ('"apple red"', ""),
        ('"red apple"', "1"),
        ("the apple", "12"),
        ("the", ""),
        ("@color:{dark red|brown}", "13"),
        ("@color:{dark*}", "1"),
        (r"@color:{dark\ red} apple", "1"),
        ("@price:[2 3]", "12"),
        ("@price:[(2 +inf]", "13"),
        ("(@price:[-inf (3]) | dog", "23"),
        ("apple @price:[$low $high]", "1"),
        ("@color:{$tag}", "3"),
        ("$word", "3"),
        ("%aple%", "1"),
        ("%%aple%%", "12"),
        ("%%%$word%%% -red", "3"),
        ("w'?ree*'", "2"),
        ("w'[d]ogs'", ""),
        ("@color:{w'D*r?d'}", "1"),
        ("@price>=3", "13"),
        ("@price<$low", "2"),
        ("@price!=3 apple", "2"),
        ("(apple red)=>{$slop: 0}", "12"),
        ("(apple red)=>{$inorder: true}", "2"),
        ("(green red)=>{$slop: 0}", ""),
        ("(green red @price:[2 2])=>{$slop: 1}", "2"),
    ],
)
def test_ft_search_query_syntax_matches_expected_documents(
    node: MemoryNode, query: str, expected: str
) -> None:
    parameters = ("PARAMS", 8, "low", 3, "high", 4, "tag", "BROWN", "word", "dog")
    assert b"".join(sorted(search_keys(node, query, *parameters))).decode() == expected


def test_ft_search_orders_results_by_descending_score(node: MemoryNode) -> None:
    assert search_keys(node, "apple") == [b"1", b"2"]
    assert search_keys(node, "(red=>{$weight: 0.1}) | (green=>{$weight: 9})") == [b"2", b"1"]


@pytest.mark.parametrize(
    ("scorer", "score"),
    [("TFIDF", 2), ("TFIDF.DOCNORM", 4 / 3), ("DISMAX", 2), ("DOCSCORE", 1), ("BM25", 1)],
)
def test_ft_search_scorers_return_expected_scores(
    node: MemoryNode, scorer: str, score: float
) -> None:
    args = ("green", "VERBATIM", "SCORER", scorer, "WITHSCORES", "NOCONTENT")
    assert float(node.call("FT.SEARCH", "shop", *args)[2]) == pytest.approx(score, abs=0.001)


def test_ft_search_in_transaction_sees_earlier_writes(node: MemoryNode) -> None:
    node.call("MULTI")
    node.call("DEL", "item:3")
    node.call("HSET", "item:4", "title", "dog")
    node.call("FT.SEARCH", "shop", "dog")
    assert node.call("EXEC")[2] == [1, b"item:4", [b"title", b"dog"]]


def test_ft_search_geo_radius_filter_works_across_antimeridian() -> None:
    node = MemoryNode()
    node.call("FT.CREATE", "shop", "SCHEMA", "at", "GEO")
    locations = {
        "east": "179.99,0",
        "west": "-179.99, 0",
        "north": "180,0.1",
        "pole": "0,90",
        "no": "1",
    }
    for name, location in locations.items():
        node.call("HSET", name, "at", location)
    assert search_keys(node, "*") == [b"east", b"west", b"north"]
    assert search_keys(node, "@at:[180 0 1113 m]") == [b"east", b"west"]
    assert search_keys(node, "@at:[180 0 1112 m]") == []
    node.call("HSET", "east", "at", "0,0")
    assert search_keys(node, "*", "GEOFILTER", "at", 180, 0, 7, "MI") == [b"west", b"north"]


def test_ft_explain_prints_parsed_query_tree(node: MemoryNode) -> None:
    query = '(@title:"red pie" -@color:{a|b*}) | ~@price:[(1 inf]=>{$weight: 2} | ab*'
    lines = [
        "UNION {", "  INTERSECT {", "    @title:EXACT {", "      @title:red", "      @title:pie",
        "    }", "    NOT{", "      TAG:@color {", "        a", "        PREFIX{b*}", "      }",
        "    }",
            "  }",
            "  OPTIONAL{",
            "    NUMERIC {1.000000 < @price <= inf} => { $weight: 2; }",
        "  }", "  PREFIX{ab*}", "}", "",
    ]  # fmt: skip
    assert node.call("FT.EXPLAINCLI", "shop", query) == lines
    assert node.call("FT.EXPLAIN", "shop", query).decode() == "\n".join(lines)


def test_ft_profile_reports_match_count_per_iterator(node: MemoryNode) -> None:
    node.call("HELLO", 3)
    query = "apple @price:[0 2]"
    for verb in ("SEARCH", "AGGREGATE"):
        reply = node.call("FT.PROFILE", "shop", verb, "QUERY", query)
        assert reply[b"Results"] == node.call(f"FT.{verb}", "shop", query)
        (shard,) = reply[b"Profile"][b"Shards"]
        root = shard[b"Iterators profile"]
        parts = [(each[b"Type"], each[b"Counter"]) for each in (root, *root[b"Child iterators"])]
        assert parts == [(b"INTERSECT", 1), (b"TEXT", 2), (b"NUMERIC", 1)]


def test_ft_tagvals_omits_tags_of_document_deleted_by_ft_del(node: MemoryNode) -> None:
    assert node.call("FT.DEL", "shop", "item:3") == 1
    assert node.call("FT.TAGVALS", "shop", "color") == [b"dark red", b"red"]
    assert node.call("FT.TAGVALS", "shop", "price") == Failure("Not a tag field")


def test_metrics_report_stats_per_search_index(node: MemoryNode) -> None:
    node.call("FT.CREATE", "a,b=\r\n", "SCHEMA", "price", "NUMERIC")
    search_keys(node, "apple")
    lines = render_metrics(node.call("INFO", "ALL").decode()).splitlines()
    start = "redis_search_index_"
    samples = dict(line.removeprefix(start).split() for line in lines if line.startswith(start))
    labels = '{index_name="shop",db="db0"}'
    counts = [samples[name + labels] for name in ("num_docs", "queries_total", "updates_total")]
    assert counts == ["3", "1", "3"]
    assert 1000 < int(samples[f"used_memory_bytes{labels}"]) < 20_000
    assert f"query_seconds_total{labels}" in samples
    assert samples['num_docs{index_name="a%2Cb%3D%0D%0A",db="db0"}'] == "4"


def test_ft_search_reply_honors_sortby_return_limit_and_withscores(node: MemoryNode) -> None:
    search = ("FT.SEARCH", "shop", "apple")
    reply = node.call(*search, "SORTBY", "price", "RETURN", 3, "title", "AS", "t", "LIMIT", 1, 1)
    assert reply == [2, b"item:1", [b"t", b"Red apple"]]
    node.call("HELLO", 3)
    reply = node.call(*search, "SORTBY", "price", "DESC", "RETURN", 1, "price", "WITHSCORES")
    assert reply[b"total_results"] == 2
    first = reply[b"results"][0]
    assert first[b"id"] == b"item:1"
    assert first[b"extra_attributes"] == {b"price": b"3"}
    assert first[b"score"] > 0


def test_ft_search_filter_inkeys_infields_and_verbatim_narrow_results(node: MemoryNode) -> None:
    assert search_keys(node, "*", "FILTER", "price", "(2", "+inf") == [b"1", b"3"]
    assert search_keys(node, "*", "INKEYS", 2, "item:3", "none") == [b"3"]
    assert search_keys(node, "red", "INFIELDS", 1, "body") == [b"2"]
    assert search_keys(node, "run", "VERBATIM") == []


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("FT.SEARCH shop red HIGHLIGHT", "ERR the option HIGHLIGHT is not supported by Clustrio"),
        ("FT.SEARCH shop red DIALECT 1", "ERR the option DIALECT 1 is not supported by Clustrio"),
        ("FT.SEARCH shop red(a1|a2) SLOP 1", "ERR SLOP and INORDER are not supported by Clustrio"),
        ("FT.SEARCH shop * GEOFILTER p 0 99 1 m", "Invalid GeoFilter lat/lon"),
        ("FT.SEARCH shop * GEOFILTER p 0 0 1 au", "Invalid GeoFilter unit"),
        ("FT.SUGADD words red 1", "ERR FT.SUGADD is not supported by Clustrio"),
        ("FT.PROFILE shop SEARCH red red", "The QUERY keyword is expected"),
        ("FT.SEARCH shop $x", "No such parameter `x`"),
        ("FT.SEARCH shop red) LIMIT 0 1", "Syntax error at offset 3 near )"),
        ("FT.SEARCH shop @price:[a", "Syntax error at offset 7 near ["),
        ("FT.CREATE x SCHEMA a GEOSHAPE", "ERR the field type GEOSHAPE is not supported"),
        ("FT.CREATE x LANGUAGE german SCHEMA a TEXT", "ERR the option LANGUAGE GERMAN is not"),
        ("FT.CREATE x SCHEMA a TEXT PHONETIC dm:en", "ERR the option PHONETIC is not supported"),
        ("FT.CREATE x SCHEMA a NUMERIC WEIGHT 1", "ERR WEIGHT does not belong to a field of type"),
        ("FT.CREATE x PREFIX 5 a SCHEMA a TEXT", "Bad arguments for PREFIX: Expected an argument"),
        ("FT.ALIASADD x none", "none: no such index"),
        ("_FT.READ x shop", "ERR this command is only for internal use between nodes"),
    ],
)
def test_invalid_search_commands_return_specific_errors(
    node: MemoryNode, words: str, error: str
) -> None:
    reply = node.call(*words.split())
    assert isinstance(reply, Failure)
    assert reply.startswith(error)


def test_ft_search_rejects_deeply_nested_queries(node: MemoryNode) -> None:
    for nested in ("(" * 5000, "-" * 5000, "@title:" * 5000):
        assert isinstance(node.call("FT.SEARCH", "shop", nested + "a"), Failure)
    assert search_keys(node, "apple" + "=>{$weight: 1}" * 5000) == [b"1", b"2"]


def test_ft_search_indexes_and_returns_json_documents() -> None:
    node = MemoryNode()
    fields = "$.name AS name TEXT $.tags[*] AS tag TAG $.size AS size NUMERIC $.on AS on TAG"
    node.call("JSON.SET", "old", "$", '{"name": "apple", "size": [1, 7]}')
    assert node.call("FT.CREATE", "i", "ON", "JSON", "SCHEMA", *fields.split()) == "OK"
    node.call("JSON.SET", "new", "$", '{"name": "Red pie", "tags": ["a, b", "c"], "on": true}')
    node.call("JSON.SET", "bad", "$", '{"name": 1}')
    node.call("HSET", "hash", "name", "apple")
    assert node.call("FT.SEARCH", "i", "*", "NOCONTENT") == [2, b"old", b"new"]
    assert node.call("FT.SEARCH", "i", "@tag:{a\\, b} @on:{true}", "RETURN", 1, "name") == [
        1,
        b"new",
        [b"name", b"Red pie"],
    ]
    reply = node.call("FT.SEARCH", "i", "@size:[7 7]", "SORTBY", "size")
    assert reply == [1, b"old", [b"size", b"[1,7]", b"$", b'{"name":"apple","size":[1,7]}']]
    reply = node.call("FT.SEARCH", "i", "pie", "RETURN", 1, "tag", "DIALECT", 3)
    assert reply[2] == [b"tag", b'["a, b","c"]']
    node.call("JSON.SET", "old", "$.size", "8")
    assert node.call("FT.SEARCH", "i", "@size:[7 7]") == [0]


def test_ft_search_finds_missing_and_empty_fields_when_indexed() -> None:
    node = MemoryNode()
    fields = "t TAG INDEXMISSING INDEXEMPTY x TEXT INDEXEMPTY"
    node.call("FT.CREATE", "i", "SCHEMA", *fields.split())
    node.call("HSET", "a", "t", "")
    node.call("HSET", "b", "x", "")
    assert node.call("FT.SEARCH", "i", "ismissing(@t)", "NOCONTENT") == [1, b"b"]
    assert node.call("FT.SEARCH", "i", '@t:{""}', "NOCONTENT") == [1, b"a"]
    assert node.call("FT.SEARCH", "i", '@x:""', "NOCONTENT") == [1, b"b"]
    assert node.call("FT.SEARCH", "i", "@x:''", "NOCONTENT") == [1, b"b"]
    assert "INDEXMISSING" in node.call("FT.SEARCH", "i", "ismissing(@x)")


def test_ft_create_honors_stopwords_and_nostem() -> None:
    node = MemoryNode()
    node.call("FT.CREATE", "i", "STOPWORDS", "1", "red", "SCHEMA", "t", "TEXT", "NOSTEM")
    node.call("HSET", "a", "t", "the red dogs")
    assert node.call("FT.SEARCH", "i", "the", "NOCONTENT") == [1, b"a"]
    assert node.call("FT.SEARCH", "i", "red") == [0]
    assert node.call("FT.SEARCH", "i", "dog") == [0]
    reply = node.call("FT.INFO", "i")
    assert reply[reply.index("stopwords_list") + 1] == [b"red"]


def test_ft_search_excludes_expired_documents(node: MemoryNode) -> None:
    node.call("PEXPIRE", "item:1", 10)
    node.advance(20)
    assert search_keys(node, "apple") == [b"2"]


def test_search_commands_require_acl_permission_for_indexed_keys(node: MemoryNode) -> None:
    node.call("ACL", "SETUSER", "ann", "on", "nopass", "+@all", "~item:1*", "~other*")
    client = node.connect()
    client.call("AUTH", "ann", "x")
    assert client.call("FT.SEARCH", "shop", "*").startswith("NOPERM")
    assert client.call("_FT.READ", "SEARCH", "shop", "*").startswith("NOPERM")
    node.call("ACL", "SETUSER", "ann", "%R~item:*")
    assert client.call("FT.SEARCH", "shop", "*", "NOCONTENT")[0] == 3
    assert client.call("FT.DROPINDEX", "shop", "DD").startswith("NOPERM")
    assert client.call("_FT.CHANGE", "EMPTY", "shop").startswith("NOPERM")
    assert node.call("EXISTS", "item:1") == 1


# --- definitions ---------------------------------------------------------------------------------


def test_svs_vamana_is_searched_like_any_other_vector_field() -> None:
    pytest.importorskip("numpy")
    node = MemoryNode()
    vector = "TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2 COMPRESSION LVQ8 GRAPH_MAX_DEGREE 40"
    assert node.call(*f"FT.CREATE i SCHEMA v VECTOR SVS-VAMANA 10 {vector}".split()) == "OK"
    for number in (1, 2, 3):
        node.call("HSET", number, "v", struct.pack("<f", number))
    query = "*=>[KNN 1 @v $v SEARCH_WINDOW_SIZE 20 USE_SEARCH_HISTORY ON SEARCH_BUFFER_CAPACITY 30]"
    parameters = ("PARAMS", 2, "v", struct.pack("<f", 2.1), "DIALECT", 2)
    assert node.call("FT.SEARCH", "i", query, "NOCONTENT", *parameters) == [1, b"2"]
    reply = node.call("FT.INFO", "i")
    (field,) = reply[reply.index("attributes") + 1]
    pairs = dict(zip(field[::2], field[1::2], strict=True))
    assert (pairs["algorithm"], pairs["graph_max_degree"]) == ("SVS-VAMANA", 40)


def test_ft_info_reports_definition_in_layout_that_clients_expect() -> None:
    pytest.importorskip("numpy")
    node = MemoryNode()
    vector = "v VECTOR HNSW 8 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2 M 8"
    node.call(*f"FT.CREATE i PREFIX 2 a: b: SCHEMA t TEXT NOSTEM SORTABLE {vector}".split())
    reply = node.call("FT.INFO", "i")
    fields: dict[str, Any] = dict(zip(reply[::2], reply[1::2], strict=True))
    assert fields["index_definition"][1:4:2] == ["HASH", ["a:", "b:"]]
    text, vectors = fields["attributes"]
    assert text[-2:] == ["SORTABLE", "NOSTEM"]
    pairs = dict(zip(vectors[6::2], vectors[7::2], strict=True))
    assert [*pairs] == ["algorithm", "data_type", "dim", "distance_metric", "M", "ef_construction"]
    assert [*pairs.values()] == ["HNSW", "FLOAT32", 2, "L2", 8, 200]
    assert fields["num_docs"] == 0  # redisvl multiplies it, so it cannot be a text.
    node.call("HELLO", 3)
    assert node.call("FT.INFO", "i")["attributes"][0]["flags"] == ["SORTABLE", "NOSTEM"]


def test_index_alias_works_with_ft_alter_and_ft_search_until_deleted(node: MemoryNode) -> None:
    assert node.call("FT.ALIASADD", "store", "shop") == "OK"
    assert node.call("FT.ALIASADD", "store", "shop") == Failure("Alias already exists")
    node.call("HSET", "item:1", "size", 5)
    assert node.call("FT.ALTER", "store", "SCHEMA", "ADD", "size", "NUMERIC") == "OK"
    assert node.call("FT.SEARCH", "store", "@size:[5 5]", "NOCONTENT") == [1, b"item:1"]
    assert node.call("FT.ALIASDEL", "store") == "OK"
    assert node.call("FT.ALIASDEL", "store") == Failure("Alias does not exist")
    assert node.call("FT.SEARCH", "store", "*") == Failure("store: no such index")


def test_ft_dropindex_dd_deletes_indexed_documents(node: MemoryNode) -> None:
    node.take_effects()
    assert node.call("FT.DROPINDEX", "shop", "DD") == "OK"
    assert node.call("KEYS", "*") == [b"other:4"]
    propagated = node.take_propagated()
    assert [b"DEL", b"item:1"] in propagated
    assert propagated[-1][0] == b"_FT.CHANGE"


def test_index_definitions_survive_replication_rdb_and_aof_rewrite(node: MemoryNode) -> None:
    node.call("FT.ALIASADD", "store", "shop")
    keyspace: Keyspace = node.machine.keyspace
    expected = node.call("FT.SEARCH", "store", "apple")

    replica = MemoryNode()
    for args in node.take_propagated():
        replica.call(*args)
    assert replica.call("FT.SEARCH", "store", "apple") == expected

    restarted = MemoryNode()
    restarted.machine.loading.begin(0, "a file")
    read_snapshot_in_chunks(
        b"".join(encode_snapshot_chunks(keyspace, RdbMetadata())), keyspace_sink_for(restarted)
    )
    restarted.machine.loading.end()
    assert restarted.call("FT.SEARCH", "store", "apple") == expected
    restarted.call("HSET", "item:9", "title", "apple")
    assert restarted.call("FT.SEARCH", "store", "apple")[0] == 3

    replayed = MemoryNode()
    replayed.machine.process_input(replayed.session, b"".join(encode_dataset_as_commands(keyspace)))
    assert replayed.call("FT.SEARCH", "store", "apple") == expected


def test_aof_rewrite_preserves_aliases_of_altered_index(node: MemoryNode) -> None:
    node.call("FT.ALIASADD", "other", "shop")
    node.call("FT.ALTER", "shop", "SCHEMA", "ADD", "more", "TAG")
    restarted = MemoryNode()
    restarted.machine.process_input(
        restarted.session, b"".join(encode_dataset_as_commands(node.machine.keyspace))
    )
    assert restarted.call("FT.SEARCH", "other", "@more:{x}") == [0]


def test_corrupt_index_definition_fails_only_that_index() -> None:
    node = MemoryNode()
    for name, args in ((b"a", (b"SCHEMA", b"t", b"NEW")), (b"b", (b"SCHEMA", b"t", b"TEXT"))):
        command = (b"_FT.CHANGE", b"CREATE", b"1", name, *args)
        node.machine.keyspace.database(0).extension_metadata[b"ft.index:" + name] = (
            ExtensionMetadata(command)
        )
    node.machine.loading.begin(0, "a file")
    node.machine.loading.end()
    assert node.call("FT.SEARCH", "a", "*") == Failure("Invalid field type for field `t`")
    assert node.call("FT.SEARCH", "b", "*") == [0]


def keyspace_sink_for(node: MemoryNode) -> KeyspaceSink:
    return KeyspaceSink(node.machine.keyspace, now_ms=node.clock.now_ms, drop_expired=False)


def test_search_index_is_scoped_to_its_database(node: MemoryNode) -> None:
    node.call("SELECT", 1)
    assert node.call("FT._LIST") == []
    node.call("FLUSHDB")
    node.call("SELECT", 0)
    assert search_keys(node, "apple") == [b"1", b"2"]
    node.call("SWAPDB", 0, 1)
    assert node.call("FT._LIST") == []
    node.call("SELECT", 1)
    assert search_keys(node, "apple") == [b"1", b"2"]
    node.call("FLUSHALL")
    assert node.call("FT._LIST") == []


@pytest.mark.parametrize(
    ("rules", "allowed"),
    [
        ("+@read", "SEARCH TAGVALS"),
        ("+@read +@write -@dangerous", "SEARCH"),
        ("+@write", "DROPINDEX"),
        ("+@all -@admin", "SEARCH TAGVALS INFO EXPLAIN CREATE ALTER ALIASADD DROPINDEX"),
        ("+@search -@dangerous", "SEARCH INFO EXPLAIN _LIST CREATE ALTER ALIASADD"),
    ],
)
def test_acl_categories_of_search_commands_match_redis(rules: str, allowed: str) -> None:
    """None of these rules allows `_FT.CHANGE`, which would bypass the restrictions on other
    commands.
    """
    node = MemoryNode()
    node.call("ACL", "SETUSER", "ann", "on", "~*", *rules.split())
    requests = (
        "FT.SEARCH i *",
        "FT.TAGVALS i t",
        "FT.INFO i",
        "FT.EXPLAIN i *",
        "FT._LIST",
        "FT.CREATE i SCHEMA t TEXT",
        "FT.ALTER i SCHEMA ADD t TEXT",
        "FT.ALIASADD a i",
        "FT.DROPINDEX i",
        "_FT.CHANGE EMPTY i",
    )
    passing = [
        each for each in requests if node.call("ACL", "DRYRUN", "ann", *each.split()) == "OK"
    ]
    assert [each.split()[0].partition(".")[2] for each in passing] == allowed.split()
