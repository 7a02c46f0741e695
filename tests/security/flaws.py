"""Known vulnerabilities of similar servers, and the tests that try each one on a node.

This module holds the list, and `test_protocol_and_script_cves.py` and its sibling modules hold the
checks. In a server written in Python, a memory safety bug would show up as wrong state, a hang or
an uncaught exception, so the tests look for those.
"""

from collections.abc import Callable
from typing import Final

#: Maps each CVE number to a description of the vulnerability in the affected software. A fix
#: without a CVE number is named after its pull request or its release.
KNOWN_CVES: Final[dict[str, str]] = {
    "2021-29477": "the size of the table of LCS overflows",
    "2021-32625": "the size of the table of LCS still overflows after the first fix",
    "2021-32626": "a script overflows the Lua stack",
    "2021-32675": "headers of large requests before AUTH eat memory",
    "2021-32761": "bit offsets overflow",
    "2021-32762": "a huge array header in a reply overflows the CLI's allocation",
    "2022-0543": "a script loads a native library through Lua's package module",
    "2022-24735": "a script runs code that another user has planted",
    "2022-24736": "loading a strange script crashes",
    "2022-24834": "cjson and cmsgpack overflow by size or depth",
    "2022-31144": "XAUTOCLAIM overflows its list of deleted entries",
    "2022-35951": "the count of XAUTOCLAIM overflows",
    "2022-35977": "offsets of SETRANGE and SORT overflow",
    "2022-36021": "patterns of KEYS and SCAN take for ever",
    "2023-22458": "extreme counts of HRANDFIELD and ZRANDMEMBER",
    "2023-25155": "extreme counts of SRANDMEMBER and its kin",
    "2023-28425": "MSETNX with a key twice",
    "2023-28856": "HINCRBYFLOAT leaves a field that cannot be read",
    "2023-36824": "extracting many keys from a command overflows a buffer",
    "2023-41053": "SORT_RO reads keys that the ACL forbids",
    "2023-41056": "resizing a string overflows its header",
    "2023-45145": "the Unix socket can be used before its rights are set",
    "2024-31227": "an ACL selector that is not closed",
    "2024-31228": "patterns of ACL and PSUBSCRIBE take for ever",
    "2024-31449": "the bit library overflows",
    "2024-46981": "Lua's collector frees what is in use",
    "2024-51741": "an ACL selector that makes no sense",
    "2025-21605": "a stranger who never reads has errors pile up",
    "2025-27151": "a long file name overflows the checker of logs",
    "2025-32023": "a damaged HyperLogLog writes out of bounds",
    "2025-46686": "headers of large requests of users without rights eat memory",
    "2025-46817": "numbers given to Lua's libraries overflow",
    "2025-46818": "a script changes what strings of other users' scripts can do",
    "2025-46819": "a long bracket is read beyond its end",
    "2025-48367": "an error of accept ends accepting",
    "2025-49844": "Lua's parser uses what the collector has freed",
    "2025-62507": "many IDs in a command on a stream overflow",
    "2025-67733": "a script's error or status line becomes several replies",
    "2026-21863": "a malformed message at the bus port",
    "2026-23479": "a blocked client is evicted while it is unblocked",
    "2026-23631": "a full synchronization arrives in the middle of a script",
    "2026-25243": "RESTORE reads what is not there",
    "2026-25588": "RESTORE accepts a corrupt time series",
    "2026-25589": "RESTORE accepts a corrupt Bloom filter",
    "2026-27623": "an empty request before AUTH",
    "2026-34444": "a script reaches Python's objects",
    "2026-56684": "CLIENT KILL frees a connection of TLS that is in use",
    "2026-62356": "RESTORE accepts a corrupt count-min sketch",
    "2026-63639": "two consumers of a stored stream share a pending entry",
    "2026-66373": "a pending entry that two consumers share is freed twice",
    "2026-81934": "a killed TLS connection with pending data is used again",
    "2026-125940": "RESTORE accepts a hash with a duplicate expiring field",
    "2026-125944": "a forged hello redirects a sentinel and its passwords",
    "2026-125945": "a hello injects lines into a sentinel's configuration",
    "2026-125946": "the field count of HSETEX overflows",
    "2026-125947": "a function resets the node that runs it",
    "2026-156562": "RESTORE accepts a corrupt vector set",
    "redis#14847": "keys are extracted from a request with too few arguments",
    "redis#15478": "ACLs miss the keys of repeated or reordered options",
    "redis#15594": "a client is evicted while blocked clients are served",
    "redis#15673": "EXEC runs a command whose permission was revoked",
    "redis-8.10.1-slot-info": "a snapshot names a slot that is out of range",
    "redis-8.10.1-top-k": "RESTORE accepts a corrupt top-k sketch",
    "redis-8.10.2-attributes": "deeply nested vector attributes overflow the stack",
    "redis-8.10.2-field-name": "a long name of a vector field overflows a buffer",
    "redis-8.10.5-deleted-user": "a deleted user's transaction goes on as the default user",
    "valkey#3801": "COPY writes to a database that the ACL forbids",
    "valkey#3921": "RESTORE accepts a score that is NaN",
}

#: Maps each CVE number to the names of the tests that cover it.
TESTS_BY_CVE: Final[dict[str, list[str]]] = {}


def covers_cves[Check: Callable[..., None]](*numbers: str) -> Callable[[Check], Check]:
    """Return a decorator that records which CVEs a test covers."""

    def note(check: Check) -> Check:
        for number in numbers:
            assert number in KNOWN_CVES, number
            TESTS_BY_CVE.setdefault(number, []).append(check.__name__)
        return check

    return note
