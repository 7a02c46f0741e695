"""Count-Min sketches, Top-K lists and t-digests are exact for small inputs and approximate for
large ones.
"""

from random import Random

import pytest

from ...support.memory_node import MemoryNode
from ...support.reply_tables import assert_replies

REPLY_TABLES = {
    "count-min": """
CMS.INITBYDIM a 0 1                 -> -CMS: invalid width
CMS.INITBYDIM a 9999999 9999999     -> -CMS: Insufficient memory to create the key
CMS.INITBYPROB a 1 0.1              -> -CMS: invalid overestimation value
CMS.INITBYPROB a 0.1 0              -> -CMS: invalid prob value
CMS.INITBYPROB a 0.1 1e-99          -> -CMS: invalid init arguments
CMS.QUERY a x                       -> -CMS: key does not exist
CMS.INITBYPROB a 0.01 0.01          -> OK
CMS.INITBYPROB a 0.01 0.01          -> -CMS: key already exists
CMS.INCRBY a x 1 y                  -> -ERR wrong number of arguments...
CMS.INCRBY a x 1 y z                -> -CMS: Cannot parse number
CMS.INCRBY a x 1 y -1               -> -CMS: Number cannot be negative
CMS.INFO a                          -> [width, 200, depth, 7, count, 0]
CMS.INITBYDIM b 200 7
CMS.INITBYDIM sum 200 7
CMS.INITBYDIM narrow 100 7
CMS.INCRBY a x 1 y 2                -> [1, 2]
CMS.INCRBY b y 10 z 20              -> [10, 20]
CMS.MERGE sum 2 a b                 -> OK
CMS.QUERY sum x y z                 -> [1, 12, 20]
CMS.MERGE sum 2 a b WEIGHTS 3 2     -> OK
CMS.MERGE sum x a                   -> -CMS: invalid numkeys
CMS.MERGE sum 0 a                   -> -CMS: Number of keys must be positive
CMS.MERGE sum 2 a                   -> -CMS: wrong number of keys
CMS.MERGE sum 2 a b WEIGHTS 1       -> -CMS: wrong number of keys/weights
CMS.MERGE sum 1 a WEIGHTS x         -> -CMS: invalid weight value
CMS.MERGE sum 2 a narrow            -> -CMS: width/depth is not equal
CMS.MERGE sum 1 a WEIGHTS -1        -> -CMS: MERGE overflow
CMS.MERGE sum 1 a WEIGHTS 4294967295 -> -CMS: MERGE overflow
CMS.QUERY sum x y z                 -> [3, 26, 40]
CMS.INFO sum                        -> [width, 200, depth, 7, count, 69]
""",
    "top-k": """
TOPK.RESERVE k 2 8                  -> -ERR wrong number of arguments...
TOPK.RESERVE k 0                    -> -TopK: invalid k
TOPK.RESERVE k 2 8 7 1.5            -> -TopK: invalid decay value...
TOPK.RESERVE k 2 9999999 9999999 1  -> -ERR Insufficient memory...
TOPK.ADD k a                        -> -TopK: key does not exist
TOPK.RESERVE k 2 50 4 0.9           -> OK
TOPK.INCRBY k a 5 b 3 c 9           -> [nil, nil, b]
TOPK.INCRBY k a 1 c                 -> -ERR wrong number of arguments...
TOPK.INCRBY k a 1 b 100001 c 1      -> [nil, -TopK: increment must be an integer...
TOPK.LIST k WITHCOUNT               -> [c, 9, a, 6]
TOPK.LIST k SORTED                  -> -WITHCOUNT keyword expected
TOPK.LIST k WITHCOUNT WITHCOUNT     -> -ERR wrong number of arguments...
""",
    "t-digest": """
TDIGEST.CREATE t COMPRESSION        -> -ERR wrong number of arguments...
TDIGEST.CREATE t PRECISION 5        -> -ERR T-Digest: wrong keyword
TDIGEST.CREATE t COMPRESSION x      -> -ERR T-Digest: error parsing compression parameter
TDIGEST.CREATE t COMPRESSION 0      -> -ERR T-Digest: compression parameter needs to be a pos...
TDIGEST.MAX t                       -> -ERR T-Digest: key does not exist
TDIGEST.CREATE t                    -> OK
TDIGEST.CREATE t                    -> -ERR T-Digest: key already exists
TDIGEST.ADD t 1 x                   -> -ERR T-Digest: error parsing val parameter
TDIGEST.ADD t 1 inf                 -> -ERR T-Digest: val parameter needs to be a finite number
TDIGEST.MAX t                       -> nan
TDIGEST.CDF t 1                     -> [nan]
TDIGEST.QUANTILE t 0.5              -> [nan]
TDIGEST.RANK t 1                    -> [-2]
TDIGEST.BYRANK t 0                  -> [nan]
TDIGEST.TRIMMED_MEAN t 0 1          -> nan
TDIGEST.ADD t 10
TDIGEST.CDF t 9 10 11               -> [0, 0.5, 1]
TDIGEST.ADD t 20 30 40 50 60
TDIGEST.MAX t                       -> 60
TDIGEST.RANK t 0 10 20 35 60 70     -> [-1, 0, 1, 3, 5, 6]
TDIGEST.REVRANK t 0 10 20 35 60 70  -> [6, 5, 4, 3, 0, -1]
TDIGEST.BYRANK t 0 1 5 6            -> [10, 20, 60, inf]
TDIGEST.BYREVRANK t 0 1 5 6         -> [60, 50, 10, -inf]
TDIGEST.BYRANK t x                  -> -ERR T-Digest: error parsing rank
TDIGEST.BYRANK t -1                 -> -ERR T-Digest: rank needs to be non negative
TDIGEST.QUANTILE t 2                -> -ERR T-Digest: quantile should be in [0,1]
TDIGEST.TRIMMED_MEAN t 0 2          -> -ERR T-Digest: low_cut_percentile and high_cut_percentile...
TDIGEST.TRIMMED_MEAN t 0.5 0.5      -> -ERR T-Digest: low_cut_percentile should be lower...
TDIGEST.RESET t                     -> OK
TDIGEST.MIN t                       -> nan
""",
    "merged t-digests": """
TDIGEST.CREATE a COMPRESSION 50
TDIGEST.CREATE b COMPRESSION 70
TDIGEST.ADD a 1 2
TDIGEST.ADD b 3
TDIGEST.MERGE t x a                 -> -ERR T-Digest: error parsing numkeys
TDIGEST.MERGE t 0 a                 -> -ERR T-Digest: numkeys needs to be a positive integer
TDIGEST.MERGE t 2 a                 -> -ERR wrong number of arguments...
TDIGEST.MERGE t 1 a COMPRESSION     -> -ERR wrong number of arguments...
TDIGEST.MERGE t 1 a b               -> -ERR T-Digest: wrong keyword
TDIGEST.MERGE t 2 a none            -> -ERR T-Digest: key does not exist
TDIGEST.MERGE t 2 a b               -> OK
TDIGEST.MERGE t 1 a                 -> OK
TDIGEST.INFO t                      -> [Compression, 70,...
TDIGEST.BYRANK t 0 1 2 3 4 5        -> [1, 1, 2, 2, 3, inf]
TDIGEST.MERGE t 1 b COMPRESSION 20 OVERRIDE -> OK
TDIGEST.INFO t                      -> [Compression, 20,...
TDIGEST.BYRANK t 0 1                -> [3, inf]
""",
}


@pytest.mark.parametrize("name", REPLY_TABLES)
def test_sketch_commands_return_exact_replies_for_small_inputs(name: str) -> None:
    assert_replies(MemoryNode(), REPLY_TABLES[name])


def test_tdigest_of_many_values_is_compact_and_accurate(seed: int) -> None:
    node = MemoryNode()
    values = Random(seed).sample(range(5000), 5000)
    node.call("HELLO", 3)
    node.call("TDIGEST.CREATE", "t")
    node.call("TDIGEST.ADD", "t", *values)
    quantiles = [0, 0.0001, 0.01, 0.25, 0.5, 0.9, 0.999, 1]
    expected_values = [share * 4999 for share in quantiles]
    assert node.call("TDIGEST.QUANTILE", "t", *quantiles) == pytest.approx(expected_values, abs=100)
    assert node.call("TDIGEST.CDF", "t", *expected_values) == pytest.approx(quantiles, abs=0.02)
    assert node.call("TDIGEST.INFO", "t")["Merged nodes"] < 200


def test_topk_finds_frequent_items_among_many_rare_ones(seed: int) -> None:
    node = MemoryNode()
    items = [*"aaabbc" * 100, *map(str, range(500))]
    Random(seed).shuffle(items)
    node.call("TOPK.RESERVE", "k", 3, 50, 5, 0.9)
    node.call("TOPK.ADD", "k", *items)
    assert node.call("TOPK.LIST", "k") == [b"a", b"b", b"c"]
