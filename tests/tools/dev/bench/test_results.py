"""Tests of the benchmarks' results file, and of the figures that are published from it."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from attrs import evolve

from clustrio.tools.dev.bench.__main__ import record_sections
from clustrio.tools.dev.bench.results import (
    Conditions,
    Sample,
    SectionResults,
    format_provenance,
    read_results,
    write_results,
)
from clustrio.tools.dev.bench.section import (
    BENCHMARK_PAGE,
    Case,
    Chart,
    PageError,
    Publication,
    Section,
    Sentence,
    Setup,
    Table,
)
from clustrio.tools.dev.gen.benchmarks import MissingResultsError, updated_pages

pytestmark = pytest.mark.posix

CONDITIONS = Conditions(
    "0123abcd",
    "2026-01-01",
    "a machine, Python 3.14.8, compiled core",
    0.0,
    {"clustrio": "Clustrio 0.1.0"},
)
OLD_NOTE = "See the `failover` benchmark at commit fedc9876 with Python 3.14.0."
NEW_NOTE = "See the `failover` benchmark at commit 0123abcd with Python 3.14.8."
SETUP = Setup({}, is_quick=False)


def _results(*times_s: float) -> SectionResults:
    return SectionResults(CONDITIONS, {"crash": [Sample("clustrio", {"s": s}) for s in times_s]})


def _publish(results: SectionResults) -> Iterator[Publication]:
    median = f"{results.median('crash', 'clustrio', 's'):g}"
    yield Sentence("README.md", "replaced in {median} s.", {"median": median})


def _section(name: str, measured: list[str], error: BaseException | None = None) -> Section:
    """Return a section with two cases, which append their names to `measured`.

    The second case raises `error` instead, if one is given.
    """

    def cases(setup: Setup) -> Iterator[Case]:
        for case in (f"{name} 1", f"{name} 2"):

            def measure(case: str = case) -> list[Sample]:
                if error and case.endswith("2"):
                    raise error
                measured.append(case)
                return [Sample("clustrio", {"order": len(measured)})]

            yield Case(case, measure)

    return Section(name, "a section", 1, cases, lambda results: ())


def test_results_file_round_trips_with_one_line_per_sample(tmp_path: Path) -> None:
    path = tmp_path / "results.json"
    results = {"failover": _results(0.25, 3)}
    write_results(path, results)
    assert read_results(path) == results
    assert '{"server": "clustrio", "metrics": {"s": 0.25}},\n' in path.read_text(encoding="utf-8")


def test_results_file_accepts_case_with_same_name_as_field_of_sample(tmp_path: Path) -> None:
    results = {"startup": SectionResults(CONDITIONS, {"server": [Sample("clustrio", {"s": 1})]})}
    write_results(tmp_path / "results.json", results)
    assert read_results(tmp_path / "results.json") == results


def test_sentence_replaces_only_its_numbers_across_line_breaks() -> None:
    sentence = Sentence("page", "takes {a} s, or {b} s (median).", {"a": "0.3", "b": "1,200"})
    page = "In 20 runs, it takes\n0.24 s, or 23.1 s (median). 7 s"
    assert sentence.apply(page) == "In 20 runs, it takes\n0.3 s, or 1,200 s (median). 7 s"


@pytest.mark.parametrize("page", ["It takes some s.", "It takes 1 s. It takes 2 s."])
def test_sentence_that_is_missing_or_ambiguous_is_an_error(page: str) -> None:
    with pytest.raises(PageError, match="matches for: takes"):
        Sentence("page", "takes {a} s.", {"a": "1"}).apply(page)


@pytest.mark.parametrize("count", [0, 2])
def test_table_that_is_missing_or_repeated_is_an_error(count: int) -> None:
    with pytest.raises(PageError, match="exactly once"):
        Table("times", [("Time",)]).apply("<!-- table: times --><!-- end of table -->" * count)


def test_changing_any_sample_changes_the_published_pages(tmp_path: Path) -> None:
    (tmp_path / BENCHMARK_PAGE).parent.mkdir(parents=True)
    (tmp_path / BENCHMARK_PAGE).write_text("<!-- table: conditions --><!-- end of table -->")
    (tmp_path / "README.md").write_text(f"It is replaced in 9 s. {OLD_NOTE}")
    sections = [evolve(_section("failover", []), publish=_publish)]
    pages = updated_pages(tmp_path, sections, {"failover": _results(1, 2, 3)})
    assert pages[tmp_path / "README.md"] == f"It is replaced in 2 s. {NEW_NOTE}"
    assert pages != updated_pages(tmp_path, sections, {"failover": _results(1, 2, 4)})


def _pages_with(root: Path, publication: Publication, readme: str) -> dict[Path, str]:
    (root / BENCHMARK_PAGE).parent.mkdir(parents=True)
    (root / BENCHMARK_PAGE).write_text("<!-- table: conditions --><!-- end of table -->")
    (root / "README.md").write_text(readme)
    section = evolve(_section("failover", []), publish=lambda results: [publication])
    return updated_pages(root, [section], {"failover": _results(1)})


def test_table_caption_names_commit_and_python_version(tmp_path: Path) -> None:
    table = Table("times", [("Time",)], "README.md")
    pages = _pages_with(tmp_path, table, "<!-- table: times --><!-- end of table -->")
    assert (
        "\n\nMeasured at commit 0123abcd with Python 3.14.8.\n\n" in pages[tmp_path / "README.md"]
    )


@pytest.mark.parametrize(
    "publication",
    [Sentence("README.md", "takes {a} s", {"a": "1"}), Chart("chart.svg", "", page="README.md")],
)
def test_page_with_figure_but_without_provenance_note_is_an_error(
    tmp_path: Path, publication: Publication
) -> None:
    with pytest.raises(PageError, match="`failover` benchmark at commit"):
        _pages_with(tmp_path, publication, "It takes 2 s.")


def test_provenance_lists_each_commit_once() -> None:
    other = evolve(CONDITIONS, commit="fedc9876", machine="a machine, Python 3.15.0")
    assert format_provenance(CONDITIONS, other, CONDITIONS) == (
        "at commit 0123abcd with Python 3.14.8, or at commit fedc9876 with Python 3.15.0"
    )


def test_section_without_results_is_an_error(tmp_path: Path) -> None:
    sections = [_section("failover", []), _section("scale", [])]
    with pytest.raises(MissingResultsError, match="BENCH_ARGUMENTS='scale'"):
        updated_pages(tmp_path, sections, {"failover": _results(1)})


def test_interrupted_run_resumes_and_one_section_can_be_measured_again(tmp_path: Path) -> None:
    paths = (tmp_path / "results.json", tmp_path / "progress.json")
    measured = list[str]()
    first, second = _section("a", measured), _section("b", measured)
    with pytest.raises(KeyboardInterrupt):
        record_sections(
            [first, _section("b", measured, KeyboardInterrupt())], SETUP, CONDITIONS, *paths
        )
    assert list(read_results(paths[0])) == ["a"]
    record_sections([first, second], SETUP, CONDITIONS, *paths)
    assert measured == ["a 1", "a 2", "b 1", "b 2"]
    record_sections([first], SETUP, CONDITIONS, *paths)
    results = read_results(paths[0])
    assert results["a"].values("a 2", "clustrio", "order") == [6]
    assert results["b"].values("b 2", "clustrio", "order") == [4]


def test_progress_from_another_commit_is_discarded(tmp_path: Path) -> None:
    paths = (tmp_path / "results.json", tmp_path / "progress.json")
    measured = list[str]()
    write_results(paths[1], {"a": SectionResults(evolve(CONDITIONS, commit="old"), {"a 1": []})})
    record_sections([_section("a", measured)], SETUP, CONDITIONS, *paths)
    assert measured == ["a 1", "a 2"]


def test_failed_section_or_violation_is_counted_and_later_sections_run(tmp_path: Path) -> None:
    paths = (tmp_path / "results.json", tmp_path / "progress.json")
    measured = list[str]()
    lossy = evolve(_section("b", measured), violations=lambda results: ["a write was lost"])
    sections = [_section("a", measured, ValueError()), lossy]
    assert record_sections(sections, SETUP, CONDITIONS, *paths) == 2
    assert list(read_results(paths[0])) == ["b"]
    assert record_sections([_section("a", measured), lossy], SETUP, CONDITIONS, *paths) == 1
    assert measured == ["a 1", "b 1", "b 2", "a 2"]
