"""The longest common subsequence of two strings, for the LCS command and all its options.

In the standard dynamic programming table, L[i][j] is the LCS length for the first i bytes of one
string and the first j bytes of the other. It grows by 0 or 1 from one column to the next, so a row
can be stored as a bit vector, and a few operations on one large integer compute a whole row
(Crochemore et al., 2001). A zero at bit j-1 means L[i][j] > L[i][j-1].

If there are several longest subsequences, the result is the one that Redis picks. Redis backtracks
from the end and, where the bytes differ, drops the last byte of the first string only if that's the
only way to preserve the length. The zero bits contain exactly this information, so each cell takes
one bit instead of Redis' four bytes.
"""

from collections import deque
from collections.abc import Iterator

import attrs

_TABLE_CELL_BYTES = 4


@attrs.frozen(slots=True)
class Match:
    """A range that both strings share. As in Redis' replies, the ends are inclusive."""

    left_start: int
    left_end: int
    right_start: int
    right_end: int

    @property
    def length(self) -> int:
        return self.left_end - self.left_start + 1


@attrs.frozen(slots=True)
class CommonSubsequence:
    """The subsequence and its matches, from last to first."""

    text: bytes
    matches: tuple[Match, ...]

    @property
    def length(self) -> int:
        return len(self.text)

    def matches_with_min_length(self, minimum: int) -> list[Match]:
        """Return the matches that satisfy MINMATCHLEN. Zero or less accepts all matches."""
        return [match for match in self.matches if match.length >= minimum]


def lcs_table_fits_max_bulk_len(left_size: int, right_size: int, proto_max_bulk_len: int) -> bool:
    """Return whether Redis would allocate the table for strings of these sizes."""
    return (left_size + 1) * (right_size + 1) * _TABLE_CELL_BYTES <= proto_max_bulk_len


def lcs_length(left: bytes, right: bytes) -> int:
    """Return the length of the longest common subsequence."""
    # Swapping the strings doesn't change the length, and fewer, longer rows are faster.
    if len(left) > len(right):
        left, right = right, left
    last_row = deque(_lcs_table_rows(left, right), maxlen=1)
    return len(right) - last_row[0].bit_count() if last_row else 0


def common_subsequence(left: bytes, right: bytes) -> CommonSubsequence:
    """Return the longest common subsequence that Redis would choose."""
    width = (len(right) + 7) // 8
    rows = bytearray()
    for row in _lcs_table_rows(left, right):
        rows += row.to_bytes(width, "little")
    text = bytearray()
    matches: list[Match] = []
    i, j = len(left), len(right)
    while i and j:
        if left[i - 1] == right[j - 1]:
            left_end = i - 1
            right_end = j - 1
            while i and j and left[i - 1] == right[j - 1]:
                i -= 1
                j -= 1
            matches.append(Match(i, left_end, j, right_end))
            text += left[i : left_end + 1][::-1]
        elif rows[(i - 1) * width + (j - 1 >> 3)] >> (j - 1 & 7) & 1:
            j -= 1
        else:
            i -= 1
    return CommonSubsequence(bytes(text[::-1]), tuple(matches))


def _lcs_table_rows(left: bytes, right: bytes) -> Iterator[int]:
    """Compute all rows; a zero bit marks a column where the length increases."""
    all_ones = (1 << len(right)) - 1
    occurrences = {byte: _occurrence_mask(byte, right) for byte in set(left)}
    row = all_ones
    for byte in left:
        hits = row & occurrences[byte]
        row = ((row + hits) | (row - hits)) & all_ones
        yield row


def _occurrence_mask(byte: int, text: bytes) -> int:
    """Return a bit mask of the positions at which `byte` occurs in `text`."""
    digits = text[::-1].translate(b"0" * byte + b"1" + b"0" * (255 - byte))
    return int(digits or b"0", 2)
