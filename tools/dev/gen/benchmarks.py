"""Updates the published tables, sentences and charts from the benchmarks' results file."""

import sys
from collections.abc import Iterator, Mapping, Sequence
from hashlib import sha256
from pathlib import Path

from attrs import evolve

from .. import REPOSITORY_ROOT
from ..bench.catalog import PUBLISHED_SECTIONS
from ..bench.results import RESULTS_PATH, SectionResults, format_provenance, read_results
from ..bench.section import (
    BENCHMARK_PAGE,
    Chart,
    PageError,
    Publication,
    Section,
    Sentence,
    Table,
    provenance_note,
)
from ..bench.summary import summary_tables
from . import write_or_check


class MissingResultsError(Exception):
    """A section hasn't been measured, so nothing supports the figures that it publishes."""


def _conditions_table(results: Mapping[str, SectionResults]) -> Table:
    """List how each section was measured. The digest makes a change to any sample visible."""
    machines = {name: each.conditions.machine.split(", ") for name, each in results.items()}
    first, *others = machines.values()
    shared = [part for part in first[1:] if all(part in each for each in others)]
    heading = ", ".join(["Machine", *shared]).replace(", ", "; all have ", 1)
    rows = [("Section", "Date", "Commit", heading, "Load average", "Digest of the results")]
    for name, section in results.items():
        found = section.conditions
        digest = sha256(repr(section).encode()).hexdigest()[:8]
        load = f"{found.load_average:.1f}"
        machine = ", ".join(part for part in machines[name] if part not in shared)
        rows.append((f"`{name}`", found.date, found.commit, machine, load, digest))
    return Table("conditions", rows)


def _publish_with_provenance(section: Section, results: SectionResults) -> Iterator[Publication]:
    """Yield a section's publications, with a caption for each table and a note for each page."""
    caption = f"Measured {format_provenance(results.conditions)}."
    pages_with_note = set[str]()
    for publication in section.publish(results):
        if isinstance(publication, Chart):
            pages_with_note.add(publication.page)
        elif isinstance(publication, Sentence) and publication.needs_note:
            pages_with_note.add(publication.path)
        if isinstance(publication, Table):
            yield evolve(publication, caption=caption)
        else:
            yield publication
    # On the benchmark page, each chart and sentence is next to a table of the same section.
    for path in sorted(pages_with_note - {BENCHMARK_PAGE}):
        yield provenance_note(path, section.name, results.conditions)


def _publications(
    sections: Sequence[Section], results: Mapping[str, SectionResults]
) -> Iterator[Publication]:
    if missing := " ".join(each.name for each in sections if each.name not in results):
        raise MissingResultsError(
            f"{RESULTS_PATH.name} has no results for: {missing}\n"
            f"To measure them, run: make bench BENCH_ARGUMENTS='{missing}'"
        )
    yield _conditions_table({each.name: results[each.name] for each in sections})
    for section in sections:
        yield from _publish_with_provenance(section, results[section.name])
    # A subset may be missing some of the summary's results.
    if tuple(sections) == PUBLISHED_SECTIONS:
        yield from summary_tables(results)


def updated_pages(
    root: Path, sections: Sequence[Section], results: Mapping[str, SectionResults]
) -> dict[Path, str]:
    """Return the text that each page with published figures should have."""
    pages: dict[Path, str] = {}
    for publication in _publications(sections, results):
        path = root / publication.path
        if path not in pages:
            pages[path] = path.read_text(encoding="utf-8") if path.exists() else ""
        pages[path] = publication.apply(pages[path])
    return pages


if __name__ == "__main__":
    try:
        text_by_path = updated_pages(
            REPOSITORY_ROOT, PUBLISHED_SECTIONS, read_results(RESULTS_PATH)
        )
    except MissingResultsError as problem:
        sys.exit(str(problem))
    except PageError as problem:
        sys.exit(f"{problem}\nRestore the text, or change it in its benchmark section too.")
    sys.exit(
        max([write_or_check(*each, sys.argv[1:], __spec__.name) for each in text_by_path.items()])
    )
