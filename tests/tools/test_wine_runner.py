"""`make test-windows` selects the dependencies for Windows, and blames the right party."""

import re

from clustrio.tools.dev import ROOT
from clustrio.tools.dev.windows.interpreter import requirements_for_windows
from clustrio.tools.dev.windows.results import Results, wine_faults


def test_markers_are_evaluated_for_windows() -> None:
    lock = (
        "# comment\n"
        "always==1 \\\n    --hash=a \\\n    --hash=b\n"
        "windows==2 ; sys_platform == 'win32' \\\n    --hash=c\n"
        "others==3 ; os_name != 'nt' \\\n    --hash=d\n"
    )
    assert [line.split() for line in requirements_for_windows(lock)] == [
        ["always==1", "--hash=a", "--hash=b"],
        ["windows==2", "--hash=c"],
    ]


def test_only_listed_failures_are_blamed_on_wine() -> None:
    cases = {
        "test_passes": "",
        "test_skips": "<skipped/>",
        "test_known[1]": "<failure/>",
        "test_known[2]": "",
        "test_known_too": "<error/>",
    }
    report = "".join(
        f'<testcase file="tests\\a.py" name="{name}">{outcome}</testcase>'
        for name, outcome in cases.items()
    )
    results = Results.parse(f"<suite>{report}</suite>", {"tests/a.py::test_known": "a gap"})
    assert (results.passed, results.skipped) == (2, 1)
    assert results.ours == ["tests/a.py::test_known_too"]
    assert results.of_wine == {"a gap": 1}


def test_the_tests_that_wine_fails_exist() -> None:
    for test in wine_faults():
        path, name, *_ = re.split(r"::|\[", test)
        assert f"def {name}(" in (ROOT / path).read_text(encoding="utf-8"), test
