"""Generates the list of differences from Redis, from the tests that the conformance tool skips.

`python -m clustrio.tools.dev.gen.differences` updates the list between its markers. With `--check`,
it writes nothing, and exits with 1 if the list is outdated.
"""

import re
import sys
import textwrap
import tomllib
from collections import defaultdict
from typing import Final

from .. import REPOSITORY_ROOT
from ..conformance import exclusions
from . import replace_between_markers, write_or_check

PAGE_PATH: Final = REPOSITORY_ROOT / "docs" / "pages" / "reference" / "differences.md"
_BEGIN_MARKER: Final = "<!-- differences: computed by tools/dev/gen/differences.py -->"
_END_MARKER: Final = "<!-- end of differences -->"
#: Matches labels such as "known gap: ", which are meant for contributors.
_KNOWN_GAP_PREFIX_PATTERN: Final = re.compile(r"^known \w+: ")


def format_topic_sections(exclusions: str) -> str:
    """Return one section for each topic in the text of `left_out.toml`."""
    topics = defaultdict[str, list[str]](list)
    for entry in tomllib.loads(exclusions)["left_out"]:
        # An entry without a topic is published too, so that no difference is hidden by accident.
        topics[entry.get("topic", "Other")].append(_format_list_item(entry["why"]))
    topics.pop("internal", None)
    return "\n\n".join(f"### {topic}\n\n" + "\n".join(topics[topic]) for topic in sorted(topics))


def _format_list_item(reason: str) -> str:
    text = _KNOWN_GAP_PREFIX_PATTERN.sub("", reason)
    sentence = f"* {text[0].upper()}{text[1:]}."
    return textwrap.fill(sentence, 100, subsequent_indent="  ", break_on_hyphens=False)


def updated_page() -> str:
    """Return the page with an updated list."""
    listed = format_topic_sections(exclusions.EXCLUSIONS_PATH.read_text(encoding="utf-8"))
    return replace_between_markers(
        PAGE_PATH.read_text(encoding="utf-8"), _BEGIN_MARKER, _END_MARKER, listed
    )


if __name__ == "__main__":
    sys.exit(write_or_check(PAGE_PATH, updated_page(), sys.argv[1:], __spec__.name))
