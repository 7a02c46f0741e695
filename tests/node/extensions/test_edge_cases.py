"""Uncommon options and error cases of the JSON, array, time series and vector set commands."""

import pytest

from ...support.memory_node import MemoryNode
from ...support.reply_tables import assert_replies

REPLY_TABLES = {
    "json": """
JSON.RESP d                         -> nil
JSON.OBJLEN d                       -> nil
JSON.STRLEN d $                     -> -ERR could not perform this operation on a key that...
JSON.DEBUG MEMORY d                 -> 0
JSON.MERGE d $ '{"a":[1,2],"on":true,"s":"x"}' -> OK
JSON.SET d $ 1 NX                   -> nil
JSON.SET d $ 1 MAYBE                -> -ERR syntax error
JSON.RESP d                         -> [{, a, [[, 1, 2], on, true, s, x]
JSON.TOGGLE d .on                   -> false
JSON.ARRINDEX d .a 2                -> 1
JSON.ARRINDEX d .s 2                -> -WRONGTYPE...
JSON.OBJLEN d .none                 -> nil
JSON.DEBUG MEMORY d $.a             -> [5]
JSON.DEBUG MEMORY                   -> -ERR syntax error
JSON.NUMINCRBY d $.a[0] true        -> -ERR bad input number
JSON.STRAPPEND d $.s 1              -> -WRONGTYPE...
JSON.ARRINSERT d $.a 3 0            -> -ERR index out of bounds
JSON.ARRPOP d $.a x                 -> -ERR value is not an integer or out of range
JSON.GET d INDENT                   -> -ERR syntax error
JSON.GET d FORMAT EXPAND $          -> -ERR FORMAT argument is not supported on RESP2
HELLO 3
JSON.GET d FORMAT PRETTY $          -> -ERR wrong reply format
JSON.ARRPOP d FORMAT EXPAND .a      -> -ERR Legacy paths are supported only with FORMAT STRINGS
JSON.GET d FORMAT EXPAND1 $.a       -> [[[1,2]]]
JSON.GET d FORMAT EXPAND $          -> [[{a: [1, 2], on: False, s: x}]]
""",
    "arrays": r"""
ARCOUNT a                           -> 0
ARNEXT a                            -> 0
ARINFO a                            -> -ERR no such key
ARINSERT a 6 3 "red fox" 6
ARCOUNT a                           -> 4
ARNEXT a                            -> 4
ARINFO a HALF                       -> -ERR syntax error
AROP a 0 9 AND                      -> 2
AROP a 0 9 XOR                      -> 3
AROP a 0 9 MATCH 6                  -> 2
AROP a 0 9 USED                     -> 4
AROP a 0 9 MEDIAN                   -> -ERR unknown operation
AROP a 0 9 MATCH                    -> -ERR MATCH requires a value argument
AROP a 0 9 SUM 1                    -> -ERR wrong number of arguments...
ARGREP a - + RE '\<fox\>'           -> [2]
ARGREP a - + RE ''                  -> -ERR regular expression is empty
ARGREP a - + RE '(a)\1'             -> -ERR regular expression backreferences are not supported
ARGREP a - + RE '(a'                -> -ERR invalid regular expression: ...
""",
    "time series": """
TS.CREATE t DUPLICATE_POLICY ANY    -> -ERR TSDB: Unknown DUPLICATE_POLICY
TS.CREATE t IGNORE 1 x              -> -ERR TSDB: Couldn't parse IGNORE
TS.CREATE t IGNORE -1 1             -> -ERR TSDB: IGNORE arguments cannot be negative
TS.CREATE t ENCODING zip            -> -ERR TSDB: unknown ENCODING parameter
TS.CREATE t ENCODING UNCOMPRESSED CHUNK_SIZE 64 -> OK
TS.INCRBY t x                       -> -ERR TSDB: invalid increase/decrease value
TS.RANGE t x +                      -> -ERR TSDB: wrong fromTimestamp
TS.RANGE t - x                      -> -ERR TSDB: wrong toTimestamp
TS.RANGE t - + FILTER_BY_TS         -> -ERR TSDB: FILTER_BY_TS one or more arguments are missing
TS.RANGE t - + FILTER_BY_VALUE 1 x  -> -ERR TSDB: Couldn't parse MAX
TS.RANGE t - + AGGREGATION sum      -> -ERR TSDB: Couldn't parse AGGREGATION
TS.RANGE t - + AGGREGATION sum x    -> -ERR TSDB: Couldn't parse AGGREGATION
TS.RANGE t - + ALIGN 0              -> -ERR TSDB: ALIGN parameter can only be used with AGGREGATION
TS.RANGE t - + ALIGN x AGGREGATION sum 5           -> -ERR TSDB: unknown ALIGN parameter
TS.RANGE t - + AGGREGATION sum 5 BUCKETTIMESTAMP x -> -ERR TSDB: unknown BUCKETTIMESTAMP parameter
TS.MRANGE - + WITHLABELS LATEST                    -> -ERR TSDB: missing FILTER argument
TS.MRANGE - + WITHLABELS FILTER                    -> -ERR TSDB: missing labels for filter argument
TS.MRANGE - + FILTER a=b GROUPBY a USING sum       -> -ERR TSDB: GROUPBY needs a label...
TS.MRANGE - + FILTER a=b GROUPBY a REDUCE twa      -> -ERR TSDB: Invalid reducer type
TS.CREATE sums
TS.CREATERULE t sums AGGREGATION sum x    -> -ERR TSDB: Couldn't parse AGGREGATION
TS.CREATERULE t sums AGGREGATION sum 0    -> -ERR TSDB: bucketDuration must be greater than zero
TS.CREATERULE t sums AGGREGATION sum 10 x -> -ERR TSDB: Couldn't parse alignTimestamp
TS.CREATERULE t t AGGREGATION sum 10      -> -ERR TSDB: the source key and destination key should...
TS.CREATERULE t sums AGGREGATION sum 10   -> OK
TS.MADD t 1 1 t 2 2 t 11 4
TS.DELETERULE t sums                -> OK
TS.ADD t 21 nan
TS.RANGE sums - +                   -> [[0, 3]]
TS.INCRBY t 1                       -> -ERR TSDB: cannot increment/decrement NaN value
""",
    "vector sets": """
VDIM v                              -> -ERR key does not exist
VINFO v                             -> nil
VRANDMEMBER v                       -> nil
VRANDMEMBER v 2                     -> []
VRANGE v - +                        -> []
VADD v VALUES 2 3 4 b NOQUANT SETATTR '{"n":1}'
VRANDMEMBER v 2                     -> [b]
VRANDMEMBER v x                     -> -ERR COUNT value is not an integer
VADD v VALUES 2 1 0 a NOQUANT
VADD v VALUES 2 0 1 c NOQUANT
VDIM v                              -> 2
VISMEMBER v b                       -> 1
VISMEMBER v d                       -> 0
VGETATTR v b                        -> {"n":1}
VEMB v b RAW                        -> [f32, ...
VEMB v b COOKED                     -> -ERR invalid option
VRANGE v (a [c                      -> [b, c]
VRANGE v [a (c                      -> [a, b]
VRANGE v + -                        -> -ERR '-' can only be used as first argument...
VRANGE v a +                        -> -ERR invalid start range format
VRANGE v - + x                      -> -ERR invalid COUNT value
""",
}
_REQUIRED_LIBRARIES = {"arrays": "re2", "vector sets": "numpy"}


@pytest.mark.parametrize("module", REPLY_TABLES)
def test_module_command_edge_cases_return_expected_replies(module: str) -> None:
    if module in _REQUIRED_LIBRARIES:
        pytest.importorskip(_REQUIRED_LIBRARIES[module])
    assert_replies(MemoryNode(), REPLY_TABLES[module])
