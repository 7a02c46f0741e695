"""Parsing of the FT.SEARCH arguments that follow the index name."""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from attrs import define, field

from ....extension import Error, parse_float
from .query_nodes import NumericRange, QueryNode
from .schema import ArgReader, raise_unsupported_option
from .scoring import DEFAULT_SCORER, Scorer, lookup_scorer
from .syntax import parse_geo_radius
from .tokenizing import decode_for_display

#: Unsupported RediSearch options.
_UNSUPPORTED_OPTIONS: Final = frozenset(
    (b"SUMMARIZE", b"HIGHLIGHT", b"EXPANDER", b"EXPLAINSCORE", b"PAYLOAD", b"WITHPAYLOADS")
) | {b"WITHSORTKEYS", b"NOSTOPWORDS", b"WITHCURSOR", b"WITHSCHEMA"}
_LIMIT_MAX: Final = 1_000_000


@define
class SearchRequest:
    """A parsed search request."""

    query: bytes
    returns_content: bool = True
    returns_scores: bool = False
    uses_stemming: bool = True
    #: The fields to return and their names in the reply, or None for all.
    return_fields: list[tuple[bytes, bytes]] | None = None
    #: Whether JSON paths return all of their matches as a list.
    returns_all_json_matches: bool = False
    scorer: Scorer = DEFAULT_SCORER
    #: Conditions that apply in addition to the query.
    filters: list[QueryNode] = field(factory=list)
    slop: int | None = None
    is_in_order: bool = False
    inkeys: list[bytes] | None = None
    infields: list[bytes] | None = None
    sort_by: bytes | None = None
    is_descending: bool = False
    offset: int = 0
    limit_count: int = 10
    #: 0 means the node's own limit.
    timeout_ms: int = 0
    query_params_by_name: dict[str, bytes] = field(factory=dict)


def _parse_parameters(args: ArgReader) -> dict[str, bytes]:
    """Parse the names and values that follow PARAMS."""
    pairs = args.take_counted_list("PARAMS")
    if len(pairs) % 2 or not pairs:
        raise Error("Parameters must be specified in PARAM VALUE pairs", code="")
    return {
        name.decode("utf-8", "surrogateescape"): value
        for name, value in zip(pairs[::2], pairs[1::2], strict=True)
    }


def _parse_dialect(request: SearchRequest, args: ArgReader) -> None:
    dialect = args.take_integer("DIALECT")
    if not 1 <= dialect <= 4:
        raise Error("DIALECT requires a non negative integer >=1 and <= 4", code="")
    if dialect == 1:
        raise_unsupported_option(b"DIALECT 1")
    request.returns_all_json_matches = dialect > 2


def parse_limit(args: ArgReader) -> tuple[int, int]:
    """Parse the offset and count that follow LIMIT."""
    offset = args.take_integer("LIMIT")
    count = args.take_integer("LIMIT")
    if max(offset, count) > _LIMIT_MAX:
        raise Error(f"LIMIT exceeds maximum of {_LIMIT_MAX}", code="")
    if offset and not count:
        raise Error("The `offset` of the LIMIT must be 0 when `num` is 0", code="")
    return offset, count


def _parse_return_fields(request: SearchRequest, args: ArgReader) -> None:
    returned = ArgReader(args.take_counted_list("RETURN"))
    request.return_fields = []
    while returned:
        name = returned.take("RETURN")
        request.return_fields.append(
            (name, returned.take("AS") if returned.accept(b"AS") else name)
        )
    request.returns_content = request.returns_content and bool(request.return_fields)


def _parse_sortby(request: SearchRequest, args: ArgReader) -> None:
    request.sort_by = args.take("SORTBY").removeprefix(b"@")
    if not args.accept(b"ASC"):
        request.is_descending = args.accept(b"DESC")
    args.accept(b"WITHCOUNT")


def _parse_numeric_filter(request: SearchRequest, args: ArgReader) -> None:
    name = args.take("FILTER").removeprefix(b"@")
    bounds = args.take("FILTER"), args.take("FILTER")
    low, high = (parse_float(each.removeprefix(b"(")) for each in bounds)
    if low is None or high is None:
        raise Error("Bad lower or upper range", code="")
    is_low_exclusive, is_high_exclusive = (each.startswith(b"(") for each in bounds)
    request.filters.append(
        NumericRange(
            name, low, high, is_low_exclusive=is_low_exclusive, is_high_exclusive=is_high_exclusive
        )
    )


def _parse_geofilter(request: SearchRequest, args: ArgReader) -> None:
    name, *rest = (args.take("GEOFILTER") for _ in range(5))
    request.filters.append(parse_geo_radius(name.removeprefix(b"@"), rest))


def _parse_language(request: SearchRequest, args: ArgReader) -> None:
    language = args.take("LANGUAGE")
    if language.lower() != b"english":
        raise_unsupported_option(b"LANGUAGE " + language)


def _option_setter(
    name: str, read: Callable[[ArgReader], object]
) -> Callable[[SearchRequest, ArgReader], None]:
    return lambda request, args: setattr(request, name, read(args))


def _parse_limit_option(request: SearchRequest, args: ArgReader) -> None:
    request.offset, request.limit_count = parse_limit(args)


OptionParsers = Mapping[bytes, Callable[[SearchRequest, ArgReader], object]]
#: Options shared by all commands that take a query.
COMMON_QUERY_OPTION_PARSERS: Final[OptionParsers] = {
    b"VERBATIM": _option_setter("uses_stemming", lambda args: False),
    b"SLOP": _option_setter("slop", lambda args: args.take_integer("SLOP")),
    b"INORDER": _option_setter("is_in_order", lambda args: True),
    b"PARAMS": _option_setter("query_params_by_name", _parse_parameters),
    b"DIALECT": _parse_dialect,
    b"SCORER": _option_setter("scorer", lambda args: lookup_scorer(args.take("SCORER"))),
    b"LANGUAGE": _parse_language,
    b"TIMEOUT": _option_setter("timeout_ms", lambda args: args.take_integer("TIMEOUT")),
}
_SEARCH_OPTIONS: Final[OptionParsers] = {
    **COMMON_QUERY_OPTION_PARSERS,
    b"NOCONTENT": _option_setter("returns_content", lambda args: False),
    b"WITHSCORES": _option_setter("returns_scores", lambda args: True),
    b"RETURN": _parse_return_fields,
    b"SORTBY": _parse_sortby,
    b"FILTER": _parse_numeric_filter,
    b"GEOFILTER": _parse_geofilter,
    b"LIMIT": _parse_limit_option,
    b"INKEYS": _option_setter("inkeys", lambda args: args.take_counted_list("INKEYS")),
    b"INFIELDS": _option_setter("infields", lambda args: args.take_counted_list("INFIELDS")),
}


def parse_option(
    option: bytes, request: SearchRequest, args: ArgReader, options: OptionParsers
) -> None:
    """Parse an option's arguments. Raise Error if it is unknown or unsupported."""
    if option.upper() in _UNSUPPORTED_OPTIONS:
        raise_unsupported_option(option)
    if option.upper() not in options:
        position = args.position - 1
        raise Error(
            f"Unknown argument `{decode_for_display(option)}` at position {position} for <main>",
            code="",
        )
    options[option.upper()](request, args)


def parse_search_request(arguments: Sequence[bytes]) -> SearchRequest:
    """Parse an FT.SEARCH request. Raise Error if it is invalid."""
    args = ArgReader(arguments)
    request = SearchRequest(args.take("FT.SEARCH"))
    while args:
        parse_option(args.take("FT.SEARCH"), request, args, _SEARCH_OPTIONS)
    return request
