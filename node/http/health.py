"""Whether a node can serve requests (`/health`), and has a whole copy of its data (`/ready`)."""

from typing import Final

from ..cluster.cluster import Cluster
from ..persistence.loading import Loading
from ..replication.replica import LinkState
from ..replication.shutdown import Shutdown
from ..replication.state import Replication

_LOADING: Final = "the node is loading its data"


def maybe_problem(*, is_loading: bool, is_cluster_down: bool, is_stale: bool) -> str | None:
    """Why a node cannot serve requests; None if it can.

    `is_stale` is for a replica that has lost its primary, and must not serve old data.
    """
    if is_loading:
        return _LOADING
    if is_cluster_down:
        return "the cluster is down; CLUSTER INFO and CLUSTER NODES say more"
    if is_stale:
        return "the replica has lost its primary, and replica-serve-stale-data is off"
    return None


def maybe_unready(
    shutdown: Shutdown, loading: Loading, replication: Replication, cluster: Cluster | None
) -> str | None:
    """Why another node of the shard should not be stopped yet; None if this one has a whole copy.

    Unlike health, this does not depend on other shards.
    """
    if shutdown.is_under_way:
        return "the node is shutting down"
    if loading.is_active:
        return _LOADING
    if cluster is not None and cluster.planning is not None and cluster.planning.is_idle_spare:
        return None
    if cluster is not None and (reason := _maybe_outside(cluster)) is not None:
        return reason
    if replication.link_state is LinkState.SYNC:
        return "the replica is copying the data of its primary"
    if replication.is_replica and not replication.is_link_up:
        return "the replica is not connected to a primary"
    if cluster is not None and cluster.shard.is_on:
        return cluster.shard.maybe_unready()
    return None


def _maybe_outside(cluster: Cluster) -> str | None:
    state = cluster.core.state
    primary = state.primary_of(state.myself) or state.myself
    if not primary.mask:
        return "the node belongs to no shard with slots"
    if primary is not state.myself or state.is_ok:
        return None
    if state.must_compare_data or primary.lacks_data:
        return "the primary has restarted, and its replicas may have more data"
    if state.first_judged_at is None or state.returned_at is not None or state.is_in_minority:
        return "the primary has not heard from a majority, so it may have been replaced"
    return None
