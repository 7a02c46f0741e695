"""FT.EXPLAIN and FT.PROFILE, which show how a query is parsed and what each part matches."""

from collections.abc import Sequence
from typing import Any, Final

from ....extension import Error, Status, command, monotonic_ns, resp_version
from .aggregating import parse_aggregate_request, run_pipeline_and_reply
from .execution import QueryExecution
from .fanout import SHARD_READ_HANDLERS, read_all_shards, search_all_shards
from .index import Index
from .pacing import Suspendable
from .query_nodes import QueryNode, SearchContext
from .requests import parse_search_request
from .schema import ArgReader
from .searching import search_reply
from .tokenizing import encode_lossless

_NS_PER_MS: Final = 1e6


def _explain_on_shard(index: Index, args: Sequence[bytes]) -> Suspendable[list[bytes]]:
    yield from ()
    finder = QueryExecution(index, parse_search_request(args))
    return [*map(encode_lossless, finder.root_node.explain(finder.search_context))]


SHARD_READ_HANDLERS[b"EXPLAIN"] = _explain_on_shard


@command("FT.EXPLAIN index query [DIALECT dialect:integer]", "readonly -@read")
def ft_explain(name: bytes, *args: bytes):  # type: ignore[no-untyped-def]
    """Return the parsed form of a query as a string."""
    lines, *_ = yield from read_all_shards(b"EXPLAIN", name, *args)
    return b"\n".join([*lines, b""])


@command("FT.EXPLAINCLI index query [DIALECT dialect:integer]", "readonly -@read")
def ft_explaincli(name: bytes, *args: bytes):  # type: ignore[no-untyped-def]
    """Return the parsed form of a query as a list of lines."""
    lines, *_ = yield from read_all_shards(b"EXPLAIN", name, *args)
    return [Status(b" ".join(line.splitlines())) for line in (*lines, b"")]


# --- profiles ------------------------------------------------------------------------------------


def _parse_profile_args(arguments: Sequence[bytes]) -> tuple[bytes, list[bytes]]:
    """Return the command to profile and the arguments that follow its index name."""
    args = ArgReader(arguments)
    query_type = args.take("FT.PROFILE").upper()
    if query_type not in (b"SEARCH", b"AGGREGATE"):
        raise Error("No `SEARCH` or `AGGREGATE` provided", code="")
    args.accept(b"LIMITED")  # Ignored: pattern expansions are never listed.
    if not args.accept(b"QUERY"):
        raise Error("The QUERY keyword is expected", code="")
    return query_type, [*args.take_remaining()]


def _profile_on_shard(index: Index, arguments: Sequence[bytes]) -> Suspendable[list[Any]]:
    """Return the query's result and its profile, which runs each query node again."""
    query_type, query_args = _parse_profile_args(arguments)
    request = (
        parse_search_request(query_args)
        if query_type == b"SEARCH"
        else parse_aggregate_request(query_args).request
    )
    finder = QueryExecution(index, request)
    yield from finder.root_node.precompute_matches(finder.search_context)
    parts = _profile_query_node(finder.root_node, finder.search_context)
    started_ns = monotonic_ns()
    answer = yield from SHARD_READ_HANDLERS[query_type](index, query_args)
    elapsed_ms = (monotonic_ns() - started_ns) / _NS_PER_MS
    return [answer, {"Total profile time": elapsed_ms, "Iterators profile": parts}]


SHARD_READ_HANDLERS[b"PROFILE"] = _profile_on_shard


def _profile_query_node(node: QueryNode, search: SearchContext) -> dict[str, Any]:
    started_ns = monotonic_ns()
    count = len(node.match(search))
    profile = {
        "Type": node.profile_type_name,
        "Time": (monotonic_ns() - started_ns) / _NS_PER_MS,
        "Counter": count,
    }
    if node.children:
        return profile | {
            "Child iterators": [_profile_query_node(each, search) for each in node.children]
        }
    return profile | {"Term": encode_lossless(" ".join(map(str.strip, node.explain(search))))}


@command("FT.PROFILE index type:oneof(SEARCH|AGGREGATE) [LIMITED] QUERY query", "readonly")
def ft_profile(name: bytes, *arguments: bytes):  # type: ignore[no-untyped-def]
    """Run a query and report each part's matches and timing on every shard."""
    started_ns = monotonic_ns()
    query_type, query_args = _parse_profile_args(arguments)
    results_and_profiles, warnings = yield from search_all_shards(b"PROFILE", name, *arguments)
    answers = [answer for answer, _ in results_and_profiles]
    if query_type == b"SEARCH":
        results = search_reply(parse_search_request(query_args), answers, warnings)
    else:
        results = yield from run_pipeline_and_reply(
            name, parse_aggregate_request(query_args), answers, warnings
        )
    coordinator_profile = {"Total Coordinator time": (monotonic_ns() - started_ns) / _NS_PER_MS}
    profiles = {
        "Shards": [each for _, each in results_and_profiles],
        "Coordinator": coordinator_profile,
    }
    return [results, profiles] if resp_version() < 3 else {"Results": results, "Profile": profiles}
