"""Experimental API for the built-in modules. Any release may change or remove these names."""

from ..node.core import (
    HashValue,
    Vectors,
    bloom_add,
    bloom_contains,
    dot_products_with_rows,
    hash32,
    hash64,
)
from ..node.data.module_types import PackedValue, size_of
from ..node.extensions.budget import OverBudgetError
from ..node.extensions.databases import delete_keys, filter_expired_keys, key_names, own_slot_count
from ..node.extensions.running import index_update_budget
from ..node.values.glob import compile_glob
from ..node.values.numbers import parse_unsigned
from ..slots.hashing import SLOT_COUNT

__all__ = [
    "SLOT_COUNT",
    "HashValue",
    "OverBudgetError",
    "PackedValue",
    "Vectors",
    "bloom_add",
    "bloom_contains",
    "compile_glob",
    "delete_keys",
    "dot_products_with_rows",
    "filter_expired_keys",
    "hash32",
    "hash64",
    "index_update_budget",
    "key_names",
    "own_slot_count",
    "parse_unsigned",
    "size_of",
]
