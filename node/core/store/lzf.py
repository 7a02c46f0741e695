"""LZF compression, which snapshots and DUMP payloads use for long strings.

Compressed data is a sequence of tokens. The top three bits of the first byte select their kind:

    000LLLLL bytes...             L + 1 literal bytes
    LLLDDDDD DDDDDDDD             L + 2 bytes, copied from D + 1 bytes back in the output
    111DDDDD LLLLLLLL DDDDDDDD    the same, but L + 9 bytes

Both cores produce the same bytes for the same input.
"""

from typing import Final

_LITERALS_MAX: Final = 32
_MATCH_LENGTH_MAX: Final = 264
_DISTANCE_MAX: Final = 8192


def lzf_decompress(data: bytes, max_bytes: int, window: bytes) -> tuple[bytes, int]:
    """Decompress the complete tokens of untrusted data, whose output follows `window`.

    Return the output and the number of bytes consumed, or `(b"", -1)` if the data is corrupt or the
    output would be longer than `max_bytes`.
    """
    text = bytearray(window)
    at = 0
    while at < len(data):
        first = data[at]
        length = first >> 5
        if length == 0:
            end = at + first + 2
        elif length == 7:
            end = at + 3
        else:
            end = at + 2
        if end > len(data):
            break
        if length == 0:
            text += data[at + 1 : end]
        else:
            length += 2 + (data[at + 1] if length == 7 else 0)
            start = len(text) - ((first & 31) << 8 | data[end - 1]) - 1
            if start < 0:
                return b"", -1
            # A copy that overlaps its own output repeats the available bytes.
            source = text[start : start + length]
            text += (source * (length // len(source) + 1))[:length]
        if len(text) > len(window) + max_bytes:
            return b"", -1
        at = end
    del text[: len(window)]
    return bytes(text), at


def lzf_compress(text: bytes) -> bytes:
    """Compress a string. The result is longer than the input if there is nothing to save."""
    # The table maps a hash of three bytes to their last position. Short strings clear less of it.
    bits = 13 if len(text) > 2048 else 10
    table = [0] * (1 << bits)
    packed = bytearray()
    at = 0
    done = 0
    while at + 3 <= len(text):
        trigram = text[at : at + 3]
        slot = _trigram_hash(trigram, bits)
        earlier = table[slot]
        table[slot] = at
        if not 0 < at - earlier <= _DISTANCE_MAX or not text.startswith(trigram, earlier):
            # Take longer steps through data that doesn't compress.
            at += 1 + min((at - done) >> 6, 16)
            continue
        _add_literals(packed, text[done:at])
        ahead = text[at : at + _MATCH_LENGTH_MAX]
        difference = int.from_bytes(ahead) ^ int.from_bytes(text[earlier : earlier + len(ahead)])
        length = len(ahead) - (difference.bit_length() + 7) // 8
        high_byte, low_byte = divmod(at - earlier - 1, 256)
        packed.extend(
            (length - 2 << 5 | high_byte, low_byte)
            if length < 9
            else (224 | high_byte, length - 9, low_byte)
        )
        at += length
        done = at
        # Indexing the end of each match makes JSON about 10% smaller.
        for recent in range(at - 2, min(at, len(text) - 2)):
            table[_trigram_hash(text[recent : recent + 3], bits)] = recent
    _add_literals(packed, text[done:])
    return bytes(packed)


def _trigram_hash(trigram: bytes, bits: int) -> int:
    return (int.from_bytes(trigram, "little") * 0x9E3779B1 & 0xFFFFFFFF) >> 32 - bits


def _add_literals(packed: bytearray, literals: bytes) -> None:
    for start in range(0, len(literals), _LITERALS_MAX):
        run = literals[start : start + _LITERALS_MAX]
        packed.append(len(run) - 1)
        packed += run
