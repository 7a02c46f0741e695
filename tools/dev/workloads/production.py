"""A local cluster with the settings that it would have in production."""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from clustrio.tools.local.cluster import LocalCluster, with_internal_options
from clustrio.tools.local.internal_options import InternalOptions
from clustrio.tools.local.node import Node

#: The default `cluster-node-timeout` of Redis, Valkey and Clustrio.
DEFAULT_NODE_TIMEOUT_MS: Final = 15_000
#: The node timeout that a careful operator of Redis or Valkey would choose.
TUNED_NODE_TIMEOUT_MS: Final = 5000


def production_cluster(
    options: Mapping[str, str],
    *,
    shard_count: int = 3,
    is_formed: bool = True,
    server: Sequence[str] | None = None,
    timeout_ms: int = DEFAULT_NODE_TIMEOUT_MS,
    extra_options: Callable[[Node], Mapping[str, str]] = lambda _: {},
) -> LocalCluster:
    """Return an unstarted cluster with two processes per shard, and no relays or test settings."""
    return with_internal_options(
        LocalCluster(
            shard_count,
            formed=is_formed,
            mode="processes",
            server=server,
            node_timeout_ms=timeout_ms,
            options=options,
            extra_options=extra_options,
            like_redis=False,
        ),
        InternalOptions(uses_relay=False, uses_test_presets=False),
    )
