"""Readers that wait for a complete reply, and then return it encoded or decoded.

Replies are untrusted. Invalid RESP raises `hiredis.ProtocolError`.
"""

import re
from collections.abc import Callable
from types import EllipsisType
from typing import Any

import hiredis

#: Error messages may contain arbitrary bytes.
_ERROR_TEXT_CODEC = ("utf-8", "surrogateescape")
#: Consecutive status and integer replies, such as the replies to a pipeline of writes.
_SIMPLE_REPLIES_PATTERN = re.compile(rb"(?:[+:][^\r\n]*+\r\n)++")


class RawReader:
    """Splits a stream into encoded replies, with the API of `hiredis.Reader(notEnoughData=...)`."""

    def __init__(self) -> None:
        self._data = bytearray()
        #: How much of the first reply has been scanned.
        self._scanned_bytes = 0
        #: How many of that reply's elements remain.
        self._remaining_elements = 1

    def feed(self, data: bytes) -> None:
        """Append received data to the buffer."""
        self._data += data

    def gets(self) -> bytes | hiredis.ReplyError | hiredis.PushNotification | EllipsisType:
        """Return the next encoded reply or push, or `...` if it is incomplete.

        Error replies are returned as exception objects.
        """
        raw = self.take_reply()
        if raw is None:
            return ...
        if raw.startswith(b"-"):
            return hiredis.ReplyError(raw[1:-2].decode(*_ERROR_TEXT_CODEC))
        return hiredis.PushNotification([raw]) if raw.startswith(b">") else raw

    def take_reply(self) -> bytes | None:
        """Remove and return the bytes of the next reply or push, or None if it is incomplete."""
        try:
            while self._remaining_elements:
                if not self._skip_element():
                    return None
        except ValueError:
            raise hiredis.ProtocolError("the server sent data that is not RESP") from None
        raw = bytes(memoryview(self._data)[: self._scanned_bytes])
        del self._data[: self._scanned_bytes]
        self._scanned_bytes = 0
        self._remaining_elements = 1
        return raw

    def take_simple_replies(self) -> bytes | None:
        """Remove and return all leading status and integer replies, or None if there are none."""
        found = _SIMPLE_REPLIES_PATTERN.match(self._data)
        if found is None:
            return None
        raw = found[0]
        del self._data[: len(raw)]
        return raw

    def _skip_element(self) -> bool:
        """Skip one element or aggregate header. Return False if it is incomplete."""
        data = self._data
        start = self._scanned_bytes
        line_end = data.find(b"\r\n", start)
        if line_end < 0:
            return False
        kind = chr(data[start])
        end = line_end + 2
        if kind in "$=!":
            size = int(data[start + 1 : line_end])
            end += size + 2 if size >= 0 else 0
            if end > len(data):
                return False
        elif kind in "*~>":
            self._remaining_elements += max(0, int(data[start + 1 : line_end]))
        elif kind in "%|":
            self._remaining_elements += 2 * max(0, int(data[start + 1 : line_end]))
            if kind == "|":
                # Attributes precede the reply that they describe.
                self._remaining_elements += 1
        elif kind not in "+-:_,#(":
            raise ValueError(kind)
        self._scanned_bytes = end
        self._remaining_elements -= 1
        return True


class GuardedReader:
    """Decodes the replies of another server, like `hiredis.Reader(notEnoughData=...)`.

    hiredis only gets complete replies, so a header can't exhaust the memory; see `resp/guard.py`.
    """

    def __init__(self, make_error: Callable[[str], Exception] = hiredis.ReplyError) -> None:
        self._splitter = RawReader()
        self._decoder = hiredis.Reader(replyError=make_error, notEnoughData=...)

    def feed(self, data: bytes) -> None:
        """Append received data to the buffer."""
        self._splitter.feed(data)

    def gets(self) -> Any:
        """Return the next reply or push, or `...` if it is incomplete."""
        # hiredis may still hold simple replies, or the reply that follows a set of attributes.
        if not self._decoder.has_data():
            raw = self._splitter.take_simple_replies() or self._splitter.take_reply()
            if raw is None:
                return ...
            self._decoder.feed(raw)
            del raw  # A large value would otherwise be in memory three times.
        try:
            return self._decoder.gets()
        except TypeError:
            # The map has a list as a key, which no valid command returns.
            raise hiredis.ProtocolError("the server sent a malformed map") from None


def encode_error(failure: hiredis.ReplyError) -> bytes:
    """Encode an error exactly as it was received."""
    return b"-" + str(failure).encode(*_ERROR_TEXT_CODEC) + b"\r\n"


def split_raw_elements(raw: bytes) -> list[bytes]:
    """Return the encoded elements of an array or set, or the keys and values of a map."""
    header, _, rest = raw.partition(b"\r\n")
    reader = RawReader()
    reader.feed(rest)
    found = []
    for _ in range(int(header[1:]) * (2 if raw.startswith(b"%") else 1)):
        element = reader.gets()
        if isinstance(element, hiredis.ReplyError):
            element = encode_error(element)
        assert isinstance(element, bytes)
        found.append(element)
    return found
