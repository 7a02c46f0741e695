"""Open an authenticated trio connection to a node."""

import hiredis

from ...node.runtime.clients.link import Link


async def open_link(host: str, port: int, password: str | None) -> Link:
    """Connect to a node, and log in if there is a password. Raise OSError if it is rejected."""
    link = await Link.connect(host, port)
    if password:
        try:
            (reply,) = await link.call([("AUTH", password)])
            if isinstance(reply, hiredis.ReplyError):
                raise PermissionError(str(reply))
        except BaseException:
            link.close()
            raise
    return link
