"""The INFO command. Its sections are implemented in `node/info`."""

from ..config.syntax import decode_lossless
from ..dispatch.registry import command, since
from ..dispatch.session import Session
from ..info.registry import InfoRegistry


@command("INFO [section...]", "loading stale", group="server", categories="dangerous")
@since(
    "1.0.0",
    "O(N) in the number of commands and clients",
    tips="nondeterministic_output request_policy:all_shards response_policy:special",
)
def info(session: Session, args: list[bytes], info: InfoRegistry) -> bytes:
    """Returns information and statistics about the server."""
    text = info.render([*map(decode_lossless, args[1:])], session)
    return session.encoder.verbatim(text.encode("utf-8", "surrogateescape"))
