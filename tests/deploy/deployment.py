"""The interface that the scenarios use to operate a cluster, on Kubernetes or as plain
processes.
"""

from collections.abc import Collection, Mapping
from contextlib import AbstractContextManager
from typing import Protocol

from attrs import field, frozen

from clustrio.slots.address import Address
from clustrio.tools.admin.connection import ConnectionOptions

from ..support.admin_commands import Result


@frozen
class Setup:
    """The values of the chart that matter to the scenarios."""

    shards: int = 3
    replicas: int = 1
    has_volumes: bool = True
    is_durable: bool = False
    has_tls: bool = False

    @property
    def node_count(self) -> int:
        return self.shards * (self.replicas + 1)


@frozen
class Pod:
    """A node that has been started and isn't terminating."""

    number: int
    address: Address
    machine: str
    zone: str
    #: A Unix timestamp.
    started_at: float
    #: Whether the client Service routes to this pod.
    is_ready: bool = field(default=False, eq=False)


class Deployment(Protocol):
    """One cluster. Methods raise AssertionError if they fail."""

    setup: Setup
    node_timeout_ms: int

    def access(self, user: str = "admin") -> ConnectionOptions:
        """Return the current credentials of one of the chart's users."""

    def install(self, setup: Setup) -> None:
        """Install the cluster, and wait until all pods are ready."""

    def uninstall(self) -> None:
        """Remove the cluster, including its volumes."""

    def second_deployment(self) -> Deployment:
        """Return a second cluster in the same environment, not installed yet."""

    def pods(self) -> Mapping[int, Pod]: ...

    def all_pods_ready(self) -> bool:
        """Return whether the expected number of pods exists, and all of them are ready."""

    def crash_count(self) -> int:
        """Return how many times a node has exited unexpectedly or was OOM-killed."""

    def admin(self, *args: str) -> Result:
        """Run `clustrio cluster ...` on the first pod."""

    def upgrade(self) -> None:
        """Restart the pods one at a time, waiting for each to become ready."""

    def reshape(self, shards: int, replicas: int) -> str:
        """Set the shape, and add or remove pods. Return an error message, or an empty string on
        success.
        """

    def roll_back(self) -> None:
        """Undo a change that has failed."""

    def drain(self, machine: str) -> None:
        """Move the pods of a machine to others, one at a time."""

    def delete(self, numbers: Collection[int], *, with_volumes: bool = False) -> None:
        """Delete these pods simultaneously. Their replacements get new addresses."""

    def pod_kept_down(self, number: int) -> AbstractContextManager[None]:
        """Delete the pod, and only start its replacement after the block."""

    def machine_powered_off(self, machine: str) -> AbstractContextManager[None]:
        """Power off the machine for the duration of the block."""

    def pod_address_reused(
        self, number: int, *, has_secret: bool
    ) -> AbstractContextManager[Address]:
        """Delete the pod, and give its address to an unrelated single-node cluster for the duration
        of the block.
        """

    def back_up(self) -> None: ...

    def restore(self) -> None:
        """Load the latest backup of any cluster in this environment."""
