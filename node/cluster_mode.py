"""Access to the cluster code for modules that a standalone server also loads.

`gossip/`, `cluster/`, `durable/` and most of `migration/` take as long to import as the rest of a
node, so only `Machine.enable_cluster_mode()` imports them. Commands, INFO sections and the runtime
import the names below instead, and import anything else inside the function that needs it.

Type checkers see the real classes and modules. At runtime, a class is a stand-in with the same
name, which is all that annotations and `NodeParts` need, and a module is imported on first use.
"""

from importlib import import_module
from pkgutil import walk_packages
from typing import TYPE_CHECKING

from .dispatch.parts import NodeParts

if TYPE_CHECKING:
    from ..gossip import views as views
    from ..gossip.model import commands, config
    from .cluster.authentication import NodeAuthentication as NodeAuthentication
    from .cluster.cluster import Cluster as Cluster
    from .durable.links import ShardLinks as ShardLinks
    from .migration.atomic.coordinator import SlotMigrationCoordinator as SlotMigrationCoordinator
    from .migration.atomic.tasks import MigrationTasks as MigrationTasks
    from .migration.key_by_key.open_slots import OpenSlotWaits as OpenSlotWaits

    ask = commands
    gossip_config = config
else:

    class _LazyModule:
        def __init__(self, name: str) -> None:
            self._name = name

        def __getattr__(self, name: str) -> object:
            if name.startswith("_"):
                # Tools such as freezegun and doctest inspect the globals of all modules.
                raise AttributeError(name)
            value = getattr(import_module(self._name, __package__), name)
            vars(self)[name] = value
            return value

    ask = _LazyModule("..gossip.model.commands")
    gossip_config = _LazyModule("..gossip.model.config")
    views = _LazyModule("..gossip.views")

    Cluster = type("Cluster", (), {})
    MigrationTasks = type("MigrationTasks", (), {})
    NodeAuthentication = type("NodeAuthentication", (), {})
    OpenSlotWaits = type("OpenSlotWaits", (), {})
    ShardLinks = type("ShardLinks", (), {})
    SlotMigrationCoordinator = type("SlotMigrationCoordinator", (), {})


def preload_cluster_code() -> None:
    """Import the cluster's parts now, for a process that forks many nodes."""
    for name in ("cluster", "durable", "migration"):
        package = import_module(f".{name}", __package__)
        for module in walk_packages(package.__path__, f"{package.__name__}."):
            import_module(module.name)


def node_auth_if_required(parts: NodeParts) -> NodeAuthentication | None:
    """Return a node's `NodeAuthentication` if its links need the handshake, otherwise None."""
    authentication = parts.get(NodeAuthentication)
    return authentication if authentication is not None and authentication.is_required else None
