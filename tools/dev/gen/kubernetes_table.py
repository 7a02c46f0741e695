"""Generates the table in the Kubernetes guide from the results of `make test-kubernetes`."""

import json
import sys
from typing import Final

from .. import REPOSITORY_ROOT
from ..bench.section import Table
from . import write_or_check

RESULTS_PATH: Final = REPOSITORY_ROOT / "tests/deploy/results.json"
_PAGE_PATH: Final = REPOSITORY_ROOT / "docs/pages/operate/kubernetes.md"
_TITLE_BY_SCENARIO: Final = {
    "install": "After the installation",
    "scale_out": "Scaling out to four shards",
    "scale_in": "Scaling in to three shards",
    "rolling_upgrade": "A rolling upgrade",
    "drained_host": "Draining a host",
    "broken_image": "A broken image and its rollback",
    "lost_host": "Losing a host",
    "lost_volume": "Losing a primary's volume",
    "crash_loop": "A pod that crashes four times",
    "restore": "Losing everything, and a restore",
}
_TEMPLATE_BY_COLUMN: Final = {
    "Downtime": "{downtime:.1f} s",
    "Failed requests": "{failed requests:,} of {requests:,}",
    "Lost writes": "{writes lost:,}",
    "Failed connections": "{failed connections:,} of {connections:,}",
}

if __name__ == "__main__":
    results = json.loads(RESULTS_PATH.read_text(encoding="utf-8"))["scenarios"]
    rows = [["Event", *_TEMPLATE_BY_COLUMN]]
    for name, title in _TITLE_BY_SCENARIO.items():
        rows.append([title, *(t.format_map(results[name]) for t in _TEMPLATE_BY_COLUMN.values())])
    page = Table("kubernetes", rows, str(_PAGE_PATH)).apply(_PAGE_PATH.read_text(encoding="utf-8"))
    sys.exit(write_or_check(_PAGE_PATH, page, sys.argv[1:], __spec__.name))
