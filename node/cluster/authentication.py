"""Authenticate the links that nodes open to each other's client port, with `cluster-secret`.

This is the handshake of the bus (`gossip/protocol/signing.py`), carried by a form of AUTH that is a
syntax error on a node without a secret:

    the node that connects                       the node that accepts
    AUTH CLUSTER-NODE GREETING greeting ------->
                                        <-------  +nonce cluster-tag
    AUTH CLUSTER-NODE PROOF record ------------>
                                        <-------  +record with the verdict

The keys are derived from both nonces, both node IDs, both cluster tags, the address that was
dialed, and the requested login. A proof is therefore useless on any other link, including the bus.
The connecting node sends nothing else, and trusts nothing, until it has verified the verdict.

Unlike on the bus, the data that follows isn't signed. An impostor at a node's former address could
therefore relay the handshake to that node and then take over the link. To prevent this, a node only
accepts a greeting that was sent to one of its own addresses. An attacker who can intercept traffic
to those addresses can only be stopped by TLS.

A node that signs never falls back to a password, whatever its peer replies. The empty secret only
decides whether a node signs; it is never accepted as a key.
"""

from collections.abc import Sequence
from contextlib import suppress
from ipaddress import ip_address
from typing import Final, NamedTuple

from attrs import frozen

from ...gossip.protocol.messages import NodeId
from ...gossip.protocol.signing import (
    NONCE_BYTES,
    SignatureError,
    Signer,
    accepts_link,
    should_sign_links,
)
from ...slots.address import Address
from ..cluster_client.node_login import (
    HANDSHAKE_LINE_BYTES_MAX,
    LOGIN_AS_NEW_CLIENT,
    LOGIN_AS_NODE,
    USER_LOGIN_PREFIX,
    NodeAuthError,
    UnknownUserError,
)
from ..config import Config
from ..data.propagation import encode_command
from ..dispatch.acl.accounts import Accounts
from ..dispatch.checks import ClusterAwareClient
from ..dispatch.context import NodeContext
from ..dispatch.session import ClientFeature, Session
from ..errors import SYNTAX_ERROR, CommandError
from .cluster import Cluster
from .replicas import find_member_at

AUTH_KEYWORD: Final = b"CLUSTER-NODE"
_ACCEPTED_REPLY: Final = b"accepted"
_NO_SUCH_USER: Final = b"no such user"
_WARNING_INTERVAL_MS: Final = 60_000


class Greeting(NamedTuple):
    """The first message of the handshake."""

    nonce: bytes
    source_id: NodeId
    target_id: NodeId
    cluster_id_hash: int
    #: The address that the source has dialed.
    dialed_address: Address
    requested_login: bytes

    @classmethod
    def parse(cls, text: bytes) -> Greeting:
        """Parse an untrusted greeting. Raise ValueError if it is malformed."""
        if len(text) > HANDSHAKE_LINE_BYTES_MAX:
            raise ValueError("the greeting is too long")
        nonce, source_id, target_id, tag, host, port, login = text.split(b" ")
        address = Address(host.decode(), int(port))
        return cls(
            _parse_nonce(nonce), source_id.decode(), target_id.decode(), int(tag), address, login
        )

    def encode(self) -> bytes:
        """Return the greeting as one argument."""
        fields = (
            self.nonce.hex(),
            self.source_id,
            self.target_id,
            self.cluster_id_hash,
            *self.dialed_address,
        )
        return " ".join(map(str, fields)).encode() + b" " + self.requested_login

    def signing_context(self, target_tag: int) -> bytes:
        """Return the facts that both proofs are bound to."""
        return b"%d %b" % (target_tag, self.encode())


class OutboundHandshake:
    """The connecting side of one handshake."""

    def __init__(self, config: Config, greeting: Greeting) -> None:
        self._config = config
        self._greeting = greeting
        self._signer: Signer | None = None
        #: The address to connect to.
        self.address = greeting.dialed_address

    def first_request(self) -> bytes:
        """Return the first request."""
        return encode_command((b"AUTH", AUTH_KEYWORD, b"GREETING", self._greeting.encode()))

    def on_line(self, line: bytes) -> bytes:
        """Process a reply. Return the next request, or b"" once the peer has proved its identity.

        Raise NodeAuthError if the handshake has failed.
        """
        if not accepts_link(self._config.cluster_secrets, is_signed=True):
            raise self.make_error("cluster-secret was removed in the meantime")
        if line == SYNTAX_ERROR.encoded().rstrip():
            raise self.make_error("it has no cluster-secret (Redis and Valkey have none)")
        if not line.startswith(b"+"):
            raise self.make_error(f"it replied {line[:300].decode('latin-1')!a}")
        try:
            if self._signer is None:
                return self._answer_challenge(line[1:])
            self._signer.set_secrets(self._config.cluster_secrets)
            verdict = self._signer.verify_and_unwrap(bytes.fromhex(line[1:].decode()))
        except ValueError, SignatureError:
            verdict = b""
        if verdict == _NO_SUCH_USER:
            raise UnknownUserError(f"The user is missing or disabled on {self._greeting.target_id}")
        if verdict != _ACCEPTED_REPLY:
            raise self.make_error("it didn't prove that it has the cluster-secret")
        return b""

    def _answer_challenge(self, challenge: bytes) -> bytes:
        nonce, tag = challenge.split(b" ")
        context = self._greeting.signing_context(int(tag))
        signer = Signer(
            self._greeting.nonce, _parse_nonce(nonce), is_outbound=True, context=context
        )
        signer.set_secrets(self._config.cluster_secrets)
        self._signer = signer
        return encode_command((b"AUTH", AUTH_KEYWORD, b"PROOF", signer.sign(b"").hex().encode()))

    def make_error(self, reason: str) -> NodeAuthError:
        """Return the error for a failed handshake."""
        host, port = self.address
        return NodeAuthError(
            f"Cannot authenticate node {self._greeting.target_id} at {host}:{port}: {reason}"
        )


@frozen
class _PendingChallenge(ClientFeature):
    """The state of a client that has sent a greeting, but no proof yet."""

    greeting: Greeting
    signer: Signer


class NodeAuthentication:
    """Starts the handshakes of outgoing links, and answers those of incoming links."""

    def __init__(self, context: NodeContext, accounts: Accounts, cluster: Cluster) -> None:
        self._context = context
        self._config = context.config
        self._accounts = accounts
        self._gossip_core = cluster.core
        self._next_warning_ms = 0

    def _new_nonce(self) -> bytes:
        return self._context.rng.getrandbits(8 * NONCE_BYTES).to_bytes(NONCE_BYTES)

    # --- outgoing links ---------------------------------------------------------------------------

    @property
    def is_required(self) -> bool:
        """Whether the links that this node opens to other nodes must start with the handshake."""
        return should_sign_links(self._config.cluster_secrets)

    def start_handshake(self, node_id: NodeId, address: Address, login: bytes) -> OutboundHandshake:
        """Start a handshake with the node that is expected at an address."""
        own_id = self._gossip_core.node_id
        tag = self._gossip_core.view.cluster_id_hash
        greeting = Greeting(self._new_nonce(), own_id, node_id, tag, address, login)
        return OutboundHandshake(self._config, greeting)

    def try_start_handshake_at(self, address: Address, login: bytes) -> OutboundHandshake | None:
        """Start a handshake with the member that has an address, or return None if none has it."""
        node = find_member_at(self._gossip_core.view, *address)
        if node is None:
            return None
        return self.start_handshake(node.node_id, Address(node.ip, address.port), login)

    def start_handshake_at(self, address: Address, login: bytes) -> OutboundHandshake:
        """Like `try_start_handshake_at`, but raise NodeAuthError if no member has the address."""
        handshake = self.try_start_handshake_at(address, login)
        if handshake is None:
            raise NodeAuthError(f"No known node has the address {address.host}:{address.port}")
        return handshake

    # --- incoming links ---------------------------------------------------------------------------

    def handle_auth(self, session: Session, args: Sequence[bytes]) -> bytes:
        """Return the reply to an AUTH with more than two arguments, or raise CommandError."""
        # Each challenge allows only one attempt.
        pending_challenge = session.feature_state(_PendingChallenge)
        session.stop_feature(_PendingChallenge)
        has_secret = accepts_link(self._config.cluster_secrets, is_signed=True)
        if has_secret and len(args) == 4 and args[1] == AUTH_KEYWORD:
            with suppress(ValueError):
                if args[2] == b"GREETING":
                    return self._issue_challenge(session, Greeting.parse(args[3]))
                if args[2] == b"PROOF" and pending_challenge is not None:
                    return self._verify_proof(
                        session, pending_challenge, bytes.fromhex(args[3].decode())
                    )
        raise SYNTAX_ERROR

    def _issue_challenge(self, session: Session, greeting: Greeting) -> bytes:
        nonce = self._new_nonce()
        tag = self._gossip_core.view.cluster_id_hash
        signer = Signer(
            nonce, greeting.nonce, is_outbound=False, context=greeting.signing_context(tag)
        )
        session.start_feature(_PendingChallenge(greeting, signer))
        return f"+{nonce.hex()} {tag}\r\n".encode()

    def _verify_proof(
        self, session: Session, pending_challenge: _PendingChallenge, proof: bytes
    ) -> bytes:
        greeting = pending_challenge.greeting
        signer = pending_challenge.signer
        signer.set_secrets(self._config.cluster_secrets)
        try:
            signer.verify_proof(proof)
        except SignatureError:
            self._accounts.record_failed_login(session, self._accounts.peer_node_user.name, b"AUTH")
            raise CommandError(b"WRONGPASS the nodes have different cluster secrets") from None
        if reason := self._wrong_recipient_reason(session, greeting):
            now_ms = self._context.clock.monotonic_ms
            if now_ms >= self._next_warning_ms:
                self._next_warning_ms = now_ms + _WARNING_INTERVAL_MS
                self._context.log.warning(
                    f"Rejected a link from node {greeting.source_id} ({session.address}): {reason}."
                )
            raise CommandError(f"ERR {reason}".encode())
        verdict = (
            _ACCEPTED_REPLY if self._log_in(session, greeting.requested_login) else _NO_SUCH_USER
        )
        return f"+{signer.sign(verdict).hex()}\r\n".encode()

    def _wrong_recipient_reason(self, session: Session, greeting: Greeting) -> str | None:
        """Return why an authentic greeting wasn't meant for this node, or None if it was."""
        if greeting.target_id != self._gossip_core.node_id:
            return f"another node has taken the address of {greeting.target_id}"
        tag = self._gossip_core.view.cluster_id_hash
        # As on the bus, a node that doesn't have a cluster ID yet fits into any cluster.
        if tag and greeting.cluster_id_hash not in (0, tag):
            return "the nodes belong to different clusters"
        config = self._config
        (host, port) = greeting.dialed_address
        local_host, _, local_port = session.local_address.rpartition(":")
        # The address in nodes.conf doesn't count, because it may be this node's former address.
        hosts = map(_canonical_host, (local_host, config.cluster_announce_ip or local_host))
        announced_ports = (config.cluster_announce_port, config.cluster_announce_tls_port)
        if _canonical_host(host) not in hosts or not (
            str(port) == local_port or port in announced_ports
        ):
            return (
                f"the link was opened to {host}:{port}, but arrived at {session.local_address}; "
                "behind NAT or a proxy, set cluster-announce-ip and cluster-announce-port"
            )
        return None

    def _log_in(self, session: Session, login: bytes) -> bool:
        if login == LOGIN_AS_NEW_CLIENT:
            return True
        user = self._accounts.peer_node_user if login == LOGIN_AS_NODE else None
        if login.startswith(USER_LOGIN_PREFIX):
            user = self._accounts.maybe_user(login.removeprefix(USER_LOGIN_PREFIX))
        if user is None or not user.is_enabled:
            return False
        session.set_user(user, is_authenticated=True)
        if user is not self._accounts.peer_node_user:
            # This node doesn't have the user's password, so it must redirect instead of forwarding.
            session.start_feature(ClusterAwareClient())
        session.request_stream.on_authenticated()
        return True

    def require_authenticated_node(self, session: Session) -> None:
        """Raise CommandError if all nodes must prove the secret, and this client hasn't."""
        allows_unsigned = accepts_link(self._config.cluster_secrets, is_signed=False)
        if not allows_unsigned and session.acl_user is not self._accounts.peer_node_user:
            raise CommandError(b"NOPERM Only a node that has the cluster-secret can do this")


def _parse_nonce(text: bytes) -> bytes:
    nonce = bytes.fromhex(text.decode())
    if len(nonce) != NONCE_BYTES:
        raise ValueError("the nonce has the wrong length")
    return nonce


def _canonical_host(host: str) -> str:
    """Return a host in a form that is the same for all spellings of an IP address."""
    try:
        address = ip_address(host.strip("[]").partition("%")[0])
    except ValueError:
        return host
    return str(getattr(address, "ipv4_mapped", None) or address)
