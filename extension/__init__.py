"""The public API for writing custom commands and data types in Python.

    from clustrio.extension import command

    @command("STOCK.TAKE key item count", "write")
    def take(call, key: bytes, item: bytes, count: int) -> int:
        \"\"\"Take some of an item if there is enough of it; return how many are left, or -1.\"\"\"
        if int(call("HGET", key, item) or 0) < count:
            return -1
        return call("HINCRBY", key, item, -count)

Load an extension with the directive `extension shop.py`. For an introduction, see "Your first
command" in the documentation; for the details, see `docs/pages/develop/extensions.md`.
"""

from ..node.core import bytes_to_float as parse_float
from ..node.data.module_types import SavedParts, Value
from ..node.errors import wrong_arity
from ..node.extensions.budget import Budget
from ..node.extensions.databases import (
    can_access_prefix,
    can_read_key,
    config_get,
    delete_metadata,
    is_clustered,
    metadata,
    peek,
    require_access_to_all_keys,
    scratch,
    scratch_limit_bytes,
    set_metadata,
    update_memory_usage,
)
from ..node.extensions.execution import Call, Error, Key, PartialError
from ..node.extensions.interface import (
    OK,
    Maybe,
    check_memory,
    command,
    monotonic_ns,
    now_ms,
    propagate,
    random_generator,
    resp_version,
    unchanged,
)
from ..node.extensions.running import budget
from ..node.extensions.watching import Change, watches
from ..node.extensions.work import call_all_shards, pause, run_in_thread
from ..node.resp.encoder import RawReply, SetReply, Status
from ..node.values.numbers import parse_integer

__all__ = [
    "OK",
    "Budget",
    "Call",
    "Change",
    "Error",
    "Key",
    "Maybe",
    "PartialError",
    "RawReply",
    "SavedParts",
    "SetReply",
    "Status",
    "Value",
    "budget",
    "call_all_shards",
    "can_access_prefix",
    "can_read_key",
    "check_memory",
    "command",
    "config_get",
    "delete_metadata",
    "is_clustered",
    "metadata",
    "monotonic_ns",
    "now_ms",
    "parse_float",
    "parse_integer",
    "pause",
    "peek",
    "propagate",
    "random_generator",
    "require_access_to_all_keys",
    "resp_version",
    "run_in_thread",
    "scratch",
    "scratch_limit_bytes",
    "set_metadata",
    "unchanged",
    "update_memory_usage",
    "watches",
    "wrong_arity",
]

# Tracebacks should show the name that users import, such as `clustrio.extension.Error`.
for _error in (Error, PartialError):
    _error.__module__ = __name__
