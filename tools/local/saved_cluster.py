"""Read and write the files that are needed to resume a cluster from its directory.

Each node keeps its own nodes.conf. In addition, `cluster.json` records the initial numbers of
primaries and replicas, which can't be derived from the roles after a failover.
"""

import json
import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from attrs import asdict, evolve, frozen

from ...gossip.model.nodes_conf import NodesConfError, decode_nodes_conf
from ...node.platforms import files
from ...node.runtime.system.config_files import replace_file
from ..discovery.directories import node_directories
from .errors import LocalServerError
from .shape import HOST, NODES_CONF_FILE, NodePlan, Ports, check_shape

_SHAPE_FILE: Final = "cluster.json"
#: The ID and address at the start of a line in nodes.conf; a host name and more may follow.
_NODE_ADDRESS_PATTERN: Final = re.compile(rb"^([0-9a-z]{40}) [^ ,\n]*", re.MULTILINE)
_START_OVER_HINT: Final = "or delete its data and start over with --fresh (fresh=True in Python)"


@frozen
class ClusterShape:
    """The numbers of primaries, replicas per primary, and nodes added or removed later."""

    primaries: int
    replicas: int
    added: int = 0

    @property
    def node_count(self) -> int:
        return self.primaries * (1 + self.replicas) + self.added

    def __str__(self) -> str:
        primaries = "1 primary" if self.primaries == 1 else f"{self.primaries} primaries"
        replicas = "1 replica" if self.replicas == 1 else f"{self.replicas} replicas"
        added = f" ({self.node_count} nodes now)" if self.added else ""
        return f"{primaries} with {replicas}{'' if self.primaries == 1 else ' each'}{added}"


def requested_shape(primaries: int | None, replicas: int | None) -> ClusterShape:
    """Return the requested shape, which defaults to three primaries with one replica each."""
    shape = ClusterShape(3 if primaries is None else primaries, 1 if replicas is None else replicas)
    check_shape(shape.primaries, shape.replicas)
    return shape


def load_saved_shape(
    directory: Path, primaries: int | None, replicas: int | None
) -> ClusterShape | None:
    """Return the shape of the cluster in a directory, or None if it contains no cluster.

    Raises LocalServerError if a different shape was requested, or if files are missing.
    """
    directories = node_directories(directory)
    if not directories:
        return None
    count = sum((each / NODES_CONF_FILE).exists() for each in directories)
    shape = _read_shape_file(directory)
    if shape is None:
        if (
            primaries is None
            or replicas is None
            or ClusterShape(primaries, replicas).node_count != count
        ):
            raise LocalServerError(
                f"{directory} contains {count} nodes, but {_SHAPE_FILE} is missing. Specify the "
                "original numbers of primaries and replicas to "
                f"resume the cluster, {_START_OVER_HINT}"
            )
        return ClusterShape(primaries, replicas)
    requested = evolve(
        shape,
        primaries=shape.primaries if primaries is None else primaries,
        replicas=shape.replicas if replicas is None else replicas,
    )
    if requested != shape:
        raise LocalServerError(
            f"{directory} contains a cluster of {shape}, not {requested}. Omit the numbers to "
            f"resume the cluster, {_START_OVER_HINT}"
        )
    if count < shape.node_count:
        raise LocalServerError(
            f"{directory} contains a cluster of {shape}, but only {count} of its "
            f"{shape.node_count} node-*/{NODES_CONF_FILE} files. Restore the missing files to "
            f"resume the cluster, {_START_OVER_HINT}"
        )
    return shape


def _read_shape_file(directory: Path) -> ClusterShape | None:
    path = directory / _SHAPE_FILE
    try:
        metadata = json.loads(path.read_text(encoding="utf-8"))
        return ClusterShape(
            int(metadata["primaries"]), int(metadata["replicas"]), int(metadata.get("added", 0))
        )
    except FileNotFoundError:
        return None
    except (OSError, ValueError, KeyError, TypeError) as failure:
        raise LocalServerError(f"{path} cannot be read: {failure!r}") from None


def save_shape(directory: Path, shape: ClusterShape) -> None:
    """Save the shape for the next start. Call this once all nodes have their files."""
    metadata = asdict(shape)
    replace_file(str(directory / _SHAPE_FILE), json.dumps(metadata).encode() + b"\n")


def is_durable(directory: Path) -> bool:
    """Return whether a saved cluster has durable shards, and so must restart as durable."""
    return _nodes_conf_contains(directory, b"durable-shard")


def is_self_managed(directory: Path) -> bool:
    """Return whether the nodes in a directory were started with `cluster-join`."""
    return _nodes_conf_contains(directory, b"planner-declaration")


def _nodes_conf_contains(directory: Path, name: bytes) -> bool:
    paths = (each / NODES_CONF_FILE for each in node_directories(directory))
    return any(path.exists() and name in path.read_bytes() for path in paths)


def check_not_running(directory: Path) -> None:
    """Raise LocalServerError if a running node holds the lock on its nodes.conf."""
    name = NODES_CONF_FILE if files.CAN_REPLACE_OPEN_FILES else f"{NODES_CONF_FILE}.lock"
    for each in node_directories(directory):
        try:
            descriptor = files.open_descriptor(each / name, os.O_RDONLY)
        except FileNotFoundError:
            continue
        try:
            files.try_lock(descriptor)
        except BlockingIOError:
            raise LocalServerError(
                f"a cluster is running in {directory}: stop it first (clustrio down, or Ctrl-C "
                "where it was started)"
            ) from None
        finally:
            os.close(descriptor)


def restore_node_plans(plans: Sequence[NodePlan]) -> list[NodePlan]:
    """Return the plans with the saved node IDs, and write the new ports to nodes.conf."""
    texts = [(plan.directory / NODES_CONF_FILE).read_bytes() for plan in plans]
    known = [
        evolve(plan, node_id=_node_id_from_nodes_conf(plan.directory / NODES_CONF_FILE, text))
        for plan, text in zip(plans, texts, strict=True)
    ]
    ports = {plan.node_id: plan.ports for plan in known}
    for plan, text in zip(known, texts, strict=True):
        moved = replace_ports(text, ports)
        if moved != text:
            replace_file(str(plan.directory / NODES_CONF_FILE), moved)
    return known


def _node_id_from_nodes_conf(path: Path, text: bytes) -> str:
    try:
        return decode_nodes_conf(text).myself.node_id
    except NodesConfError as error:
        raise LocalServerError(
            f"{path} is corrupt: {error}. Restore it to resume the cluster, {_START_OVER_HINT}"
        ) from None


def replace_ports(text: bytes, ports: Mapping[str, Ports]) -> bytes:
    """Change the ports of nodes in the text of nodes.conf."""

    def address(found: re.Match[bytes]) -> bytes:
        node_ports = ports.get(found[1].decode())
        if node_ports is None:
            return found[0]
        return b"%b %b:%d@%d" % (
            found[1],
            HOST.encode(),
            node_ports.announced_port,
            node_ports.announced_bus_port,
        )

    return _NODE_ADDRESS_PATTERN.sub(address, text)
