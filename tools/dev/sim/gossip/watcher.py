"""The hooks for observing a run. The world only calls those that a watcher overrides."""

from typing import ClassVar

from clustrio.gossip.model.events import Event
from clustrio.gossip.model.inputs import LinkId
from clustrio.gossip.model.outputs import Outputs
from clustrio.gossip.protocol.messages import Message

from .process import Process
from .writes import AcknowledgedWrite


class Watcher:
    """The base class for observers of a run. All hooks do nothing by default."""

    name: ClassVar[str] = ""
    #: The event types for which `on_event` is called.
    event_types: ClassVar[tuple[type, ...]] = ()

    def on_world_built(self) -> None:
        """Called after all nodes have been created, before any of them starts."""

    def before_message(self, process: Process, link_id: LinkId, message: Message) -> None:
        """Called before a process handles a message."""

    def after_message(self, process: Process, link_id: LinkId, message: Message) -> None:
        """Called after a process handles a message, before the outputs are applied."""

    def on_tick(self, process: Process) -> None:
        """Called after a tick or a command, before the outputs are applied."""

    def on_outputs(self, process: Process, outputs: Outputs) -> None:
        """Called after nodes.conf is written, before packets are sent and changes applied."""

    def on_event(self, process: Process, event: Event, outputs: Outputs) -> None:
        """Called for each event listed in `event_types`, with the outputs of the same step."""

    def on_write(self, write: AcknowledgedWrite) -> None:
        """Called when a write is acknowledged."""

    def not_converged_reason(self) -> str | None:
        """Return why the cluster hasn't converged according to this watcher, or None if it has."""
        return None

    def on_end(self) -> None:
        """Called at the end of the run, after the cluster has converged."""
