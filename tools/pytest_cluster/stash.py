"""Keys for the state that the plugin keeps in pytest's stashes."""

from typing import TYPE_CHECKING, Final

import pytest

if TYPE_CHECKING:
    from ..local.cluster import LocalCluster
    from .timeline import Timeline

#: The timelines of this session's clusters.
TIMELINES_KEY: Final = pytest.StashKey[list["Timeline"]]()
#: This session's clusters, keyed by fixture name.
CLUSTERS_KEY: Final = pytest.StashKey[dict[str, "LocalCluster"]]()
#: The clusters that were reset before a test.
ALREADY_RESET_CLUSTERS_KEY: Final = pytest.StashKey[list[object]]()
