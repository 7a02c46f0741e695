"""The interface between the sentinel commands and the core."""

from collections.abc import Callable
from typing import Final

from attrs import define, field

from ...node.config.syntax import encode_lossless
from ...node.dispatch.registry import CommandSpec
from ...node.errors import CommandError
from ...slots.address import Address
from .core import failure
from .core.core import SentinelCore
from .core.messages import Outputs
from .core.state import SentinelState
from .core.storage import RUN_ID_PATTERN
from .core.turn import SentinelTurn
from .core.voting import advance_current_epoch, is_plausible_epoch, vote

#: The sentinel-specific commands, by name.
COMMANDS: Final[dict[str, CommandSpec]] = {}


@define
class Sentinel:
    """Gives commands access to the sentinel's state, and applies their changes."""

    core: SentinelCore
    now: Callable[[], int]
    #: Executes the core's outputs, and returns whether all required state was persisted.
    execute_outputs: Callable[[Outputs], bool]
    #: Why a restart wouldn't restore everything from the last save, or an empty string.
    rewrite_error: str = ""
    #: When each client last asked whether a primary is down. A sentinel only asks if it sees the
    #: primary as down.
    _down_query_time_by_client: dict[int, int] = field(factory=dict)

    @property
    def state(self) -> SentinelState:
        """The core's state, which must only be modified within a turn."""
        return self.core.state

    def apply_change[ResultT](
        self, run: Callable[[SentinelTurn], ResultT], *, must_save: bool = True
    ) -> ResultT:
        """Run a function in a turn of the core, and execute the resulting outputs.

        Raises CommandError if the change couldn't be saved, because other processes must not
        observe it in that case.
        """
        result, outputs = self.core.run_request(run, self.now())
        if not self.execute_outputs(outputs) and must_save:
            raise self.save_failed_error()
        return result

    def save_failed_error(self) -> CommandError:
        """Return the error for a command whose change couldn't be saved."""
        reason = self.rewrite_error or "Check server logs."
        return CommandError(encode_lossless(f"ERR Failed to save config file. {reason}"))

    def handle_is_master_down(
        self, client: int, address: Address, epoch: int, candidate: str
    ) -> tuple[bool, str, int]:
        """Return whether we see a primary as down, the leader we voted for, and the vote's epoch.

        If `candidate` is `*`, no vote is requested. Raises CommandError for an invalid ID or epoch.
        """
        if candidate != "*" and RUN_ID_PATTERN.fullmatch(candidate) is None:
            raise CommandError(b"ERR Invalid sentinel id")
        return self.apply_change(
            lambda turn: self._handle_is_master_down(turn, client, address, epoch, candidate)
        )

    def _handle_is_master_down(
        self, turn: SentinelTurn, client: int, address: Address, epoch: int, candidate: str
    ) -> tuple[bool, str, int]:
        state = turn.state
        if not is_plausible_epoch(turn, epoch):
            raise CommandError(b"ERR Invalid epoch")
        primaries = state.primaries.values()
        primary = next(
            (each for each in primaries if state.is_same_address(each.address, address)), None
        )
        if primary is None:
            return False, "*", 0
        is_down = state.tilt_since is None and primary.sdown_since is not None
        recently = turn.now - 3 * state.timings.ask_period
        self._down_query_time_by_client = {
            each: when for each, when in self._down_query_time_by_client.items() if when > recently
        }
        has_queried_recently = client in self._down_query_time_by_client
        if candidate == "*" or has_queried_recently:
            self._down_query_time_by_client[client] = turn.now
        if candidate == "*":
            failure.on_is_master_down_request(turn, primary)
            return is_down, "*", 0
        if has_queried_recently and failure.is_responsive(turn, primary):
            # The candidate lost contact with a primary that we can still reach, so withhold our
            # vote. A forced failover isn't preceded by a query, so it does get our vote.
            advance_current_epoch(turn, primary, epoch)
        else:
            vote(turn, primary, epoch, candidate)
        return is_down, primary.we_voted_for_id or "*", primary.leader_epoch
