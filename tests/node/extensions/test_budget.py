"""No extension command exceeds its memory or work budget, even if a short request describes a huge
task.
"""

import sys
import tracemalloc
from collections.abc import Iterator, Sequence
from importlib.util import find_spec
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

from clustrio.node import extensions, modules
from clustrio.node.dispatch.argument_syntax import Argument, ArgumentType, parse_arguments
from clustrio.node.extensions import budget

from ...support.memory_node import CommandArg, Failure, MemoryNode, node_without_effect_recording

_MEMORY_BUDGET_ERROR = Failure("ERR the command needs more than 1 MB, see 'maxmemory'")
_TIME_LIMIT_ERROR = Failure("ERR the command would exceed 'extension-time-limit'")
_needs_re2 = pytest.mark.skipif(find_spec("re2") is None, reason="needs google-re2")

_REPEATS = 200
_LARGE_STRING = "x" * 200_000
#: Limits for a budget of 1 MB and 4,000 steps. One pass over a value stays within them, but
#: `_REPEATS` passes exceed them by far.
_PEAK_BYTES_MAX = 10_000_000
_LINES_MAX = 120_000
_MANY_NUMBERS = range(2000)
_ZEROS = ",".join("0" * 60)


@pytest.fixture(autouse=True)
def _one_megabyte_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(budget, "_MIN_MEMORY_LIMIT_BYTES", 1 << 20)
    monkeypatch.setattr(budget, "_DEFAULT_MEMORY_LIMIT_BYTES", 1 << 20)


def _replay_requests(node: MemoryNode, *requests: Sequence[CommandArg]) -> None:
    """Replay requests, since clients may not even send values that are too large for the budget."""
    node.clock.is_replaying = True
    assert not any(isinstance(reply, Failure) for reply in node.send(*requests))
    node.clock.is_replaying = False


# --- all commands, from their declarations -------------------------------------------------------

_DOCUMENT = (
    f'{{"a":[["{_LARGE_STRING}"]],"n":[{[*_MANY_NUMBERS]}],"o":[{{"{_LARGE_STRING}":true}}]}}'
)
#: For each module, the commands that create a large value at the key `k`.
_SETUP_COMMANDS: dict[str, Sequence[Sequence[CommandArg]]] = {
    "arrays": [("ARSET", "k", 0, _LARGE_STRING, _LARGE_STRING, *_MANY_NUMBERS)],
    "bloom": [("BF.RESERVE", "k", 0.01, 200_000)],
    "cms": [("CMS.INITBYDIM", "k", 25_000, 2)],
    "cuckoo": [("CF.RESERVE", "k", 20_000)],
    "json": [("JSON.SET", "k", "$", _DOCUMENT)],
    "search": [
        ("FT.CREATE", "i", "SCHEMA", "t", "TEXT", "n", "NUMERIC"),
        ("HSET", "k", "big", _LARGE_STRING, "t", "red"),
        *(("HSET", key, "t", f"red w{key}", "n", key) for key in range(500)),
    ],
    "tdigest": [("TDIGEST.CREATE", "k", "COMPRESSION", 2000), ("TDIGEST.ADD", "k", *_MANY_NUMBERS)],
    "time_series": [
        ("TS.CREATE", "k", "LABELS", "a", "b", "big", _LARGE_STRING),
        ("TS.MADD", *(arg for time in _MANY_NUMBERS for arg in ("k", time * 1000, 1))),
        *(("TS.ADD", key, 1, 1, "LABELS", "a", "b") for key in range(500)),
    ],
    "topk": [
        ("TOPK.RESERVE", "k", 1000, 8, 1000, 0.9),
        ("TOPK.ADD", "k", _LARGE_STRING, *range(20)),
    ],
    "vector_sets": [
        ("VADD", "k", "VALUES", 1, 1, _LARGE_STRING),
        *(("VADD", "k", "VALUES", 1, 1, name, "SETATTR", '{"a":1}') for name in range(500)),
    ],
}
#: The values that arguments with these names take in turn. All other arguments are 1.
_ARG_VALUES: dict[str, Sequence[CommandArg]] = {
    "path": [
        *(f"$.{name}[{_ZEROS}][{_ZEROS}]" for name in "an"),
        *(f"$.{name}[{_ZEROS},{_ZEROS},{_ZEROS}]" for name in "ano"),
        "$.n[0][?$.n[0][?$.n[0][?@<0]]]",
        "$.a",
    ],
    "value": [1, f'"{_LARGE_STRING[:5000]}"'],
    "indent": [_LARGE_STRING[:20_000]],
    "newline": [_LARGE_STRING[:20_000]],
    "query": ["*", "|".join(["@n:[0 999]"] * _REPEATS), "|".join(["*ed*"] * _REPEATS)],
    "field": ["big"],
    "property": ["@big"],
    "filterexpr": ["a=b"],
    "label": ["big"],
    "expression": ["x", "+".join([".a"] * _REPEATS) + "<0"],
    "count": [_REPEATS, -900_000],
    "numkeys": [_REPEATS],
    "start": [0],
    "end": [900_000],
    "fromtimestamp": [0],
    "totimestamp": [900_000],
}
#: Requests with options that the declared syntax omits.
_EXTRA_REQUESTS: dict[str, Sequence[Sequence[CommandArg]]] = {
    "search": [
        ("FT.SEARCH", "i", "*", "RETURN", _REPEATS, *["big"] * _REPEATS),
        ("FT.AGGREGATE", "i", "*", *["APPLY", "format('%s%s',@t,@t)", "AS", "t"] * 8),
        ("FT.AGGREGATE", "i", "*", "APPLY", f"format('{'%s' * 90}'{',@big' * 90})", "AS", "x"),
        ("FT.AGGREGATE", "i", "*", *["FILTER", "+".join(["@n"] * 250) + "+1"] * 20),
        ("FT.AGGREGATE", "i", "*", *["FILTER", "+".join(["@n"] * 50) + "+1"] * 2),
    ],
    "time_series": [("TS.RANGE", "k", "-", 900_000, "AGGREGATION", "sum", 1, "EMPTY")],
    "json": [("JSON.GET", "k", *(f"$.a[{' ' * blanks}0]" for blanks in range(_REPEATS)))],
}


def _syntax_by_module() -> dict[str, list[str]]:
    """The syntax of all commands of the built-in modules."""
    modules: dict[str, list[str]] = {}
    for line in Path(extensions.__file__).with_name("commands.tsv").read_text().splitlines():
        module, syntax, *_ = [*line.split("\t"), ""]
        if module:
            commands: list[str] = []
            modules[module] = commands
        else:
            commands.append(syntax)
    return modules


def _expand_argument(argument: Argument, turn: int) -> list[CommandArg]:
    args: list[CommandArg] = []
    if argument.type is ArgumentType.ONEOF:
        args = _expand_argument(argument.arguments[turn % len(argument.arguments)], turn)
    elif argument.type is ArgumentType.BLOCK:
        args = [arg for each in argument.arguments for arg in _expand_argument(each, turn)]
    elif argument.type is ArgumentType.KEY:
        args = ["k"]
    elif argument.name == "index" and argument.type is not ArgumentType.INTEGER:
        args = ["i"]
    elif argument.type is not ArgumentType.PURE_TOKEN:
        choices = _ARG_VALUES.get(argument.name, [1])
        args = [choices[turn % len(choices)]]
    token: list[CommandArg] = [argument.token] if argument.token else []
    if not argument.is_multiple:
        return token + args
    return (token + args) * _REPEATS if argument.is_multiple_token else token + args * _REPEATS


def _worst_case_requests(syntax: str) -> Iterator[tuple[CommandArg, ...]]:
    """Yield requests without options and with each single option, repeating every repeatable
    argument.
    """
    name, _, rest = syntax.partition(" ")
    arguments = parse_arguments(rest)
    for option in (None, *(each for each in arguments if each.is_optional)):
        chosen = [each for each in arguments if not each.is_optional or each is option]
        for turn in range(max(map(len, _ARG_VALUES.values()))):
            args = [arg for each in chosen for arg in _expand_argument(each, turn)]
            if name.startswith("FT.") and args[:1] == [1]:
                args[0] = "i"
            yield (name, *args)


class _TooManyLinesError(BaseException):
    """Aborts a request that has executed too many lines of code."""


def _measure_request(node: MemoryNode, args: Sequence[CommandArg]) -> tuple[int, int]:
    """Return the peak memory of a request in bytes, and how many lines of extension code it
    executed.
    """
    lines = 0
    directories = (*extensions.__path__, *modules.__path__)

    def count(frame: FrameType, event: str, value: Any) -> Any:
        nonlocal lines
        lines += 1
        if lines > _LINES_MAX:
            raise _TooManyLinesError
        return count

    tracemalloc.start()
    sys.settrace(
        lambda frame, *_: count if frame.f_code.co_filename.startswith(directories) else None
    )
    try:
        # In a transaction, a command can't renew its step budget by yielding to other clients.
        node.send_undecoded(["MULTI"], args, ["EXEC"])
    except _TooManyLinesError:
        pass  # The caller sees the number of lines.
    finally:
        sys.settrace(None)
        peak_bytes = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
    return peak_bytes, lines


def _node_with_large_value(module: str) -> MemoryNode:
    node = node_without_effect_recording()
    _replay_requests(node, *_SETUP_COMMANDS[module])
    node.call("CONFIG", "SET", "extension-time-limit", 2)
    return node


@pytest.mark.slow
@pytest.mark.ci_cases("arrays", "bloom", "cms", "cuckoo", "t*", "vector_sets")
@pytest.mark.parametrize("module", _syntax_by_module())
def test_memory_and_work_are_bounded_for_all_module_commands(module: str) -> None:
    pytest.importorskip("numpy")
    requests = [
        args for syntax in _syntax_by_module()[module] for args in _worst_case_requests(syntax)
    ]
    node = _node_with_large_value(module)
    unbounded = []
    for args in dict.fromkeys([*requests, *map(tuple, _EXTRA_REQUESTS.get(module, ()))]):
        request_bytes = sum(len(str(arg)) for arg in args)
        changes = node.machine.keyspace.effects.dirty
        peak_bytes, lines = _measure_request(node, args)
        if peak_bytes > _PEAK_BYTES_MAX + 10 * request_bytes or lines > _LINES_MAX:
            unbounded.append(f"{peak_bytes} bytes, {lines} lines: {' '.join(map(str, args)):.90}")
        if lines > _LINES_MAX or node.machine.keyspace.effects.dirty != changes:
            node = _node_with_large_value(module)
    assert not unbounded, "\n".join(unbounded)


# --- what the budget means for clients and replicas ----------------------------------------------


@_needs_re2
def test_expensive_regex_or_glob_is_rejected_before_matching() -> None:
    node = MemoryNode()
    text = "a" * 300_000
    pattern = "a" + "[ab]{999}" * 3 + "c"
    _replay_requests(node, ("JSON.SET", "json", "$", f'["{text}"]'))
    node.call("ARSET", "array", 0, text)
    assert node.call("JSON.GET", "json", f'$[?@=~"{pattern}"]') == _TIME_LIMIT_ERROR
    assert node.call("ARGREP", "array", "-", "+", "RE", pattern) == _TIME_LIMIT_ERROR
    assert node.call("ARGREP", "array", "-", "+", "GLOB", f"*{'?' * 1500}c*") == _TIME_LIMIT_ERROR
    assert node.call("JSON.TYPE", "json", '$[?@=~"^a.*a$"]') == [b"string"]
    assert node.call("ARGREP", "array", "-", "+", "RE", "^a.*a$") == [0]


def test_jsonpath_with_exponentially_many_matches_exceeds_memory_budget() -> None:
    node = MemoryNode()
    node.call("JSON.SET", "k", "$", "[" * 100 + "]" * 100)
    assert node.call("JSON.TYPE", "k", "$" + "..*" * 8) == _MEMORY_BUDGET_ERROR
    # JSON.MGET turns other errors into nulls, but must report this one.
    assert node.call("JSON.MGET", "k", "$" + "..*" * 8) == _MEMORY_BUDGET_ERROR


def test_oversized_extension_reply_fails_or_hits_output_buffer_limit() -> None:
    node = MemoryNode()
    node.call("ARSET", "k", 0, _LARGE_STRING)
    assert node.call("ARMGET", "k", *[0] * 5) == [_LARGE_STRING.encode()] * 5
    assert node.call("ARMGET", "k", *[0] * 6) == _MEMORY_BUDGET_ERROR
    node.call("CONFIG", "SET", "client-output-buffer-limit", "normal 500kb 0 0")
    assert node.send_undecoded(["ARMGET", "k", 0, 0, 0, 9]) == b""
    assert "output buffer limits" in node.log.lines[-1]


def test_applied_write_with_oversized_reply_does_not_return_error() -> None:
    node = MemoryNode()
    _replay_requests(node, ("JSON.SET", "k", "$", f'["{_LARGE_STRING * 6}"]'))
    assert node.send_undecoded(["JSON.ARRPOP", "k"]) == b""
    assert node.take_propagated()[-1] == [b"JSON.ARRPOP", b"k"]


def test_extension_memory_budget_scales_with_maxmemory() -> None:
    node = MemoryNode(maxmemory="3mb")
    node.call("ARSET", "k", 0, _LARGE_STRING)
    assert len(node.call("ARMGET", "k", *[0] * 15)) == 15
    assert "more than 3 MB" in node.call("ARMGET", "k", *[0] * 16)


@pytest.mark.parametrize(
    "words",
    [
        ("JSON.SET", "k", "$.n[0][*]", 1),
        ("JSON.MSET", "k", "$.a", 1, "k", "$.n[0][?@>5]", 1),
        ("JSON.ARRAPPEND", "k", f"$.n[{_ZEROS}]", f'"{_LARGE_STRING[:5000]}"'),
    ],
)
def test_write_over_budget_is_rejected_atomically_but_succeeds_on_replay(
    words: Sequence[CommandArg],
) -> None:
    primary = MemoryNode(extension_time_limit=0, maxmemory="1gb")
    replica = MemoryNode()
    for node in (primary, replica):
        _replay_requests(node, ("JSON.SET", "k", "$", _DOCUMENT))
    replica.call("CONFIG", "SET", "extension-time-limit", 1)
    before = replica.call("JSON.GET", "k")
    replica.take_propagated()
    assert replica.call(*words) in (_TIME_LIMIT_ERROR, _MEMORY_BUDGET_ERROR)
    assert replica.take_propagated() == []
    assert replica.call("JSON.GET", "k") == before

    reply = primary.call(*words)
    replica.clock.is_replaying = True
    assert replica.call(*words) == reply
    assert replica.call("JSON.GET", "k") == primary.call("JSON.GET", "k") != before


@pytest.mark.slow
def test_large_json_requests_fit_in_default_budget(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    node = MemoryNode(maxmemory="100mb")
    count = 30_000
    items = ",".join(f'{{"id":{number},"name":"item {number}"}}' for number in range(count))
    node.call("JSON.SET", "k", "$", f"[{items}]")
    assert node.call("JSON.GET", "k", "$[?@.id > 29998 && @.name != 'a'].id") == b"[29999]"
    assert len(node.call("JSON.TYPE", "k", "$..*")) == 3 * count
    assert node.call("JSON.SET", "k", "$[*].name", '"another name"') == "OK"
    assert node.call("JSON.GET", "k", "INDENT", "  ", "NEWLINE", "\n").count(b"\n") > 4 * count


def test_native_work_of_cms_merge_counts_toward_time_limit() -> None:
    node = _node_with_large_value("cms")
    assert node.call("CMS.MERGE", "k", 2, "k", "k") == "OK"
    assert node.call("CMS.MERGE", "k", _REPEATS, *["k"] * _REPEATS) == _TIME_LIMIT_ERROR
