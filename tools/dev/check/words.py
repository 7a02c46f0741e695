"""Words that names should not contain."""

from collections.abc import Mapping
from typing import Final

#: Abbreviations, vague names and nonstandard terms, with replacements.
BANNED_WORDS: Final[Mapping[str, str]] = {
    "addr": "address",
    "beside": "alongside or compared with",
    "buf": "buffer",
    "cfg": "config",
    "cmd": "command",
    "cnt": "count",
    "conn": "connection",
    "ctx": "context",
    "damaged": "corrupt",
    "elem": "element",
    "figures": "stats",
    "folder": "directory",
    "folders": "directories",
    "heir": "successor",
    "heirs": "successors",
    "helper": "what it does",
    "helpers": "what they do",
    "idx": "index",
    "lacks": "is missing",
    "lifetime": "ttl",
    "lifetimes": "ttls",
    "mend": "repair",
    "mgr": "what it manages",
    "misc": "what it holds",
    "msg": "message",
    "num": "count or number",
    "patience": "timeout",
    "piece": "chunk or part",
    "pieces": "chunks or parts",
    "pos": "position",
    "ptr": "index or reference",
    "req": "request",
    "ret": "result",
    "stranger": "unknown node",
    "strangers": "unknown nodes",
    "tmp": "what it holds",
    "util": "what it does",
    "utils": "what they do",
    "val": "value",
}
#: Names that we don't control: pytest fixtures and Redis' scripting API.
THIRD_PARTY_NAMES: Final = frozenset(
    {"tmp_path", "tmp_path_factory", "acl_check_cmd", "REDIS_VERSION_NUM"}
)
