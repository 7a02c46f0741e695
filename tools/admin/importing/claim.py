"""A follower's permission to write to the target, which lasts as long as the marker names it.

The follower saves the marker regularly, and before it uses a new connection. That is also how it
detects the end of the import, or that another follower has taken over. See `cutover.py` for the
other side of the protocol.
"""

from collections.abc import Sequence
from time import monotonic
from typing import Final

from attrs import evolve

from ..failures import ClassifiedAdminError
from .backlog import UNKNOWN_PAST_TIME
from .cutover import read_marker, wait_for_replicas
from .endpoint import ImportEndpoint
from .marker import MARKER_KEY, ImportMarker, SourceShard, describe_lost_keys, lost_keys_error
from .monitors import TargetMonitor
from .planning import ImportPlan

_MARKER_SAVE_INTERVAL_S: Final = 0.5


class ImportFinished(Exception):  # noqa: N818 - it is the normal end, not an error
    """`--finish` has ended the import, after this follower confirmed the cutover."""


class TargetClaim:
    """Maintains this follower's marker in the target."""

    def __init__(
        self, target: ImportEndpoint, monitor: TargetMonitor, source_name: str, plan: ImportPlan
    ) -> None:
        """Write the marker, which also stops any other follower."""
        self._target = target
        self._monitor = monitor
        #: The value that the next save writes.
        self.marker = ImportMarker(source_name, plan.follower_id, plan.source_statistics.shards)
        #: Whether the target may have our confirmation of a cutover. Clients may then already be
        #: using the target, so nothing may be copied.
        self.has_confirmed_cutover = False
        self._saved_at = UNKNOWN_PAST_TIME
        self._own_follower_ids = {plan.follower_id}
        previous = plan.previous_marker
        if previous:
            # A failover of the target can bring back the marker of the previous follower.
            self._own_follower_ids.add(previous.follower)
        if previous and not plan.should_replace:
            # Updating the existing marker fails if the import was finished in the meantime.
            self.marker = evolve(self.marker, shards=previous.shards)
            self.save()
        else:
            target.call("SET", MARKER_KEY, self.marker.encode())
        # If the replicas are behind, the only risk is that a failover stops the follower.
        wait_for_replicas(target)

    def save(self) -> None:
        """Update the marker. Raise ImportFinished or an error if we may no longer write."""
        found = read_marker(self._target)
        if found and found.follower not in self._own_follower_ids:
            raise ClassifiedAdminError(
                "marker-gone",
                f"another follower has taken over the import into {self._target.seed}",
                "run only one follower for each target",
            )
        if found and self._target.call("SET", MARKER_KEY, self.marker.encode(), "XX"):
            self._saved_at = monotonic()
            return
        if self.has_confirmed_cutover:
            raise ImportFinished
        self._monitor.check_for_lost_keys()  # This raises a better error after an eviction.
        raise ClassifiedAdminError(
            "marker-gone",
            f"the key {MARKER_KEY.decode()} no longer exists: the import was ended with "
            "--force, or the target lost its data",
            "if no clients use the target, start again with --follow --replace",
        )

    def record_source_shards(self, shards: Sequence[SourceShard]) -> None:
        """Remember the source's shards. If one has lost its keys, save that and raise an error."""
        if loss := describe_lost_keys(self.marker.shards, shards):
            self.marker = evolve(self.marker, loss=loss)
            self.save()
            raise lost_keys_error(loss)
        self.marker = evolve(self.marker, shards=shards)

    def respond(self, request: str, obstacle: str) -> None:
        """Save the response to `--finish` if it has changed, or if the marker is due for a save.

        `request` is the token of `--finish`, if that is running. Without an obstacle, the response
        confirms the cutover.
        """
        is_unchanged = (request, obstacle) == (self.marker.request, self.marker.obstacle)
        if not is_unchanged or monotonic() - self._saved_at >= _MARKER_SAVE_INTERVAL_S:
            self._save_response(request, obstacle)

    def withdraw_response(self) -> None:
        """Remove any confirmation from the marker, so that copying may continue."""
        self._save_response(request="", obstacle="")

    def _save_response(self, request: str, obstacle: str) -> None:
        self.marker = evolve(self.marker, request=request, obstacle=obstacle)
        # A save that fails may still have arrived. So a confirmation counts from before it is sent,
        # and until its withdrawal has succeeded.
        if self.marker.is_ready_for_cutover:
            self.has_confirmed_cutover = True
        self.save()
        self.has_confirmed_cutover = self.marker.is_ready_for_cutover
