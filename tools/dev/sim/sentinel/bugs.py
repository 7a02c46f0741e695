"""Injectable sentinel bugs that the simulation must detect. See `common/bug_injection`."""

from collections.abc import Mapping, Sequence
from typing import Final

from clustrio.tools.sentinel.core import failover, hello, info, storage, voting
from clustrio.tools.sentinel.core.state import SentinelState

from ..common.bug_injection import Bug, PatchFunction, always_true, do_nothing


def vote_twice(replace: PatchFunction) -> None:
    """A sentinel votes for a second candidate in the same epoch."""
    replace(voting.has_voted, lambda primary, epoch: primary.leader_epoch > epoch)


def forget_votes(replace: PatchFunction) -> None:
    """Votes are not persisted, so they are lost on restart."""
    apply_line = storage.apply_config_line

    def apply(state: SentinelState, tokens: Sequence[str], now: int) -> None:
        if tokens[0] not in ("leader-epoch", "current-epoch"):
            apply_line(state, tokens, now)

    replace(apply_line, apply)


def skip_majority(replace: PatchFunction) -> None:
    """One vote is enough to win."""
    replace(voting.votes_needed, lambda turn, primary: 1)


def ignore_config_epoch(replace: PatchFunction) -> None:
    """An old configuration replaces a newer one."""
    replace(hello.is_newer_config, always_true)


def keep_old_primary(replace: PatchFunction) -> None:
    """A replaced primary that is still running is never demoted."""
    replace(failover.demote_old_primary, do_nothing)
    replace(info.demote_rogue_primary, do_nothing)


BUGS: Final[Mapping[str, Bug]] = {
    bug.__name__: bug
    for bug in (vote_twice, forget_votes, skip_majority, ignore_config_epoch, keep_old_primary)
}
