"""The pure-Python core: the reference implementation, and the fallback without a compiler.

It defines the same names as `compiled`. Other parts of the node subclass some of these classes.
"""

from ..values.numbers import parse_float as float_of
from .call.call import CoreCommand, in_core
from .call.call import integer_in as integer_of
from .loop.held_replies import HeldReplies
from .loop.loop import CommandBase, DataPlaneBase, Loop, SessionBase
from .state import ClockBase, EffectsBase, Limits, MemoryBudget, Statistics
from .store.codec import Codec
from .store.lzf import lzf_compress, lzf_expand
from .store.pages import (
    PageUse,
    has_memory,
    mark_pages,
    note_input,
    page_use,
    release_page,
    would_grant,
)
from .store.removed import Removed
from .store.snapshot import checksum, decode_listpack, decode_texts, encode_elements, join_texts
from .store.store import Store
from .types.hashes import HashValue
from .types.lists import ListValue, add_listpack, list_nodes
from .types.members import join_members, some_fields
from .types.registers import count_registers, unite_registers
from .types.sets import SetValue, difference, intersection, union
from .types.sketches import add_bits, has_bits, hash32, hash64
from .types.stream_groups import Consumer, ConsumerGroup
from .types.streams import StreamValue
from .types.vectors import Vectors, compare_rows_with
from .types.zsets import ZSetValue, load_scores, save_scores

__all__ = [
    "ClockBase",
    "Codec",
    "CommandBase",
    "Consumer",
    "ConsumerGroup",
    "CoreCommand",
    "DataPlaneBase",
    "EffectsBase",
    "HashValue",
    "HeldReplies",
    "Limits",
    "ListValue",
    "Loop",
    "MemoryBudget",
    "PageUse",
    "Removed",
    "SessionBase",
    "SetValue",
    "Statistics",
    "Store",
    "StreamValue",
    "Vectors",
    "ZSetValue",
    "add_bits",
    "add_listpack",
    "checksum",
    "compare_rows_with",
    "count_registers",
    "decode_listpack",
    "decode_texts",
    "difference",
    "encode_elements",
    "float_of",
    "has_bits",
    "has_memory",
    "hash32",
    "hash64",
    "in_core",
    "integer_of",
    "intersection",
    "join_members",
    "join_texts",
    "list_nodes",
    "load_scores",
    "lzf_compress",
    "lzf_expand",
    "mark_pages",
    "note_input",
    "page_use",
    "release_page",
    "save_scores",
    "some_fields",
    "union",
    "unite_registers",
    "would_grant",
]
