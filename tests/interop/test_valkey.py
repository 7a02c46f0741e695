"""Run the most important interoperability tests again, with Valkey in place of redis-server."""

import os
import shutil
from pathlib import Path

import pytest

from .test_mixed import (
    test_clustrio_and_redis_accept_each_others_failover_takeover,
    test_clustrio_and_redis_restart_from_each_others_nodes_conf,
    test_clustrio_votes_promote_replica_of_killed_redis_primary,
    test_mixed_cluster_agrees_on_failure_and_recovery_of_either_server_type,
    test_redis_votes_promote_clustrio_replica_on_forced_failover,
)
from .test_replication import (
    test_chained_replica_has_same_offset_and_data_as_primary,
    test_replica_uses_partial_resync_after_disconnect,
)
from .test_replication_links import test_failover_command_under_load_loses_and_duplicates_no_writes

__all__ = [
    "test_chained_replica_has_same_offset_and_data_as_primary",
    "test_clustrio_and_redis_accept_each_others_failover_takeover",
    "test_clustrio_and_redis_restart_from_each_others_nodes_conf",
    "test_clustrio_votes_promote_replica_of_killed_redis_primary",
    "test_failover_command_under_load_loses_and_duplicates_no_writes",
    "test_mixed_cluster_agrees_on_failure_and_recovery_of_either_server_type",
    "test_redis_votes_promote_clustrio_replica_on_forced_failover",
    "test_replica_uses_partial_resync_after_disconnect",
]

_VALKEY_SERVER_PATH = shutil.which("valkey-server")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(_VALKEY_SERVER_PATH is None, reason="no valkey-server on PATH"),
    pytest.mark.nightly,
]


@pytest.fixture(autouse=True)
def _valkey_as_redis(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "redis-server").symlink_to(str(_VALKEY_SERVER_PATH))
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
