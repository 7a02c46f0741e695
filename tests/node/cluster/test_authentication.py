"""The handshake on links between nodes, and the ways in which an attacker could abuse it."""

from collections.abc import Callable

import pytest

from clustrio.gossip.protocol.signing import Signer
from clustrio.node.cluster.authentication import NodeAuthentication, OutboundHandshake
from clustrio.node.cluster_client.node_login import (
    LOGIN_AS_NEW_CLIENT,
    LOGIN_AS_NODE,
    NodeAuthError,
    UnknownUserError,
    login_for_user,
)
from clustrio.node.cluster_mode import node_auth_if_required
from clustrio.slots.address import Address

from ...support.clustered_node import SilentBus
from ...support.memory_node import Failure, MemoryClient, MemoryNode

OLD_SECRET = "the-secret-of-yesterday"
NEW_SECRET = "the-secret-of-today"
LOCAL_ADDRESS = Address("127.0.0.1", 6379)
SYNTAX_ERROR = Failure("ERR syntax error")


class Member(MemoryNode):
    """A cluster node whose default user is disabled."""

    def __init__(self, seed: int, secrets: str = OLD_SECRET, tag: int = 0) -> None:
        super().__init__(cluster_enabled="yes", slowlog_log_slower_than=0)
        for _ in range(seed):
            self.machine.rng.random()
        self.core = self.machine.enable_cluster_mode(SilentBus(), None).core
        self.core.state.cluster_id_hash = tag
        self.set_secrets(secrets)
        assert self.call("ACL", "SETUSER", "default", "off") == "OK"

    def set_secrets(self, secrets: str) -> None:
        assert self.call("CONFIG", "SET", "cluster-secret", secrets) == "OK"

    def start_handshake(
        self, target: Member, login: bytes = LOGIN_AS_NODE, address: Address = LOCAL_ADDRESS
    ) -> OutboundHandshake:
        return self.machine.parts[NodeAuthentication].start_handshake(
            target.core.node_id, address, login
        )


def reply_to(link: MemoryClient, request: bytes) -> bytes:
    return link.machine.process_input(link.session, request).rstrip()


def run_handshake(
    introduction: OutboundHandshake, link: MemoryClient, tamper: Callable[[bytes], bytes] = bytes
) -> list[bytes]:
    """Run a handshake, and return its four messages."""
    messages = []
    request = introduction.first_request()
    while request:
        messages += [request, tamper(reply_to(link, tamper(request)))]
        request = introduction.on_line(messages[-1])
    return messages


def is_unauthenticated(link: MemoryClient) -> bool:
    return bool(link.call("DBSIZE") == Failure("NOAUTH Authentication required."))


@pytest.fixture
def source() -> Member:
    return Member(1, tag=7)


@pytest.fixture
def target() -> Member:
    return Member(2, tag=7)


def test_authenticated_node_link_survives_secret_and_acl_changes(
    source: Member, target: Member
) -> None:
    link = target.connect()
    messages = run_handshake(source.start_handshake(target), link)
    assert OLD_SECRET.encode() not in b"".join(messages)
    target.set_secrets(NEW_SECRET)
    assert target.call("ACL", "SETUSER", "other", "on", "-@all") == "OK"
    assert link.call("ACL", "WHOAMI") == b"(node)"
    assert not link.session.is_closing_now
    assert target.call("CLIENT", "KILL", "USER", "(node)") == 1
    assert "WRONGPASS" in target.connect().call("AUTH", "(node)", "")


@pytest.mark.parametrize(
    "rounds",
    [
        (OLD_SECRET, f"{OLD_SECRET} {NEW_SECRET}", f"{NEW_SECRET} {OLD_SECRET}", NEW_SECRET),
        ("", f'"" {NEW_SECRET}', f'{NEW_SECRET} ""', NEW_SECRET),
        (OLD_SECRET, f'{OLD_SECRET} ""', f'"" {OLD_SECRET}', ""),
    ],
)
def test_nodes_one_step_apart_in_secret_rotation_authenticate_each_other(
    source: Member, target: Member, rounds: tuple[str, ...]
) -> None:
    for index, own in enumerate(rounds):
        source.set_secrets(own)
        is_required = node_auth_if_required(source.machine.parts) is not None
        assert is_required == own.startswith((OLD_SECRET, NEW_SECRET))
        for other in rounds[max(0, index - 1) : index + 2] if is_required else ():
            target.set_secrets(other)
            run_handshake(source.start_handshake(target), target.connect())


def test_node_auth_rejects_proof_signed_with_empty_secret(source: Member, target: Member) -> None:
    target.set_secrets(f'"" {NEW_SECRET}')
    source.machine.config.__dict__["cluster_secret"] = ("\0",)  # HMAC pads keys with zeros.
    link = target.connect()
    with pytest.raises(NodeAuthError, match="different cluster secrets"):
        run_handshake(source.start_handshake(target), link)
    assert is_unauthenticated(link)
    assert b"(node)" in target.call("ACL", "LOG")[0]


def test_node_auth_fails_if_peer_has_no_cluster_secret(source: Member, target: Member) -> None:
    source.set_secrets(f'{OLD_SECRET} ""')
    target.set_secrets("")
    with pytest.raises(NodeAuthError, match="it has no cluster-secret"):
        run_handshake(source.start_handshake(target), target.connect())


def test_node_auth_rejects_wrong_node_id_or_different_cluster(
    source: Member, target: Member
) -> None:
    for other, reason in (
        (Member(3, tag=7), "taken the address"),
        (Member(2, tag=8), "different clusters"),
    ):
        link = other.connect()
        with pytest.raises(NodeAuthError, match=reason):
            run_handshake(source.start_handshake(target), link)
        assert is_unauthenticated(link)
    run_handshake(source.start_handshake(target), Member(2, tag=0).connect())


@pytest.mark.parametrize("former", [Address("10.0.0.9", 6379), Address("127.0.0.1", 7000)])
def test_node_auth_handshake_cannot_be_relayed_from_another_address(
    source: Member, target: Member, former: Address
) -> None:
    target.core.state.myself.ip = former.host
    link = target.connect()
    with pytest.raises(NodeAuthError, match="set cluster-announce-ip"):
        run_handshake(source.start_handshake(target, address=former), link)
    assert is_unauthenticated(link)
    announced = ("cluster-announce-ip", former.host, "cluster-announce-port", former.port)
    assert target.call("CONFIG", "SET", *announced) == "OK"
    run_handshake(source.start_handshake(target, address=former), link)


@pytest.mark.parametrize("field", ["source", "target", "tags", "address", "login"])
def test_node_auth_rejects_tampered_greeting(source: Member, target: Member, field: str) -> None:
    other = Member(3, tag=7)
    expected = other if field == "target" else target
    address = Address("127.0.0.9", 6379) if field == "address" else LOCAL_ADDRESS
    old, new = {
        "source": (source.core.node_id, other.core.node_id),
        "target": (other.core.node_id, target.core.node_id),
        "tags": (" 7", " 0"),
        "address": (address.host, LOCAL_ADDRESS.host),
        "login": ("user:a", "user:b"),
    }[field]
    for name in "ab":
        target.call("ACL", "SETUSER", name, "on", "+@all")
    link = target.connect()
    introduction = source.start_handshake(expected, login_for_user(b"a"), address)
    with pytest.raises(NodeAuthError, match="different cluster secrets"):
        run_handshake(introduction, link, lambda data: data.replace(old.encode(), new.encode()))
    assert is_unauthenticated(link)


def test_node_auth_rejects_replayed_handshake_messages(source: Member, target: Member) -> None:
    greeting, challenge, proof, verdict = run_handshake(
        source.start_handshake(target), target.connect()
    )
    link = target.connect()
    assert reply_to(link, proof) == b"-ERR syntax error"
    assert reply_to(link, greeting) != challenge
    assert reply_to(link, proof).startswith(b"-WRONGPASS")
    assert is_unauthenticated(link)
    introduction = source.start_handshake(target)
    introduction.on_line(challenge)
    with pytest.raises(NodeAuthError, match="didn't prove"):
        introduction.on_line(verdict)


def test_node_auth_challenge_allows_only_one_attempt(source: Member, target: Member) -> None:
    link = target.connect()
    introduction = source.start_handshake(target)
    proof = introduction.on_line(reply_to(link, introduction.first_request()))
    assert "WRONGPASS" in link.call("AUTH", "CLUSTER-NODE", "PROOF", "00")
    assert reply_to(link, proof) == b"-ERR syntax error"


def test_node_auth_rejects_proof_made_for_cluster_bus(source: Member, target: Member) -> None:
    link = target.connect()
    greeting = source.start_handshake(target).first_request().split(b"\r\n")[-2]
    challenge = link.call("AUTH", "CLUSTER-NODE", "GREETING", greeting)
    signer = Signer(bytes.fromhex(greeting[:32].decode()), bytes.fromhex(challenge[:32]), True)
    signer.set_secrets([OLD_SECRET])
    assert "WRONGPASS" in link.call("AUTH", "CLUSTER-NODE", "PROOF", signer.sign(b"").hex())


@pytest.mark.parametrize("verdict", [None, b"+OK", b"+", b"+00", b"+\xff", b"-WRONGPASS \x1b[2J"])
def test_node_auth_rejects_peer_that_reflects_or_omits_its_proof(
    source: Member, target: Member, verdict: bytes | None
) -> None:
    introduction = source.start_handshake(target)
    own_nonce = introduction.first_request().split(b"\r\n")[-2][:32]
    own_proof = introduction.on_line(b"+%b 7" % own_nonce).split(b"\r\n")[-2]
    with pytest.raises(NodeAuthError) as failure:
        introduction.on_line(verdict or b"+" + own_proof)
    assert not isinstance(failure.value, UnknownUserError)
    assert str(failure.value).isprintable()


@pytest.mark.parametrize(
    "greeting", ["", "00 a b 0 h 1 node", "0" * 32 + " a b x h 1 node", "x" * 3000]
)
def test_malformed_node_auth_greeting_returns_syntax_error(target: Member, greeting: str) -> None:
    assert target.connect().call("AUTH", "CLUSTER-NODE", "GREETING", greeting) == SYNTAX_ERROR


def test_node_link_opened_for_user_gets_only_that_users_permissions(
    source: Member, target: Member
) -> None:
    target.call("ACL", "SETUSER", "app", "on", ">password", "+dbsize")
    link = target.connect()
    run_handshake(source.start_handshake(target, LOGIN_AS_NEW_CLIENT), link)
    for name in (b"default", b"missing", b"(node)"):
        with pytest.raises(UnknownUserError):
            run_handshake(source.start_handshake(target, login_for_user(name)), link)
    assert is_unauthenticated(link)
    run_handshake(source.start_handshake(target, login_for_user(b"app")), link)
    assert link.call("DBSIZE") == 0
    assert "NOPERM" in link.call("FLUSHALL")


def test_config_get_cluster_secret_shows_only_fingerprints(target: Member) -> None:
    target.set_secrets(f'{OLD_SECRET} ""')
    _, shown = target.call("CONFIG", "GET", "cluster-secret")
    assert shown == b'sha256:eced2fa5 ""'
    assert "at least 16" in target.call("CONFIG", "SET", "cluster-secret", shown)
