"""Shared implementation of the blocking list and sorted set commands."""

from collections.abc import Sequence

from ..core import CoreCommand
from ..dispatch.session import Session
from ..errors import CommandError
from ..features.blocking import BlockedClients, parse_seconds_timeout_as_ms


def run_or_block(
    session: Session,
    args: list[bytes],
    blocked: BlockedClients,
    fast_path: CoreCommand,
    kind: type,
    keys: Sequence[bytes],
    timeout_index: int,
    *,
    is_single_move: bool = False,
) -> bytes:
    """Run `fast_path`, blocking the client and retrying until it produces a reply.

    The command is retried when one of `keys` holds a collection of type `kind`. If `keys` is empty,
    the client isn't blocked. `timeout_index` is the index of the timeout argument.
    """
    retry_args = [*args]
    retry_args[timeout_index] = b"0"
    try:
        timeout_ms = parse_seconds_timeout_as_ms(args[timeout_index], session.context.clock.now_ms)
    except CommandError:
        # Syntax errors take precedence over an invalid timeout. With a negative timeout, the
        # command validates its arguments without changing anything.
        retry_args[timeout_index] = b"-1"
        fast_path(session, retry_args)
        raise

    def attempt(key: bytes) -> bytes | None:
        # A key of the wrong type doesn't wake the client. However, if the retried command
        # encounters such a key before the awaited one, it fails, just as it would have on the first
        # attempt.
        is_awaited = type(session.db.lookup_no_touch(key)) is kind
        return fast_path(session, retry_args) or None if is_awaited else None

    reply = fast_path(session, retry_args)
    if reply:
        return reply
    if is_single_move and not session.may_block:
        # Reply like the non-blocking variant, whose null differs from the timeout reply.
        return session.encoder.null
    null: bytes = session.encoder.null_array
    return blocked.block_on_keys(session, keys, timeout_ms, attempt, null) if keys else null
