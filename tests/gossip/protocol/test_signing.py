"""Tests for the signed records on a bus link with a shared secret, including attacks on them."""

import hmac
import random

import pytest

from clustrio.gossip.protocol.signing import (
    INITIAL_PROOF_BYTES,
    MAX_RECORD_CONTENT_BYTES,
    SignatureError,
    Signer,
)


def make_signer(own: bytes, peer: bytes, is_outbound: bool, *secrets: str) -> Signer:
    result = Signer(own * 16, peer * 16, is_outbound)
    result.set_secrets(secrets or ["secret"])
    return result


def make_signer_pair() -> tuple[Signer, Signer]:
    return make_signer(b"a", b"b", True), make_signer(b"b", b"a", False)


def test_signed_bus_stream_verifies_with_any_chunk_sizes(seed: int) -> None:
    rng = random.Random(seed)
    for sender, receiver in (make_signer_pair(), make_signer_pair()[::-1]):
        proof = sender.sign(b"")
        assert len(proof) == INITIAL_PROOF_BYTES
        receiver.verify_proof(proof)
        frames = [rng.randbytes(size) for size in (1, 2256, MAX_RECORD_CONTENT_BYTES, 200_000, 7)]
        data = b"".join(map(sender.sign, frames))
        received = b""
        while data:
            size = rng.choice((1, 3, 19, 70_000))
            received += receiver.verify_and_unwrap(data[:size])
            data = data[size:]
        assert received == b"".join(frames)


@pytest.mark.parametrize(
    "forger",
    [
        pytest.param((b"a", b"b", True, "other"), id="another secret"),
        pytest.param((b"a", b"c", True), id="replayed from another link"),
        pytest.param((b"c", b"b", True), id="another greeting"),
        pytest.param((b"b", b"a", False), id="reflected"),
        pytest.param((b"b", b"a", True), id="reflected on a second link"),
    ],
)
def test_signer_rejects_records_from_other_secret_link_or_direction(
    forger: tuple[bytes, bytes, bool],
) -> None:
    with pytest.raises(SignatureError):
        make_signer_pair()[1].verify_proof(make_signer(*forger).sign(b""))
    with pytest.raises(SignatureError):
        make_signer_pair()[1].verify_and_unwrap(make_signer(*forger).sign(b"frame"))


def test_signer_rejects_own_proof_reflected_by_attacker() -> None:
    node = make_signer(b"a", b"a", True)
    with pytest.raises(SignatureError):
        node.verify_proof(node.sign(b""))


@pytest.mark.parametrize("order", [(0, 0), (0, 2), (1, 0)])
def test_signer_rejects_repeated_dropped_or_reordered_records(order: tuple[int, int]) -> None:
    sender, receiver = make_signer_pair()
    records = [sender.sign(b"frame") for _ in range(3)]
    with pytest.raises(SignatureError):
        receiver.verify_and_unwrap(b"".join(records[index] for index in order))


def test_signer_detects_any_flipped_bit() -> None:
    record = make_signer_pair()[0].sign(b"frame")
    for bit in range(8 * len(record)):
        changed = (int.from_bytes(record) ^ 1 << bit).to_bytes(len(record))
        with pytest.raises(SignatureError):
            make_signer_pair()[1].verify_and_unwrap(changed + bytes(MAX_RECORD_CONTENT_BYTES))


def test_bus_secret_can_be_rotated_on_open_link() -> None:
    ends = make_signer_pair()
    for secrets in (["secret", "new"], ["new", "secret"], ["new"]):
        for end in ends:
            end.set_secrets(secrets)
            for sender, receiver in (ends, ends[::-1]):
                assert receiver.verify_and_unwrap(sender.sign(b"frame")) == b"frame"
    ends[0].set_secrets(["secret"])
    with pytest.raises(SignatureError):
        ends[1].verify_and_unwrap(ends[0].sign(b"frame"))


def test_record_is_signed_with_standard_hmac_sha256() -> None:
    signer = Signer(b"a" * 16, b"b" * 16, is_outbound=True)
    signer.set_secrets(["secret"])
    key = hmac.digest(b"secret", b"CLs1>" + b"a" * 16 + b"b" * 16, "sha256")
    record = b"\0\0\0\4ping"
    assert signer.sign(b"ping") == record + hmac.digest(key, bytes(8) + record, "sha256")[:16]
