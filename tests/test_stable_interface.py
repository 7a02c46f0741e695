"""The stable interface, compared with its committed snapshot."""

import difflib
import re
import tomllib

import pytest

import clustrio
from clustrio.tools.common.maturity import FEATURES, MATURITY_BY_NAME, Maturity, label_of
from clustrio.tools.dev import REPOSITORY_ROOT
from clustrio.tools.dev.docs.status import page_statuses
from clustrio.tools.dev.gen import stability
from clustrio.tools.dev.interface import Entry, python

#: `make test` doesn't install all the packages that the interface imports.
pytestmark = pytest.mark.slow

_ADVICE = """\
The stable interface differs from tests/data/stable-interface.txt.

A removed or changed line (-) can break users: undo it, or list it under "Compatibility" in the
changelog of a minor release. A new line (+) becomes a promise: if it isn't ready, make it Beta,
experimental or private, as tools/dev/interface/README.md describes.

To accept the change, run: python -m clustrio.tools.dev.gen.stability
"""
#: Written independently of the table of features, in order to catch the names that it misses.
_NON_CORE_PATTERN = re.compile(
    r"""(?<![a-z])(
        backup|browse|cache|capacity|chart|durab|events|export|extension|http|import|join
        |lease|metric|miss-ratio|outbox|page|proxy|redis-faults|relay|reload|restore|retire
        |search-partial|sentinel|set-aside|shape|sim|throttle
    )""",
    re.IGNORECASE | re.VERBOSE,
)
#: Core names that share a word with a Beta or experimental feature.
_CORE_NAMESAKE_PATTERN = re.compile(
    r"^shell throttle|LocalCluster\.throttle|--(cluster-)?simulate|\[\]\.importing"
    r"|share-keyspace-events"
)


@pytest.fixture(scope="module")
def entries() -> set[Entry]:
    return stability.collect_entries()


def _diff_from_snapshot(entries: set[Entry]) -> list[str]:
    committed = stability.SNAPSHOT_PATH.read_text(encoding="utf-8").splitlines()
    diff = difflib.unified_diff(committed, stability.snapshot_text(entries).splitlines(), n=0)
    return [line for line in diff if not line.startswith(("---", "+++", "@@"))]


def test_stable_interface_matches_snapshot(entries: set[Entry]) -> None:
    if diff := _diff_from_snapshot(entries):
        pytest.fail("\n".join([_ADVICE, *diff]), pytrace=False)


def test_stable_interface_page_is_up_to_date() -> None:
    is_current = stability.updated_page() == stability.PAGE_PATH.read_text(encoding="utf-8")
    assert is_current, "run: python -m clustrio.tools.dev.gen.stability"


def test_renamed_parameter_differs_from_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    def advance_clock(self: clustrio.Server, seconds: float) -> None:
        """Move the clock forward."""

    monkeypatch.setattr(clustrio.Server, "advance_clock", advance_clock)
    diff = _diff_from_snapshot({*python.python_entries()})
    assert [line for line in diff if "advance_clock" in line] == [
        "-python clustrio.Server.advance_clock (duration)",
        "+python clustrio.Server.advance_clock (seconds)",
    ]


def test_snapshot_only_has_core_features_and_stored_formats(entries: set[Entry]) -> None:
    lines = stability.snapshot_text(entries).splitlines()
    assert "format backup nodes.json" in lines
    found = [line for line in lines if _NON_CORE_PATTERN.search(line)]
    found = [line for line in found if not line.startswith("format ")]
    assert [line for line in found if not _CORE_NAMESAKE_PATTERN.search(line)] == []


def test_features_only_list_names_that_exist(entries: set[Entry]) -> None:
    existing = {entry.full_name for entry in entries}
    existing |= {f"command {entry.name.split()[0]}" for entry in entries if entry.kind == "command"}
    missing = MATURITY_BY_NAME.keys() - existing
    assert {name for name in missing if not name.startswith("package ")} == set()


def test_handwritten_labels_match_the_features(entries: set[Entry]) -> None:
    for entry in entries:
        if entry.doc is not None:
            found = re.search(r"\((beta|experimental)\b", entry.doc.lower())
            assert (found[1] if found else "") == label_of(entry.full_name), entry.full_name


def test_navigation_labels_match_the_features() -> None:
    settings = tomllib.loads((REPOSITORY_ROOT / "docs/zensical.toml").read_text(encoding="utf-8"))
    labels = dict(page_statuses(settings["project"]["nav"]))
    for maturity, features in FEATURES.items():
        whole_pages = [feature.page for feature in features if "#" not in feature.page]
        assert [page for page in whole_pages if labels.get(page, Maturity.CORE) != maturity] == []
