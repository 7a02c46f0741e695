"""A candidate that is rejected because of a stale view must receive an UPDATE."""

from typing import TYPE_CHECKING, ClassVar

from clustrio.gossip.model.events import Event, VoteRefused
from clustrio.gossip.model.outputs import Outputs
from clustrio.gossip.model.reasons import VoteRefusal
from clustrio.gossip.protocol.messages import Update

from .base import Checker

if TYPE_CHECKING:
    from ..process import Process


class VoteRefusalChecker(Checker):
    """Checks every refused vote."""

    name: ClassVar[str] = "refusals"
    event_types: ClassVar[tuple[type, ...]] = (VoteRefused,)

    def on_event(self, process: Process, event: Event, outputs: Outputs) -> None:
        if not isinstance(event, VoteRefused) or event.reason is not VoteRefusal.STALE_SLOTS:
            return
        if not any(isinstance(send.message, Update) for send in outputs.packets_to_send):
            name = self.world.name_of(event.to)
            self.fail(f"{process.name} refuses {name} for its stale view, but does not correct it")
