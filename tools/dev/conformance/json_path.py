"""`python -m clustrio.tools.dev.conformance.json_path FILE`: runs the JSONPath compliance suite.

FILE is `cts.json` from github.com/jsonpath-standard/jsonpath-compliance-test-suite, which tests RFC
9535. `left_out_json_path.toml` lists the known failures, with reasons. The exit code is 0 if no
other test fails.
"""

import json
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from clustrio.extension import Error
from clustrio.node.modules.json.paths import parse_path_argument

from .exclusions import read_exclusions

_EXCLUSIONS_PATH: Final = Path(__file__).with_name("left_out_json_path.toml")


def _is_test_passing(test: Mapping[str, Any]) -> bool:
    try:
        found = parse_path_argument(test["selector"].encode()).matching_values(test.get("document"))
    except Error:
        return "invalid_selector" in test
    return found in test.get("results", [test.get("result")])


def main(file: str) -> int:
    """Print unexpected failures and return the exit code."""
    exclusions = read_exclusions(_EXCLUSIONS_PATH)
    tests = json.loads(Path(file).read_text())["tests"]
    failed = {test["name"] for test in tests if not _is_test_passing(test)}
    unexpected = sorted(name for name in failed if exclusions.reason_for_unit(name) is None)
    for name in unexpected:
        print(f"FAILED {name}")
    print(f"{len(tests) - len(failed)} passed, {len(failed) - len(unexpected)} left out")
    return 1 if unexpected else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
