"""Generate the table that shows which interfaces offer each fault."""

import sys
from typing import Final

from clustrio.tools.local.fault_kinds import FAULT_KINDS, INTERFACES

from .. import REPOSITORY_ROOT
from . import replace_between_markers, write_or_check

_PAGE_PATH: Final = REPOSITORY_ROOT / "docs/pages/testing/local-clusters.md"
_BEGIN_MARKER: Final = "<!-- generated from tools/local/fault_kinds.py -->"
_END_MARKER: Final = "<!-- end of the faults -->"


def format_table() -> str:
    """Return the table, followed by the numbered reasons for its gaps."""
    reasons: dict[str, int] = {}
    rows = [["Fault", "Effect", *INTERFACES], ["---"] * (2 + len(INTERFACES))]
    for name, kind in FAULT_KINDS.items():
        rows.append([f"`{name}`", f"{kind.summary[0].upper()}{kind.summary[1:]}"])
        for reason in map(kind.missing_from.get, INTERFACES):
            number = reason and reasons.setdefault(reason, len(reasons) + 1)
            rows[-1].append(f"No ({number})" if number else "Yes")
    lines = [f"| {' | '.join(row)} |" for row in rows]
    return "\n".join([*lines, "", *(f"{number}. {reason}" for reason, number in reasons.items())])


if __name__ == "__main__":
    page = _PAGE_PATH.read_text(encoding="utf-8")
    page = replace_between_markers(page, _BEGIN_MARKER, _END_MARKER, format_table())
    sys.exit(write_or_check(_PAGE_PATH, page, sys.argv[1:], __spec__.name))
