"""The bus handshake for `cluster-secret`. See `gossip/protocol/signing.py` for the protocol.

Until a peer has proved that it has the secret, at most 40 bytes are read from it. It only receives
a nonce and, if this node opened the connection, this node's proof.
"""

import ssl
from contextlib import suppress
from typing import Final

import trio

from ....gossip.protocol import limits
from ....gossip.protocol.signing import (
    INITIAL_PROOF_BYTES,
    MAGIC,
    NONCE_BYTES,
    SignatureError,
    Signer,
    accepts_link,
)
from ...config import Config
from ...platforms import entropy
from ..system.log import RedisLog

#: Within this period, each warning is logged once, and at most `_WARNINGS_PER_PERIOD_MAX` are
#: logged.
_WARNING_PERIOD_S: Final = 60.0
_WARNINGS_PER_PERIOD_MAX: Final = 10
_PEER_CLOSED_MESSAGE: Final = "the peer closed the connection, probably because"
#: Only warn once a peer has been closing connections for this long. A single disconnect may just
#: mean that the peer is shutting down.
_DISCONNECT_WARNING_DELAY_S: Final = 0.5
_PEER_HAS_NO_SECRET_REASON: Final = "it has no cluster-secret (Redis and Valkey have none)"
ONLY_PEER_HAS_SECRET_REASON: Final = "it has a cluster-secret, and this node has none"


class BusAuthenticator:
    """Performs the handshake, and logs why a peer is rejected."""

    def __init__(self, config: Config, log: RedisLog) -> None:
        self._config = config
        self._log = log
        self._logged_warnings: set[str] = set()
        self._first_disconnect_at_s: dict[str, float] = {}
        self._warning_period_ends_s = float("-inf")

    async def authenticate_outbound(self, stream: trio.abc.Stream) -> Signer:
        """Perform the handshake on an outbound link. Raise SignatureError on failure."""
        nonce = entropy.random_bytes(NONCE_BYTES)
        eof_message = f"{_PEER_CLOSED_MESSAGE} {_PEER_HAS_NO_SECRET_REASON}"
        greeting = await _send_and_receive(
            stream, MAGIC + nonce, len(MAGIC) + NONCE_BYTES, eof_message
        )
        if not greeting.startswith(MAGIC):
            raise SignatureError("the peer is not a cluster node")
        signer = self._apply_current_secrets(
            Signer(nonce, greeting[len(MAGIC) :], is_outbound=True)
        )
        eof_message = f"{_PEER_CLOSED_MESSAGE} it has a different cluster-secret"
        proof = await _send_and_receive(stream, signer.sign(b""), INITIAL_PROOF_BYTES, eof_message)
        self._apply_current_secrets(signer).verify_proof(proof)
        return signer

    async def authenticate_inbound(self, stream: trio.abc.Stream) -> Signer | bytes:
        """Perform the handshake on an inbound link. Raise SignatureError on failure.

        If the link is accepted without a secret, return the bytes already read from it.
        """
        start = await _send_and_receive(stream, b"", len(MAGIC))
        if start == limits.SIGNATURE:
            if accepts_link(self._config.cluster_secrets, is_signed=False):
                return start
            raise SignatureError(_PEER_HAS_NO_SECRET_REASON)
        if start != MAGIC:
            raise SignatureError("the peer is not a cluster node")
        nonce = entropy.random_bytes(NONCE_BYTES)
        signer = Signer(nonce, await _send_and_receive(stream, b"", NONCE_BYTES), is_outbound=False)
        proof = await _send_and_receive(stream, MAGIC + nonce, INITIAL_PROOF_BYTES)
        self._apply_current_secrets(signer).verify_proof(proof)
        await _send_and_receive(stream, signer.sign(b""), 0)
        return self._apply_current_secrets(signer)

    def _apply_current_secrets(self, signer: Signer) -> Signer:
        """Apply the current secrets, which may have changed during any await."""
        if not accepts_link(self._config.cluster_secrets, is_signed=True):
            raise SignatureError(ONLY_PEER_HAS_SECRET_REASON)
        signer.set_secrets(self._config.cluster_secrets)
        return signer

    def log_tls_failure(self, peer: str, failure: BaseException) -> None:
        """Log a failure to connect if TLS is the cause, such as an expired certificate."""
        if isinstance(cause := failure.__cause__, ssl.SSLError):
            self.log_rejection(peer, f"the TLS handshake failed: {cause}")

    def log_rejection(self, peer: str, reason: str) -> None:
        """Log why a link was closed, with rate limiting because peers keep reconnecting."""
        if not reason:
            return
        now_s = trio.current_time()
        if now_s >= self._warning_period_ends_s:
            self._warning_period_ends_s = now_s + _WARNING_PERIOD_S
            self._logged_warnings.clear()
            self._first_disconnect_at_s.clear()
        is_peer_disconnect = reason.startswith(_PEER_CLOSED_MESSAGE)
        if (
            is_peer_disconnect
            and now_s
            < self._first_disconnect_at_s.setdefault(peer, now_s) + _DISCONNECT_WARNING_DELAY_S
        ):
            return
        text = f"Closing the cluster bus link {peer}: {reason}."
        if (
            text not in self._logged_warnings
            and len(self._logged_warnings) < _WARNINGS_PER_PERIOD_MAX
        ):
            self._logged_warnings.add(text)
            self._log.warning(text)


async def _send_and_receive(
    stream: trio.abc.Stream, data: bytes, count: int, eof_message: str = ""
) -> bytes:
    """Send `data` and read exactly `count` bytes. Raise SignatureError(eof_message) on EOF."""
    received = b""
    with suppress(trio.BrokenResourceError):
        if data:
            await stream.send_all(data)
        while len(received) < count and (more := await stream.receive_some(count - len(received))):
            received += more
    if len(received) < count:
        raise SignatureError(eof_message)
    return received
