"""The follower, which makes the target a copy of the source and keeps it in sync: `--follow`.

There is only one way to recover from a failure: reconnect, subscribe again, and start a new
`SyncSession`, which begins with a pass over all keys.
"""

import secrets
import time
from typing import Final

import hiredis

from ..screen import CommandOutput
from .backlog import UNKNOWN_PAST_TIME
from .claim import ImportFinished, TargetClaim
from .copying import Copier
from .cutover import FOLLOWER_CLIENT_NAME_PREFIX, disconnect_followers
from .endpoint import ImportEndpoint
from .errors import TransientImportError
from .link import Link
from .marker import lost_keys_error
from .monitors import SourceMonitor, TargetMonitor
from .parsing import parse_write_commands
from .planning import SOURCE_CLIENT_NAME, ImportPlan
from .progress import Progress, report_progress
from .session import ImportContext, SyncSession

#: The server only limits the output buffers of subscribers. Without SUBSCRIBE, it would buffer
#: invalidations for a hanging follower until it runs out of memory.
_TRACKING_COMMANDS: Final = (
    ("HELLO", "3"),
    ("SUBSCRIBE", "clustrio-import"),
    ("CLIENT", "TRACKING", "ON", "BCAST"),
)
_RECONNECT_MIN_S: Final = 0.1
_RECONNECT_MAX_S: Final = 1.0


def follow(
    source: ImportEndpoint,
    target: ImportEndpoint,
    plan: ImportPlan,
    screen: CommandOutput,
    *,
    should_verify: bool,
) -> None:
    """Claim the target, and follow the source until the import is finished."""
    target_monitor = TargetMonitor(target)
    context = ImportContext(
        source=source,
        target=target,
        source_monitor=SourceMonitor(source, plan.source_statistics.non_empty_databases),
        target_monitor=target_monitor,
        claim=TargetClaim(target, target_monitor, str(source.seed), plan),
        copier=Copier(source, target),
        progress=Progress(),
        should_verify=should_verify,
    )
    with report_progress(context.progress, screen):
        _Follower(context, screen).run()


class _Follower:
    """Runs one session after another."""

    def __init__(self, context: ImportContext, screen: CommandOutput) -> None:
        self._context = context
        self._screen = screen
        self._printed_warnings: set[str] = set()

    def run(self) -> None:
        context = self._context
        pause_s = _RECONNECT_MIN_S
        last_failure = ""
        while True:
            try:
                session = self._connect()
                while True:
                    session.run_round()
                    pause_s = _RECONNECT_MIN_S
                    last_failure = ""
            except ImportFinished:
                return
            except TransientImportError as failure:
                context.progress.state = "reconnecting"
                # `--finish` closes the connections of a follower that has confirmed.
                if str(failure) != last_failure and not context.claim.has_confirmed_cutover:
                    self._screen.print_progress(f"{failure}; reconnecting", "yellow")
                    last_failure = str(failure)
            context.source.close()
            context.target.close()
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, _RECONNECT_MAX_S)

    def _connect(self) -> SyncSession:
        self._connect_to_target()
        source = self._context.source
        source.open(SOURCE_CLIENT_NAME)
        commands = source.get_or_open_link(next(iter(source.primaries))).call("COMMAND")
        write_commands = frozenset(parse_write_commands(commands))
        return SyncSession(self._context, write_commands, self._open_tracking_links())

    def _connect_to_target(self) -> None:
        context = self._context
        claim = context.claim
        target = context.target
        name = FOLLOWER_CLIENT_NAME_PREFIX + secrets.token_hex(8)
        # `--finish` deletes the marker and then closes the named connections. Checking the marker
        # after naming a connection therefore guarantees that it can't write after the cutover.
        target.open(name, on_new_connection=claim.save)
        if context.target_monitor.check_for_replaced_primary():
            # A new primary may be missing writes of any age.
            context.progress.synced_up_to_time = UNKNOWN_PAST_TIME
        claim.withdraw_response()
        if claim.marker.loss:  # The connection broke while the previous session was saving this.
            raise lost_keys_error(claim.marker.loss)
        if disconnect_followers(target, name) or not target.was_client_name_accepted:
            self._warn_once(
                "CLIENT isn't permitted on the target, so --force can't stop this follower"
            )

    def _open_tracking_links(self) -> list[Link]:
        """Enable client tracking on every primary. Return no links if that isn't permitted."""
        source = self._context.source
        links = []
        for address in source.primaries:
            link = source.open_push_link(address)
            links.append(link)
            for command in _TRACKING_COMMANDS:
                if isinstance(reply := link.try_call(*command), hiredis.ReplyError):
                    skipped = ", and --verify is ignored" if self._context.should_verify else ""
                    self._warn_once(
                        f"{link.label} rejected {' '.join(command)} ({reply}), so all keys are "
                        f"copied repeatedly{skipped}"
                    )
                    for each in links:
                        each.close()
                    return []
        return links

    def _warn_once(self, text: str) -> None:
        if text not in self._printed_warnings:
            self._printed_warnings.add(text)
            self._screen.warn(text)
