"""Words that names should not contain."""

from collections.abc import Mapping
from typing import Final

#: Abbreviations and vague names, with replacements.
BANNED_WORDS: Final[Mapping[str, str]] = {
    "addr": "address",
    "buf": "buffer",
    "cfg": "config",
    "cmd": "command",
    "cnt": "count",
    "conn": "connection",
    "ctx": "context",
    "elem": "element",
    "helper": "what it does",
    "helpers": "what they do",
    "idx": "index",
    "mgr": "what it manages",
    "misc": "what it holds",
    "msg": "message",
    "num": "count or number",
    "pos": "position",
    "ptr": "index or reference",
    "req": "request",
    "ret": "result",
    "tmp": "what it holds",
    "util": "what it does",
    "utils": "what they do",
    "val": "value",
}
#: Names that we don't control: pytest fixtures and Redis' scripting API.
THIRD_PARTY_NAMES: Final = frozenset(
    {"tmp_path", "tmp_path_factory", "acl_check_cmd", "REDIS_VERSION_NUM"}
)
