"""The bus handshake for `cluster-secret`. See `gossip/signing.py` for the protocol.

Until a peer has proved that it has the secret, at most 40 bytes are read from it. It only receives
a nonce and, if this node opened the connection, this node's proof.
"""

from contextlib import suppress
from typing import Final

import trio

from ....gossip import limits
from ....gossip.signing import MAGIC, NONCE_BYTES, PROOF_BYTES, SignatureError, Signer, accepts
from ...config import Config
from ...platforms import entropy
from ..system.log import RedisLog

#: Within this period, each warning is logged once, and at most `_COMPLAINTS_MAX` are logged.
_QUIET_S: Final = 60.0
_COMPLAINTS_MAX: Final = 10
_HUNG_UP: Final = "the peer closed the connection, probably because"
#: Only warn once a peer has been closing connections for this long. A single disconnect may just
#: mean that the peer is shutting down.
_ENDING_S: Final = 0.5
_NO_SECRET: Final = "it has no cluster-secret (Redis and Valkey have none)"
ONLY_PEER_HAS_SECRET: Final = "it has a cluster-secret, and this node has none"


class Greeter:
    """Performs the handshake, and logs why a peer is rejected."""

    def __init__(self, config: Config, log: RedisLog) -> None:
        self._config = config
        self._log = log
        self._complaints: set[str] = set()
        self._hung_up_at_s: dict[str, float] = {}
        self._quiet_until_s = float("-inf")

    async def greet(self, stream: trio.abc.Stream) -> Signer:
        """Perform the handshake on an outbound link. Raise SignatureError on failure."""
        nonce = entropy.random_bytes(NONCE_BYTES)
        hung_up = f"{_HUNG_UP} {_NO_SECRET}"
        greeting = await _exchange(stream, MAGIC + nonce, len(MAGIC) + NONCE_BYTES, hung_up)
        if not greeting.startswith(MAGIC):
            raise SignatureError("the peer is not a cluster node")
        signer = self._renewed(Signer(nonce, greeting[len(MAGIC) :], is_outbound=True))
        hung_up = f"{_HUNG_UP} it has a different cluster-secret"
        proof = await _exchange(stream, signer.sign(b""), PROOF_BYTES, hung_up)
        self._renewed(signer).check_proof(proof)
        return signer

    async def answer(self, stream: trio.abc.Stream) -> Signer | bytes:
        """Perform the handshake on an inbound link. Raise SignatureError on failure.

        If the link is accepted without a secret, return the bytes already read from it.
        """
        start = await _exchange(stream, b"", len(MAGIC))
        if start == limits.SIGNATURE:
            if accepts(self._config.cluster_secrets, is_signed=False):
                return start
            raise SignatureError(_NO_SECRET)
        if start != MAGIC:
            raise SignatureError("the peer is not a cluster node")
        nonce = entropy.random_bytes(NONCE_BYTES)
        signer = Signer(nonce, await _exchange(stream, b"", NONCE_BYTES), is_outbound=False)
        proof = await _exchange(stream, MAGIC + nonce, PROOF_BYTES)
        self._renewed(signer).check_proof(proof)
        await _exchange(stream, signer.sign(b""), 0)
        return self._renewed(signer)

    def _renewed(self, signer: Signer) -> Signer:
        """Apply the current secrets, which may have changed during any await."""
        if not accepts(self._config.cluster_secrets, is_signed=True):
            raise SignatureError(ONLY_PEER_HAS_SECRET)
        signer.use(self._config.cluster_secrets)
        return signer

    def complain(self, peer: str, reason: str) -> None:
        """Log why a link was closed, with rate limiting because peers keep reconnecting."""
        if not reason:
            return
        now_s = trio.current_time()
        if now_s >= self._quiet_until_s:
            self._quiet_until_s = now_s + _QUIET_S
            self._complaints.clear()
            self._hung_up_at_s.clear()
        is_doubtful = reason.startswith(_HUNG_UP)
        if is_doubtful and now_s < self._hung_up_at_s.setdefault(peer, now_s) + _ENDING_S:
            return
        text = f"Closing the cluster bus link {peer}: {reason}."
        if text not in self._complaints and len(self._complaints) < _COMPLAINTS_MAX:
            self._complaints.add(text)
            self._log.warning(text)


async def _exchange(stream: trio.abc.Stream, data: bytes, count: int, hung_up: str = "") -> bytes:
    """Send `data` and read exactly `count` bytes. Raise SignatureError(hung_up) on EOF."""
    received = b""
    with suppress(trio.BrokenResourceError):
        if data:
            await stream.send_all(data)
        while len(received) < count and (more := await stream.receive_some(count - len(received))):
            received += more
    if len(received) < count:
        raise SignatureError(hung_up)
    return received
