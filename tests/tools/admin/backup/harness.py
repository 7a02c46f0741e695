"""Functions and data that the backup and restore tests share."""

from contextlib import closing
from typing import Any

from clustrio.tools.local.cluster import LocalCluster
from clustrio.tools.local.node import Node, internals_of

from ....support.admin_commands import flush_cluster

LIBRARY = "#!lua name=shop\nredis.register_function('answer', function() return {} end)"


def flush_keys_and_functions(cluster: LocalCluster) -> None:
    for node in flush_cluster(cluster).nodes:
        node.call("FUNCTION", "FLUSH")


def call_in_database(node: Node, database: int, *args: str | int) -> Any:
    with closing(internals_of(node).connect(database)) as caller:
        return caller.call(*args)
