"""Tests of nodes.conf on disk: it is always complete, it is locked, and its descriptors don't
leak.
"""

import os
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest
from attrs import evolve

from clustrio.gossip.model.config import Config
from clustrio.gossip.model.nodes_conf import StoredCluster
from clustrio.gossip.model.storage import new_state, to_stored_cluster
from clustrio.node.runtime.system.nodes_file import NodesFile, NodesFileError


@pytest.fixture
def stored() -> StoredCluster:
    return to_stored_cluster(new_state(Config(port=7000, cport=17000), Random(1), 0, 0))


def _count_open_descriptors(path: Path) -> int:
    """Count this process's descriptors for the file and for its earlier versions."""
    targets = []
    for name in os.listdir("/proc/self/fd"):
        try:
            targets.append(os.readlink(f"/proc/self/fd/{name}"))
        except FileNotFoundError:
            continue
    return sum(target.startswith(str(path)) for target in targets)


@pytest.mark.posix
@pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="descriptors are not to be seen")
def test_repeated_nodes_conf_saves_do_not_leak_descriptors(
    tmp_path: Path, stored: StoredCluster
) -> None:
    path = tmp_path / "nodes.conf"
    file = NodesFile(str(path))
    for epoch in range(100):
        file.save(evolve(stored, current_epoch=epoch), must_sync=False)
    assert 1 < _count_open_descriptors(path) < 20
    file.close()
    assert _count_open_descriptors(path) == 0
    assert os.listdir(tmp_path) == ["nodes.conf"]


@pytest.mark.posix
def test_few_old_versions_wait_for_a_busy_thread(tmp_path: Path, stored: StoredCluster) -> None:
    waiting: dict[int, Callable[[], None]] = {}
    file = NodesFile(str(tmp_path / "nodes.conf"), close_in_background=waiting.__setitem__)
    for _ in range(2):
        for _ in range(30):
            file.save(stored, must_sync=False)
        assert len(waiting) == 4
        for descriptor in [*waiting]:
            os.close(descriptor)
            waiting.pop(descriptor)()
    file.close()


def test_only_the_latest_version_counts_as_synced(tmp_path: Path, stored: StoredCluster) -> None:
    file = NodesFile(str(tmp_path / "nodes.conf"))
    newer = evolve(stored, last_vote_epoch=1)
    file.save(stored, must_sync=True)
    assert (file.is_synced(stored), file.is_synced(newer)) == (True, False)
    file.save(newer, must_sync=False)
    assert (file.is_synced(stored), file.is_synced(newer)) == (False, False)
    file.close()


@pytest.mark.parametrize("must_sync", [False, True])
def test_nodes_conf_is_locked_while_open_and_loads_last_saved_state(
    tmp_path: Path, stored: StoredCluster, must_sync: bool
) -> None:
    path = str(tmp_path / "nodes.conf")
    first, second = NodesFile(path), NodesFile(path)
    assert first.load() is None
    for epoch in (1, 2):
        first.save(evolve(stored, current_epoch=epoch), must_sync)
    with pytest.raises(NodesFileError, match="already used by a different"):
        second.load()
    first.close()
    found = second.load()
    assert found is not None
    assert found.current_epoch == 2
    second.close()
