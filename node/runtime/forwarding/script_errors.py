"""Tell the errors that a script produces from those with which a node refuses to run it.

A script can return any text, such as `TRYAGAIN rate limit` or a MOVED with an attacker's address.
Acting on that would run the script again, or send a password to that address.

A Clustrio node puts `SCRIPT_ERROR_MARK` in front of a script's errors on forwarding links, so that
they no longer look like refusals. Redis and Valkey don't, so we add the mark for them, unless they
also refuse an empty script with the same keys. The mark is removed before the client gets a reply.
"""

from collections.abc import Sequence
from typing import Final

import hiredis

from ...cluster_client.channel import Command, Reply
from ...cluster_client.cluster_request import is_final_error, parse_redirect
from ...dispatch.checks import SCRIPT_ERROR_MARK
from ..clients.in_process_link import InProcessLink
from ..clients.link import Link

_SCRIPT_COMMANDS: Final = frozenset(
    {b"EVAL", b"EVAL_RO", b"EVALSHA", b"EVALSHA_RO", b"FCALL", b"FCALL_RO"}
)
_MARKED_ERROR_PREFIX: Final = b"-" + SCRIPT_ERROR_MARK


def runs_script(command: Command) -> bool:
    """Return whether a request runs a script or a function."""
    name = command[0]
    return isinstance(name, bytes) and name.upper() in _SCRIPT_COMMANDS


def strip_script_error_mark(reply: bytes) -> bytes:
    """Return an encoded reply as the script produced it."""
    return (
        b"-" + reply.removeprefix(_MARKED_ERROR_PREFIX)
        if reply.startswith(_MARKED_ERROR_PREFIX)
        else reply
    )


async def add_script_error_marks(
    link: Link | InProcessLink, pipelines: Sequence[Sequence[Command]], replies: list[Reply]
) -> list[Reply]:
    """Mark the errors of scripts in the replies of a node that doesn't do so itself.

    Each pipeline is one request, which may be preceded by ASKING, or a transaction. The errors of
    a transaction's scripts are nested in its reply, so they need no mark.
    """
    marked = list(replies)
    index = -1
    for commands in pipelines:
        index += len(commands)
        *before, request = commands
        reply = replies[index]
        if not (isinstance(reply, hiredis.ReplyError) and runs_script(request)):
            continue
        marked[index] = hiredis.ReplyError(SCRIPT_ERROR_MARK.decode() + str(reply))
        if not is_final_error(str(reply)):
            # The node routes this request like the original, but no script can choose its reply.
            *_, refusal = await link.call([*before, [request[0], b"", *request[2:]]])
            if isinstance(refusal, hiredis.ReplyError) and _is_equivalent_rejection(
                str(refusal), str(reply)
            ):
                marked[index] = refusal
    return marked


def _is_equivalent_rejection(refusal: str, original: str) -> bool:
    # A redirect can change in the meantime, for example from ASK to MOVED.
    return refusal == original or (
        not is_final_error(refusal) and parse_redirect(original, "") is not None
    )
