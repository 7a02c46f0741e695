"""Intern field names, so that hashes and stream entries share one bytes object per name."""

from typing import Final

#: Clear the table at this size, since so many distinct names are probably data.
_INTERNED_NAMES_MAX: Final = 8192
_INTERNED_NAME_MAX_BYTES: Final = 40

_interned_names: dict[bytes, bytes] = {}


def intern_field_name(name: bytes) -> bytes:
    """Return the interned copy of a short, recently seen name, or else the name itself.

    A lookup saves one bytes object per repetition. The table is only a cache, so its contents have
    no visible effect.
    """
    known = _interned_names.get(name)
    if known is not None:
        return known
    if len(name) <= _INTERNED_NAME_MAX_BYTES:
        if len(_interned_names) >= _INTERNED_NAMES_MAX:
            _interned_names.clear()
        _interned_names[name] = name
    return name
