"""The registry of INFO sections and the providers of their fields.

A provider is a function that declares the parts it needs as parameters, and returns (name, value)
pairs. If several fields have the same name, the value of the latest provider is shown, at the
position of the first.
"""

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Final

from ..dispatch.parts import NodeParts
from ..dispatch.session import Session

#: A field's name and value. Decimals are passed as strings, because their formats vary.
InfoField = tuple[str, int | str]
InfoProvider = Callable[..., Sequence[InfoField]]

#: The sections in the order of INFO, with their titles.
SECTION_TITLES: Final = {
    "server": "Server",
    "tls": "TLS",
    "clients": "Clients",
    "memory": "Memory",
    "persistence": "Persistence",
    "threads": "Threads",
    "stats": "Stats",
    "replication": "Replication",
    "cpu": "CPU",
    "chores": "Chores",
    "modules": "Modules",
    "commandstats": "Commandstats",
    "errorstats": "Errorstats",
    "latencystats": "Latencystats",
    "cluster": "Cluster",
    "cluster_info": "Cluster Info",
    "keyspace": "Keyspace",
    "keysizes": "Keysizes",
    "hotkeys": "Hotkeys",
}
#: Long sections, which INFO without arguments omits.
_NON_DEFAULT_SECTIONS: Final = frozenset(
    {"tls", "chores", "commandstats", "latencystats", "cluster_info", "keysizes"}
)
#: Sections that are only shown on request, because they show the names of keys. Their providers
#: take the session as their first parameter, to check its permissions.
_PERMISSION_CHECKED_SECTIONS: Final = frozenset({"hotkeys"})
_SECTION_ALIASES: Final = {"module_list": "modules", "search": "modules"}


class InfoRegistry:
    """The sections of one node."""

    def __init__(self, parts: NodeParts) -> None:
        self._node_components = parts
        self._providers: dict[str, list[InfoProvider]] = {name: [] for name in SECTION_TITLES}

    def add_provider(self, section: str, provider: InfoProvider) -> None:
        """Add the fields of `provider` to a section, or replace existing ones."""
        self._providers[section].append(
            self._node_components.bind(provider, int(section in _PERMISSION_CHECKED_SECTIONS))
        )

    def fields(self, section: str, session: Session | None = None) -> dict[str, int | str]:
        """Return the fields of one section."""
        found: dict[str, int | str] = {}
        for provider in self._providers[section]:
            if section not in _PERMISSION_CHECKED_SECTIONS:
                found.update(provider())
            elif session is not None:
                found.update(provider(session))
        return found

    def render(self, requested: Sequence[str], session: Session | None = None) -> str:
        """Render INFO for the given sections, or for the default sections."""
        sections = resolve_section_names(requested)
        parts = []
        for key in filter(sections.__contains__, SECTION_TITLES):
            fields = self.fields(key, session)
            parts.append(_section_template(key, (*fields,)) % (*fields.values(),))
        return "\r\n".join(parts)


@lru_cache(maxsize=64)
def _section_template(key: str, names: tuple[str, ...]) -> str:
    """Return a section with placeholders, which is much faster than formatting each line."""
    lines = [f"{name.replace('%', '%%')}:%s\r\n" for name in names]
    return f"# {SECTION_TITLES[key]}\r\n{''.join(lines)}"


def resolve_section_names(requested: Sequence[str]) -> set[str]:
    """Return the sections that a request selects. Unknown names are ignored."""
    chosen: set[str] = set()
    for name in requested or ("default",):
        lowered = name.lower()
        if lowered in ("all", "everything"):
            chosen.update(SECTION_TITLES.keys() - _PERMISSION_CHECKED_SECTIONS)
        elif lowered == "default":
            chosen.update(
                SECTION_TITLES.keys() - _NON_DEFAULT_SECTIONS - _PERMISSION_CHECKED_SECTIONS
            )
        else:
            section = _SECTION_ALIASES.get(lowered, lowered)
            if section in SECTION_TITLES:
                chosen.add(section)
    return chosen
