"""`make test-windows` selects the dependencies for Windows, and distinguishes known Wine failures
from Clustrio's own.
"""

import re

from clustrio.tools.dev import REPOSITORY_ROOT
from clustrio.tools.dev.windows.interpreter import requirements_for_windows
from clustrio.tools.dev.windows.results import Results, known_wine_failures


def test_requirement_markers_are_evaluated_for_windows() -> None:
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


def test_only_listed_test_failures_are_attributed_to_wine() -> None:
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
    results = Results.from_junit_report(
        f"<suite>{report}</suite>", {"tests/a.py::test_known": "a gap"}
    )
    assert (results.passed, results.skipped) == (2, 1)
    assert results.failures_not_due_to_wine == ["tests/a.py::test_known_too"]
    assert results.wine_failures == {"a gap": 1}


def test_known_wine_failures_refer_to_existing_tests() -> None:
    for test in known_wine_failures():
        path, name, *_ = re.split(r"::|\[", test)
        assert f"def {name}(" in (REPOSITORY_ROOT / path).read_text(encoding="utf-8"), test
