"""Check that the epochs of a node never decrease, not even across a restart."""

from typing import TYPE_CHECKING, ClassVar

from clustrio.gossip.model.inputs import LinkId
from clustrio.gossip.model.outputs import Outputs
from clustrio.gossip.protocol.messages import Message

from .base import Checker

if TYPE_CHECKING:
    from ..process import Process
    from ..world import World


class MonotonicEpochChecker(Checker):
    """Checks the current epoch after every step, and a primary's config epoch on every save."""

    name: ClassVar[str] = "epochs"

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.current_epochs: dict[int, int] = {}
        self.published_epochs: dict[int, int] = {}
        self.saved_config_epochs: dict[int, int] = {}

    def after_message(self, process: Process, link_id: LinkId, message: Message) -> None:
        self.check_current_epoch(process)

    def on_tick(self, process: Process) -> None:
        self.check_current_epoch(process)

    def check_current_epoch(self, process: Process) -> None:
        """Check that the current epoch hasn't decreased since the previous step of this boot."""
        epoch = process.core.state.current_epoch
        key = process.index * 100_000 + process.boot_count
        before = self.current_epochs.get(key, 0)
        if epoch < before:
            self.fail(f"{process.name} went from epoch {before} back to {epoch}")
        self.current_epochs[key] = epoch

    def on_outputs(self, process: Process, outputs: Outputs) -> None:
        """Check that a published epoch is never rolled back, even by a restart."""
        epoch = process.core.state.current_epoch
        index = process.index
        before = self.published_epochs.get(index, 0)
        if epoch < before:
            self.fail(f"{process.name} went back from epoch {before} to {epoch}")
        if outputs.packets_to_send:
            self.published_epochs[index] = epoch
        if outputs.state_to_save is not None and process.myself.is_primary:
            own = process.myself.config_epoch
            if own < self.saved_config_epochs.get(index, 0):
                self.fail(
                    f"{process.name} went from config epoch {self.saved_config_epochs[index]} to "
                    f"{own}"
                )
            self.saved_config_epochs[index] = own
