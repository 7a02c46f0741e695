"""Pass a connection's data through the `ssl` module. Both cores share this, like `frames.py`."""

from collections.abc import Callable
from typing import Any, Final

__all__ = ["TlsCodec"]

#: A read of this size returns a whole record, so that no plaintext stays behind in OpenSSL.
_TLS_RECORD_PLAINTEXT_MAX_BYTES: Final = 16384
#: A record's header ends with the length of the rest.
_TLS_HEADER_BYTES: Final = 5
#: The limit on the alerts and other protocol messages that a peer provokes, but doesn't read.
_TLS_PROTOCOL_OUTPUT_MAX_BYTES: Final = 65536


class TlsCodec:
    """Encrypts and decrypts the data of one connection after its handshake, without any I/O."""

    #: Encrypted bytes that the kernel has not accepted yet.
    unsent_ciphertext: bytes
    #: The number of plaintext bytes that are already encrypted in `unsent_ciphertext`, but were
    #: reported as unsent. This makes the sender retry; otherwise, nothing would wait for the socket
    #: to become writable.
    already_encrypted_bytes: int
    #: Whether the peer has ended the TLS session or has violated the protocol.
    is_at_eof: bool
    #: Whether OpenSSL has no input left from earlier calls or from the handshake.
    _is_between_records: bool
    _incoming: Any
    _outgoing: Any
    _incomplete_record_error: type[Exception]
    _write_ciphertext: Callable[[bytes], int]
    _read_plaintext: Callable[[int], bytes]
    _write_plaintext: Callable[[bytes | memoryview], int]
    _read_ciphertext: Callable[[], bytes]

    def __init__(
        self, tls: Any, incoming: Any, outgoing: Any, incomplete_record_error: type[Exception]
    ) -> None:
        """Wrap an `SSLObject` and its two `MemoryBIO`s. The error class is `SSLWantReadError`."""
        self.unsent_ciphertext = b""
        self.already_encrypted_bytes = 0
        self.is_at_eof = False
        self._incoming = incoming
        self._outgoing = outgoing
        self._is_between_records = False
        self._incomplete_record_error = incomplete_record_error
        self._write_ciphertext = incoming.write
        self._read_plaintext = tls.read
        self._write_plaintext = tls.write
        self._read_ciphertext = outgoing.read

    def decrypt(self, ciphertext: bytes) -> bytes:
        """Add input, and return the plaintext of all complete records, which may be empty.

        Invalid input sets `is_at_eof`, and nothing that arrived together with it is returned.
        """
        chunks: list[bytes] = []
        plaintext: bytes
        read_bytes: int = _TLS_RECORD_PLAINTEXT_MAX_BYTES
        has_input: bool = len(ciphertext) > 0 or self._incoming.pending > 0
        if self.is_at_eof or not has_input:
            return b""
        is_one_record: bool = False
        if self._is_between_records:
            # PERFORMANCE: a request usually arrives as one record, which leaves no input behind
            # and provokes no output.
            is_one_record = len(ciphertext) > _TLS_HEADER_BYTES and (
                len(ciphertext) == _TLS_HEADER_BYTES + (ciphertext[3] << 8) + ciphertext[4]
            )
            # Each read allocates this much. Plaintext is never longer than its ciphertext, because
            # `ssl` disables compression.
            read_bytes = min(read_bytes, len(ciphertext))
        self._write_ciphertext(ciphertext)
        try:
            while has_input and not self.is_at_eof:
                plaintext = self._read_plaintext(read_bytes)
                if is_one_record and plaintext:
                    return plaintext
                chunks.append(plaintext)
                self.is_at_eof = not plaintext
                has_input = bool(self._incoming.pending)
            self._is_between_records = True
        except OSError as failure:
            self._is_between_records = False
            if not isinstance(failure, self._incomplete_record_error):
                self.is_at_eof = True
                chunks = []
        if self._outgoing.pending > _TLS_PROTOCOL_OUTPUT_MAX_BYTES:
            self.is_at_eof = True
            chunks = []
        return chunks[0] if len(chunks) == 1 else b"".join(chunks)

    def receive(self, read: Callable[[int], bytes], size_bytes: int) -> bytes:
        """Read and decrypt. Return b"" on EOF, or raise BlockingIOError if there is no record."""
        ciphertext: bytes = b"" if self.is_at_eof else read(size_bytes)
        plaintext: bytes = self.decrypt(ciphertext)
        if ciphertext and not plaintext and not self.is_at_eof:
            raise BlockingIOError
        return plaintext

    def encrypt(self, plaintext: bytes | memoryview) -> bytes:
        """Return any pending protocol messages, then the encrypted data. May raise OSError."""
        if plaintext:
            self._write_plaintext(plaintext)
        return self._read_ciphertext()
