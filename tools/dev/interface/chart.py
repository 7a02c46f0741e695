"""The stable values of the Helm chart."""

import re
from collections.abc import Iterator
from typing import Final

from .. import REPOSITORY_ROOT
from . import Entry

_STABLE_VALUES: Final = (
    "image.repository", "image.tag", "shards", "replicas", "resources.limits.memory", "config",
    "persistence.enabled", "persistence.size", "persistence.storageClass", "tls.existingSecret",
    "backup.destination", "backup.existingSecret", "restore.from",
)  # fmt: skip


def chart_entries() -> Iterator[Entry]:
    """Yield each stable value with its default. `make test` doesn't install a YAML parser."""
    text = (REPOSITORY_ROOT / "tools/deploy/chart/values.yaml").read_text(encoding="utf-8")
    keys: list[str] = []
    for indent, key, default in re.findall(r"^( *)([\w-]+): ?(.*)", text, re.MULTILINE):
        keys[len(indent) // 2 :] = [key]
        if (name := ".".join(keys)) in _STABLE_VALUES:
            yield Entry("chart", name, detail=default and f"default={default}")
