"""The tests that `make test` leaves out even if they aren't marked `slow` themselves.

Each is cheap, but together they would triple the wait. `conftest.py` marks them as `slow` and
`bulk`, so that runs on other platforms and on the pure-Python core can still select them.
"""

import re
from functools import cache
from pathlib import Path
from typing import Final

SLOW_MODULE_PATTERN: Final = re.compile(
    rb"^pytestmark = (\[[^]]*)?pytest\.mark\.slow\b", re.MULTILINE
)
_NAMES: Final = (
    *("gossip/actions", "gossip/ownership", "gossip/serving", "gossip/test_stories.py"),
    *("node/config", "node/core", "node/data", "node/extensions", "node/features"),
    *("node/formats", "node/migration/atomic", "node/persistence", "node/runtime"),
    *("node/memory", "node/scripting", "node/sources", "node/values"),
    *("node/commands/test_acl_databases.py", "node/commands/test_command_table.py"),
    *("node/commands/test_compression_info.py", "node/commands/test_effects.py"),
    *("node/commands/test_scan.py", "node/commands/test_transactions.py"),
    *("differential", "sim", "tools/dev", "tools/local/test_server_faults.py", "tools/sentinel"),
    *(f"tools/{path.name}" for path in Path(__file__).parents[1].glob("tools/test_*.py")),
    # These import packages that `make test` doesn't install.
    *("tools/cache/test_errors.py", "tools/cache/test_values.py", "test_lock_files.py"),
    "test_stable_interface.py",
)
BULK_PATHS: Final = frozenset(Path(__file__).parents[1] / name for name in _NAMES)


@cache
def is_bulk(path: Path) -> bool:
    """Return whether a file or directory is listed, or is in a listed directory."""
    return not BULK_PATHS.isdisjoint((path, *path.parents))
