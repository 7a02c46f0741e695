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
from ..node.extensions.budget import (
    OverBudgetError,
    budget_allowance,
    log_warning,
    spend_on_pattern,
)
from ..node.extensions.coverage import coverage_error, encode_coverage
from ..node.extensions.databases import covered_slots, delete_keys, filter_expired_keys, key_names
from ..node.extensions.running import index_update_budget
from ..node.values.glob import compile_glob
from ..node.values.numbers import parse_unsigned

__all__ = [
    "HashValue",
    "OverBudgetError",
    "PackedValue",
    "Vectors",
    "bloom_add",
    "bloom_contains",
    "budget_allowance",
    "compile_glob",
    "coverage_error",
    "covered_slots",
    "delete_keys",
    "dot_products_with_rows",
    "encode_coverage",
    "filter_expired_keys",
    "hash32",
    "hash64",
    "index_update_budget",
    "key_names",
    "log_warning",
    "parse_unsigned",
    "size_of",
    "spend_on_pattern",
]
