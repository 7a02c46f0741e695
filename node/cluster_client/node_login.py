"""The terms of the handshake between nodes, which `cluster/authentication.py` implements."""

from typing import Final

#: The limit for a greeting, and for each reply during the handshake.
HANDSHAKE_LINE_BYTES_MAX: Final = 2048

#: The logins that a link can request: all permissions, or those of a client that has just
#: connected. See also `login_for_user`.
LOGIN_AS_NODE: Final = b"node"
LOGIN_AS_NEW_CLIENT: Final = b"new"
USER_LOGIN_PREFIX: Final = b"user:"


class NodeAuthError(ConnectionError):
    """A peer didn't prove that it is the expected node, or it rejected this node's proof."""


class UnknownUserError(NodeAuthError):
    """The peer is the expected node, but the requested user is missing or disabled there."""


def login_for_user(name: bytes) -> bytes:
    """Return the login for a client whose password this node has verified."""
    return USER_LOGIN_PREFIX + name
