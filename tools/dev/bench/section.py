"""What a section of the benchmarks consists of: the cases to measure, and what it publishes."""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final

from attrs import field, frozen

from .report import render_table
from .results import Conditions, Sample, SectionResults

BENCHMARK_PAGE: Final = "tools/dev/bench/README.md"
GOALS_PAGE: Final = "docs/pages/how/goals.md"
LIMITATIONS_PAGE: Final = "docs/pages/compare/limitations.md"
_PLACEHOLDER: Final = re.compile(r"\{(\w+)\}")
_NUMBER_PATTERN: Final = r"\d(?:[\d,.]*\d)?"
_COMMIT_PATTERN: Final = r"[0-9a-f]{8,}"


class PageError(Exception):
    """A table or sentence that a section publishes is missing from its page, or is repeated."""


@frozen
class Setup:
    """The options of a run that affect the measurements."""

    #: The command of each server to measure. See `servers.py` for the keys.
    servers: Mapping[str, tuple[str, ...]]
    #: Whether to use fewer rounds and less data. The cases and metrics must stay the same.
    is_quick: bool


@frozen
class Case:
    """The unit of measurement. An interrupted run repeats at most one case."""

    name: str
    measure: Callable[[], Iterable[Sample]]


@frozen
class Table:
    """A table between the lines `<!-- table: NAME -->` and `<!-- end of table -->` in a page."""

    name: str
    #: The first row is the header.
    rows: Sequence[Sequence[str]]
    path: str = BENCHMARK_PAGE
    #: A paragraph below the table. The generator supplies it for the tables of a section.
    caption: str = ""

    def apply(self, page: str) -> str:
        """Return the page with the current version of the table."""
        begin = f"<!-- table: {self.name} -->"
        end = "<!-- end of table -->"
        head, _, rest = page.partition(begin)
        _, has_end, tail = rest.partition(end)
        if page.count(begin) != 1 or not has_end:
            raise PageError(f"{self.path} must contain {begin} exactly once, followed by {end}")
        blocks = (begin, render_table(self.rows, is_markdown=True), self.caption, end)
        return head + "\n\n".join(block for block in blocks if block) + tail


@frozen
class Sentence:
    """Figures in the text of a page, such as `Sentence(path, "takes {time} s", {"time": "0.2"})`.

    The page needs no markers. It must contain the template exactly once, with any number or
    commit in place of each placeholder, and with any line breaks.
    """

    path: str
    template: str
    numbers: Mapping[str, str]
    #: Whether the page must have a `provenance_note()`. Sample output needs none, and the README
    #: links to the benchmark page, which names the commits.
    needs_note: bool = True

    def apply(self, page: str) -> str:
        """Return the page with the current figures."""
        parts = _PLACEHOLDER.split(self.template)
        literals = [r"\s+".join(map(re.escape, text.split(" "))) for text in parts[::2]]
        gap = f"({_COMMIT_PATTERN}|{_NUMBER_PATTERN})"
        matches = list(re.finditer(gap.join(literals), page))
        if len(matches) != 1:
            raise PageError(f"{self.path} has {len(matches)} matches for: {self.template}")
        for group, name in reversed(list(enumerate(parts[1::2], 1))):
            start, end = matches[0].span(group)
            page = page[:start] + self.numbers[name] + page[end:]
        return page


@frozen
class Chart:
    """An SVG file."""

    path: str
    svg: str
    #: The page that shows the chart.
    page: str = BENCHMARK_PAGE

    def apply(self, page: str) -> str:
        """Return the current version of the file."""
        return self.svg


Publication = Table | Sentence | Chart


def provenance_note(path: str, section_name: str, conditions: Conditions) -> Sentence:
    """Return the phrase that names the source of a page's charts, and of figures in its text."""
    return Sentence(
        path,
        f"`{section_name}` benchmark at commit {{commit}} with Python {{python}}",
        {"commit": conditions.commit, "python": conditions.python_version},
    )


@frozen
class Section:
    """A part of the benchmarks that can be measured on its own."""

    name: str
    summary: str
    #: The approximate duration of a full run on two cores.
    minutes: int
    #: Yields the cases. Each is measured before the next is requested, so they may share servers.
    cases: Callable[[Setup], Iterator[Case]]
    #: Derives the tables, sentences and charts from the results of all cases.
    publish: Callable[[SectionResults], Iterable[Publication]]
    #: Describes each guarantee that the results violate, such as a lost write. Slow isn't one.
    violations: Callable[[SectionResults], Iterable[str]] = field(default=lambda results: ())
