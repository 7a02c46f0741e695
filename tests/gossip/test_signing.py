"""Records of a bus link with a secret, and what an attacker can do with them."""

import random

import pytest

from clustrio.gossip.signing import CONTENT_BYTES_MAX, PROOF_BYTES, SignatureError, Signer


def signer(own: bytes, peer: bytes, is_outbound: bool, *secrets: str) -> Signer:
    result = Signer(own * 16, peer * 16, is_outbound)
    result.use(secrets or ["secret"])
    return result


def link() -> tuple[Signer, Signer]:
    return signer(b"a", b"b", True), signer(b"b", b"a", False)


def test_bytes_arrive_however_they_are_cut(seed: int) -> None:
    rng = random.Random(seed)
    for sender, receiver in (link(), link()[::-1]):
        proof = sender.sign(b"")
        assert len(proof) == PROOF_BYTES
        receiver.check_proof(proof)
        frames = [rng.randbytes(size) for size in (1, 2256, CONTENT_BYTES_MAX, 200_000, 7)]
        data, received = b"".join(map(sender.sign, frames)), b""
        while data:
            size = rng.choice((1, 3, 19, 70_000))
            received += receiver.check(data[:size])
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
def test_records_of_others_are_refused(forger: tuple[bytes, bytes, bool]) -> None:
    with pytest.raises(SignatureError):
        link()[1].check_proof(signer(*forger).sign(b""))
    with pytest.raises(SignatureError):
        link()[1].check(signer(*forger).sign(b"frame"))


def test_a_reflected_greeting_does_not_help() -> None:
    node = signer(b"a", b"a", True)
    with pytest.raises(SignatureError):
        node.check_proof(node.sign(b""))


@pytest.mark.parametrize("order", [(0, 0), (0, 2), (1, 0)])
def test_a_relay_cannot_repeat_drop_or_reorder(order: tuple[int, int]) -> None:
    sender, receiver = link()
    records = [sender.sign(b"frame") for _ in range(3)]
    with pytest.raises(SignatureError):
        receiver.check(b"".join(records[index] for index in order))


def test_every_changed_bit_is_noticed() -> None:
    record = link()[0].sign(b"frame")
    for bit in range(8 * len(record)):
        changed = (int.from_bytes(record) ^ 1 << bit).to_bytes(len(record))
        with pytest.raises(SignatureError):
            link()[1].check(changed + bytes(CONTENT_BYTES_MAX))


def test_the_secret_changes_on_an_open_link() -> None:
    ends = link()
    for secrets in (["secret", "new"], ["new", "secret"], ["new"]):
        for end in ends:
            end.use(secrets)
            for sender, receiver in (ends, ends[::-1]):
                assert receiver.check(sender.sign(b"frame")) == b"frame"
    ends[0].use(["secret"])
    with pytest.raises(SignatureError):
        ends[1].check(ends[0].sign(b"frame"))
