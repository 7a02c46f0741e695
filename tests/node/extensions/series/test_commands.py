"""The TS.* time series commands on a single node."""

from collections.abc import Sequence
from typing import Any

import pytest

from ....support.memory_node import Failure, MemoryClient, MemoryNode

AGGREGATIONS = (
    "avg", "sum", "min", "max", "range", "count", "first", "last",
    "std.p", "std.s", "var.p", "var.s", "twa",
)  # fmt: skip


def run_commands(node: MemoryClient, *lines: str) -> list[Any]:
    """Send each line as a command, and return the replies with all bytes decoded to `str`."""
    return [_decoded(node.call(*line.split())) for line in lines]


def _decoded(reply: Any) -> Any:
    if isinstance(reply, bytes):
        return reply.decode()
    if isinstance(reply, dict):
        return {_decoded(key): _decoded(value) for key, value in reply.items()}
    return [*map(_decoded, reply)] if isinstance(reply, list) else reply


def sample_rows(*samples: tuple[int, str]) -> list[list[Any]]:
    return [[time, value] for time, value in samples]


def test_time_series_samples_can_be_added_read_and_deleted(node: MemoryNode) -> None:
    assert run_commands(
        node,
        "TS.CREATE a RETENTION 50 LABELS room kitchen",
        "TS.ADD a 100 1.5",
        "TS.MADD a 120 2 a 110 1e20 b 1 1 a x 1",
        "TS.RANGE a - +",
        "TS.REVRANGE a 0 115 COUNT 1",
        "TS.GET a",
        "TS.ADD a 60 1",
        "TS.ADD a 160 3",
        "TS.RANGE a - +",
        "TS.DEL a 0 119",
        "TS.INCRBY a 2 TIMESTAMP 170",
        "TS.DECRBY a 0.5 TIMESTAMP 170",
        "TS.DECRBY a 1 TIMESTAMP 1",
        "TS.GET a",
    ) == [
        "OK",
        100,
        [
            120,
            110,
            Failure("ERR TSDB: the key is not a TSDB key"),
            Failure("ERR TSDB: invalid timestamp"),
        ],
        sample_rows((100, "1.5"), (110, "1e+20"), (120, "2")),
        sample_rows((110, "1e+20")),
        [120, "2"],
        Failure("ERR TSDB: Timestamp is older than retention"),
        160,
        sample_rows((110, "1e+20"), (120, "2"), (160, "3")),
        1,
        170,
        170,
        Failure("TSDB: timestamp must be equal to or higher than the maximum existing timestamp"),
        [170, "4.5"],
    ]


@pytest.mark.parametrize(
    ("policy", "value"),
    [("LAST", "3"), ("FIRST", "5"), ("MIN", "3"), ("MAX", "5"), ("SUM", "8"), ("BLOCK", "5")],
)
def test_ts_add_resolves_duplicate_timestamp_by_duplicate_policy(
    node: MemoryNode, policy: str, value: str
) -> None:
    run_commands(node, f"TS.CREATE a DUPLICATE_POLICY {policy}", "TS.ADD a 7 5", "TS.ADD a 9 1")
    reply = node.call("TS.ADD", "a", 7, 3)
    assert isinstance(reply, Failure) == (policy == "BLOCK")
    assert node.call("TS.RANGE", "a", 7, 7) == sample_rows((7, value))
    node.call("TS.ADD", "a", 7, 100, "ON_DUPLICATE", "LAST")
    assert node.call("TS.RANGE", "a", 7, 7) == sample_rows((7, "100"))


def test_ts_ignore_option_drops_samples_within_thresholds(node: MemoryNode) -> None:
    run_commands(node, "TS.CREATE a DUPLICATE_POLICY LAST IGNORE 10 0.5", "TS.ADD a 100 1")
    node.take_effects()
    assert run_commands(node, "TS.ADD a 105 1.4", "TS.MADD a 110 0.6") == [100, [100]]
    assert node.take_propagated() == []
    assert run_commands(node, "TS.ADD a 105 1.6", "TS.ADD a 116 1.6") == [105, 116]


def test_ts_automatic_timestamps_are_propagated_as_explicit_values(node: MemoryNode) -> None:
    now = node.clock.now_ms
    run_commands(
        node, "TS.ADD a * 1 LABELS x y", "TS.MADD a * 2 b 1 1", "TS.INCRBY c 1 TIMESTAMP *"
    )
    # Nothing has changed, since the policy is BLOCK.
    assert [command[0] for command in node.take_propagated()] == [b"TS.ADD", b"TS.INCRBY"]
    node.advance(5)
    run_commands(node, "TS.MADD a * 2 b 1 1", "TS.INCRBY c 1", "TS.ADD a * 1")
    times = [b"%d" % (now + 5)] * 2
    assert node.take_propagated() == [
        [b"TS.MADD", b"a", times[0], b"2"],
        [b"TS.INCRBY", b"c", b"1", b"TIMESTAMP", times[1]],
    ]


_ADD_SAMPLES_COMMAND = "TS.MADD a 15 1 a 17 4 a 51 3 a 73 5 a 75 3"


@pytest.mark.parametrize(
    ("request_line", "expected"),
    [
        ("0 100 AGGREGATION max 10", [(10, "4"), (50, "3"), (70, "5")]),
        ("0 100 AGGREGATION max 10 BUCKETTIMESTAMP +", [(20, "4"), (60, "3"), (80, "5")]),
        ("0 100 AGGREGATION max 10 BUCKETTIMESTAMP MID", [(15, "4"), (55, "3"), (75, "5")]),
        (
            "0 100 AGGREGATION last 10 EMPTY",
            [(10, "4"), (20, "4"), (30, "4"), (40, "4"), (50, "3"), (60, "3"), (70, "3")],
        ),
        ("20 45 AGGREGATION sum 10 EMPTY", [(20, "0"), (30, "0"), (40, "0")]),
        ("20 45 AGGREGATION min 20 EMPTY", [(20, "NaN"), (40, "NaN")]),
        ("17 73 ALIGN start AGGREGATION count 30", [(17, "1"), (47, "2")]),
        ("17 73 ALIGN + AGGREGATION count 30", [(13, "1"), (43, "1"), (73, "1")]),
        ("- + FILTER_BY_TS 17 73 99 FILTER_BY_VALUE 4.5 9", [(73, "5")]),
        ("- + AGGREGATION std.p 100", [(0, "1.32664991614216")]),
        ("- + AGGREGATION var.s 100", [(0, "2.2")]),
        ("- + AGGREGATION range 100", [(0, "4")]),
        ("- + AGGREGATION first 50", [(0, "1"), (50, "3")]),
    ],
)
def test_ts_range_aggregates_samples_into_expected_buckets(
    node: MemoryNode, request_line: str, expected: Sequence[tuple[int, str]]
) -> None:
    run_commands(node, "TS.CREATE a", _ADD_SAMPLES_COMMAND)
    found = node.call("TS.RANGE", "a", *request_line.split())
    rounded = [[time, value[:16]] for time, value in found]
    assert rounded == sample_rows(*expected)
    assert node.call("TS.REVRANGE", "a", *request_line.split()) == found[::-1]


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("TS.CREATE a", "key already exists"),
        ("TS.CREATE b RETENTION -1", "Couldn't parse RETENTION"),
        ("TS.CREATE b CHUNK_SIZE 50", "CHUNK_SIZE value must be a multiple of 8"),
        ("TS.CREATE b LABELS a", "Couldn't parse LABELS"),
        ("TS.CREATE b SOMETHING", "the option 'SOMETHING' is not supported"),
        ("TS.ADD a -1 1", "invalid timestamp, must be a nonnegative integer"),
        ("TS.ADD a 1 one", "invalid value"),
        ("TS.RANGE a - + AGGREGATION median 5", "Unknown aggregation type"),
        ("TS.RANGE a - + AGGREGATION min 0", "bucketDuration must be greater than zero"),
        ("TS.RANGE a - + ALIGN - AGGREGATION min 5", "start alignment can only be used"),
        ("TS.RANGE a - + EMPTY", "EMPTY and BUCKETTIMESTAMP can only be used with AGGREGATION"),
        ("TS.RANGE b - +", "the key does not exist"),
        ("TS.QUERYINDEX a!=b", "please provide at least one matcher"),
        ("TS.MRANGE - + COUNT 1 FILTER a=b EXCLUDEEMPTY", "failed parsing labels"),
        ("TS.MGET FILTER a=b GROUPBY a REDUCE min", "the option 'GROUPBY' is not supported"),
        ("_TS.READ RANGE 1", "missing FILTER argument"),
    ],
)
def test_invalid_time_series_commands_return_specific_errors(
    node: MemoryNode, line: str, problem: str
) -> None:
    run_commands(node, "TS.CREATE a", f"TS.MADD a 0 1 a {(1 << 63) - 1} 1")
    (reply,) = run_commands(node, line)
    assert isinstance(reply, Failure)
    assert reply.startswith(f"ERR TSDB: {problem}")


def test_ts_range_with_too_many_empty_buckets_exceeds_memory_budget(node: MemoryNode) -> None:
    run_commands(node, "TS.CREATE a", f"TS.MADD a 0 1 a {(1 << 63) - 1} 1")
    (reply,) = run_commands(node, "TS.RANGE a - + AGGREGATION sum 1 EMPTY")
    assert reply == Failure("ERR the command needs more than 512 MB, see 'maxmemory'")


def test_ts_aggregations_handle_extreme_values_and_timestamps(node: MemoryNode) -> None:
    last = (1 << 63) - 1
    run_commands(
        node, "TS.CREATE a", f"TS.MADD a 0 1e308 a 1 1e308 a 2 nan a 3 -inf a {last} 1e-308"
    )
    for name in AGGREGATIONS:
        for end in ("", " EMPTY"):
            line = f"TS.RANGE a - + AGGREGATION {name} {last} BUCKETTIMESTAMP +{end}"
            (found,) = run_commands(node, line)
            assert [time for time, _ in found] == [last, last]
    assert run_commands(
        node,
        "TS.RANGE a 0 1 AGGREGATION avg 10",
        "TS.RANGE a 0 9 AGGREGATION countnan 10",
        "TS.RANGE a 0 9 AGGREGATION countall 10",
        "TS.RANGE a 0 9 AGGREGATION count 10",
    ) == [sample_rows((0, value)) for value in ("1e+308", "1", "4", "3")]


# --- rules ---------------------------------------------------------------------------------------


def test_compaction_rule_writes_closed_buckets_to_destination(node: MemoryNode) -> None:
    run_commands(node, "TS.CREATE a", "TS.CREATE b", "TS.CREATERULE a b AGGREGATION sum 10")
    run_commands(node, "TS.MADD a 1 1 a 2 3 a 11 7 a 13 1")
    assert run_commands(
        node,
        "TS.RANGE b - +",
        "TS.RANGE b - + LATEST",
        "TS.GET b LATEST",
        "TS.ADD a 5 10",
        "TS.ADD a 25 1",
        "TS.RANGE b - +",
        "TS.DEL a 2 11",
        "TS.RANGE b - +",
        "TS.DEL a 25 25",
        "TS.RANGE b - +",
        "TS.RANGE b - + LATEST",
        "TS.CREATERULE b a AGGREGATION sum 10",
    ) == [
        sample_rows((0, "4")),
        sample_rows((0, "4"), (10, "8")),
        [10, "8"],
        5,
        25,
        sample_rows((0, "14"), (10, "8")),
        3,
        sample_rows((0, "1"), (10, "1")),
        1,
        sample_rows((0, "1")),
        sample_rows((0, "1"), (10, "1")),
        Failure("ERR TSDB: the source key already has a source rule"),
    ]
    node.call("SET", "b", "text")
    assert run_commands(node, "TS.ADD a 99 1", "TS.DELETERULE a b", "GET b") == [
        99,
        Failure("ERR TSDB: compaction rule does not exist"),
        "text",
    ]


def test_compaction_rule_includes_samples_past_retention(node: MemoryNode) -> None:
    run_commands(
        node, "TS.CREATE a RETENTION 3", "TS.CREATE b", "TS.CREATERULE a b AGGREGATION count 100"
    )
    for time in range(100):
        node.call("TS.ADD", "a", time, 1)
    assert run_commands(node, "TS.ADD a 500 1", "TS.RANGE b - +", "TS.RANGE a - +") == [
        500,
        sample_rows((0, "100")),
        sample_rows((500, "1")),
    ]


def test_propagated_commands_reproduce_identical_time_series_on_replica(node: MemoryNode) -> None:
    run_commands(node, "TS.CREATE a RETENTION 30", "TS.CREATE b")
    run_commands(node, "TS.CREATERULE a b AGGREGATION twa 10 3")
    for time in (1, 4, 15, 11, 40, 41, 77, 60):
        node.call("TS.ADD", "a", time, time * 1.5)
    node.call("TS.INCRBY", "a", 1)
    replica = MemoryNode()
    for command in node.take_propagated():
        replica.call(*command)
    for key in "ab":
        payload = node.call("DUMP", key)
        assert payload == replica.call("DUMP", key)
        assert node.call("RESTORE", key, 0, payload, "REPLACE") == "OK"
        assert payload == node.call("DUMP", key)


# --- many series ---------------------------------------------------------------------------------


def test_ts_queryindex_finds_series_by_label_filters(node: MemoryNode) -> None:
    run_commands(
        node, "TS.CREATE 1 LABELS a x b y", "TS.CREATE 2 LABELS a x c z", "TS.CREATE 3 LABELS a w"
    )
    for line, keys in {
        "a=x": "12",
        "a=x b=": "2",
        "a=x b!=": "1",
        "a=(x,w) a!=x": "3",
        "a=(x,w) c!=(z,y)": "13",
        "a=v": "",
    }.items():
        assert run_commands(node, f"TS.QUERYINDEX {line}") == [[*keys]], line
    run_commands(node, "TS.ALTER 1 LABELS a w", "RENAME 3 4", "COPY 2 5", "PEXPIRE 2 5", "SET x y")
    node.advance(10)
    assert run_commands(node, "TS.QUERYINDEX a=w", "TS.QUERYINDEX a=x") == [["1", "4"], ["5"]]
    assert run_commands(node, "SELECT 3", "TS.QUERYINDEX a=x", "SELECT 0") == ["OK", [], "OK"]
    run_commands(node, "SET 5 text", "FLUSHALL", "TS.CREATE 9 LABELS a x")
    assert run_commands(node, "TS.QUERYINDEX a=x", "TS.QUERYINDEX a=w") == [["9"], []]


def test_ts_mget_and_mrange_return_all_matching_series(node: MemoryNode) -> None:
    run_commands(
        node,
        "TS.CREATE 1 LABELS t x n y",
        "TS.CREATE 2 LABELS t x n z",
        "TS.MADD 1 5 1 2 5 2 2 6 3",
    )
    assert run_commands(
        node,
        "TS.MGET FILTER t=x",
        "TS.MRANGE - + WITHLABELS COUNT 1 FILTER t=x",
        "TS.MREVRANGE - + SELECTED_LABELS n o COUNT 1 FILTER t=x n!=y",
        "TS.MRANGE - + WITHLABELS FILTER t=x GROUPBY t REDUCE sum",
    ) == [
        [["1", [], [5, "1"]], ["2", [], [6, "3"]]],
        [
            ["1", [["t", "x"], ["n", "y"]], [[5, "1"]]],
            ["2", [["t", "x"], ["n", "z"]], [[5, "2"]]],
        ],
        [["2", [["n", "z"], ["o", None]], [[6, "3"]]]],
        [
            [
                "t=x",
                [["t", "x"], ["__reducer__", "sum"], ["__source__", "1,2"]],
                [[5, "3"], [6, "3"]],
            ]
        ],
    ]
    node.call("HELLO", 3)
    assert run_commands(
        node,
        "TS.MGET SELECTED_LABELS N FILTER t=x",
        "TS.MRANGE - + AGGREGATION min 10 FILTER t=x n=z",
        "TS.MREVRANGE - + WITHLABELS FILTER t=x GROUPBY t REDUCE max",
    ) == [
        {"1": [{"n": "y"}, [5, 1.0]], "2": [{"n": "z"}, [6, 3.0]]},
        {"2": [{}, {"aggregators": ["min"]}, [[0, 2.0]]]},
        {
            "t=x": [
                {"t": "x"},
                {"reducers": ["max"]},
                {"sources": ["1", "2"]},
                [[6, 3.0], [5, 2.0]],
            ]
        },
    ]


def test_time_series_label_queries_respect_acl_key_permissions(node: MemoryNode) -> None:
    run_commands(node, "TS.CREATE a:1 LABELS t x", "TS.CREATE b:1 LABELS t x n 1")
    node.call("ACL", "SETUSER", "ann", "on", "nopass", "+@all", "~b:*")
    client = node.connect()
    client.call("AUTH", "ann", "")
    replies = run_commands(client, "TS.QUERYINDEX t=x", "TS.MGET FILTER t=x n=1")
    assert replies == [["b:1"], [["b:1", [], []]]]
    assert str(run_commands(client, "TS.MGET FILTER t=x")[0]).startswith("NOPERM TSDB: ")
    for line in ("TS.CREATERULE b:1 a:1 AGGREGATION min 5", "TS.DELETERULE b:1 a:1"):
        assert str(run_commands(client, line)[0]).startswith("NOPERM")


def test_ts_range_with_several_aggregators_returns_one_column_each(node: MemoryNode) -> None:
    run_commands(node, "TS.CREATE k LABELS a b", "TS.MADD k 1 5 k 2 3 k 11 nan k 21 7")
    rows = [[0, "3", "5", "0"], [10, "NaN", "NaN", "1"], [20, "7", "7", "0"]]
    buckets = "AGGREGATION min,MAX,countnan 10"
    assert run_commands(
        node,
        f"TS.RANGE k - + {buckets}",
        f"TS.REVRANGE k - + COUNT 2 {buckets}",
        f"TS.RANGE k 50 60 {buckets}",
        f"TS.MRANGE - + COUNT 2 {buckets} FILTER a=b",
    ) == [rows, rows[:0:-1], [], [["k", [], rows[:2]]]]
    assert (
        "GROUPBY"
        in run_commands(node, f"TS.MRANGE - + {buckets} FILTER a=b GROUPBY a REDUCE sum")[0]
    )
    assert "at most 16" in run_commands(node, f"TS.RANGE k - + AGGREGATION {'min,' * 16}max 10")[0]


def test_ts_info_reports_default_duplicate_policy_and_rejects_debug(node: MemoryNode) -> None:
    _, info, debug = run_commands(node, "TS.CREATE k", "TS.INFO k", "TS.INFO k DEBUG")
    assert info[info.index("duplicatePolicy") + 1] == "block"
    assert "DEBUG is not supported" in debug


@pytest.mark.parametrize("options", ["", "EMPTY"])
def test_ts_range_with_end_before_start_is_empty(node: MemoryNode, options: str) -> None:
    run_commands(
        node, "TS.ADD one 8 1", "TS.CREATE three", "TS.MADD three 1 1 three 8 1 three 200 1"
    )
    for key in ("one", "three"):
        assert run_commands(node, f"TS.RANGE {key} 100 4 AGGREGATION twa 48 {options}") == [[]]
