"""Requests to which Clustrio is known to reply differently from Redis or Valkey, with the reasons.

The generated runs skip these requests, because the data may differ afterwards too.
"""

import re
from collections.abc import Sequence
from typing import Final

from attrs import frozen

from ..support.engines import NEWEST_ENGINES, REDIS_8_8, VALKEY_9_1, Engine
from ..support.generation.requests import Step
from ..support.raw import Reply, bulk, integer
from .runner import format_command


@frozen
class KnownDifference:
    """A group of requests whose replies differ for the same reason."""

    why: str
    engines: Sequence[Engine]
    #: A regular expression that matches the start of the uppercased request.
    pattern: str


KNOWN_DIFFERENCES: Final = (
    KnownDifference(
        "a key that is dead from the beginning is stored or not, and announced as new or not",
        NEWEST_ENGINES,
        ".* (EX|PX)AT 1( |$)",
    ),
    KnownDifference(
        "other servers take some indexes that are far out of range",
        NEWEST_ENGINES,
        r"LSET .*\d{19}",
    ),
    KnownDifference(
        "other servers build this endless reply until the machine runs out of memory",
        NEWEST_ENGINES,
        r".*RAND(MEMBER|FIELD).*-9223372036854775807",
    ),
    KnownDifference(
        "whether the same TTL is greater the second time depends on the clock",
        NEWEST_ENGINES,
        r".*EXPIRE \S+ [12]0+ .*GT",
    ),
    KnownDifference(
        "without sources, other servers don't check the permission for the destination",
        NEWEST_ENGINES,
        r"ACL DRYRUN \S+ PFMERGE \S+$",
    ),
    KnownDifference(
        "a comparison reveals the value, but other servers don't require read permission for it",
        NEWEST_ENGINES,
        r"ACL DRYRUN \S+ SET .* IFD?(EQ|NE)\b",
    ),
    KnownDifference(
        "Redis copies a line break from an unknown option into its error, which corrupts the reply",
        [REDIS_8_8],
        r"FUNCTION (LIST|LOAD) .*\\X0D\\X0A",
    ),
    KnownDifference(
        "without sources, Valkey doesn't find the destination key",
        [VALKEY_9_1],
        r"COMMAND GETKEYS(ANDFLAGS)? PFMERGE \S+$",
    ),
    KnownDifference(
        "only Redis 8 takes options after the fields, and the same condition twice",
        [VALKEY_9_1],
        r"H(P?EXPIRE(AT)?|[GS]ETEX) .*"
        r"(FIELDS .* (F?[NX]X|[GL]T|[EP]X(AT)?|KEEPTTL|PERSIST)\b|([NX]X |[GL]T ){2})",
    ),
    KnownDifference(
        "Valkey lets a group have read more entries than were added, so its lag can be negative",
        [VALKEY_9_1],
        "XGROUP .* ENTRIESREAD",
    ),
    KnownDifference(
        "Valkey validates the expiration time even if the key doesn't exist",
        [VALKEY_9_1],
        r"GETEX .* [EP]X(AT)? (?![1-9]\d{0,14}( |$))",
    ),
    KnownDifference("Valkey refuses unknown types", [VALKEY_9_1], "SCAN .*TYPE"),
    KnownDifference(
        "of equally near places, any may be stored",
        NEWEST_ENGINES,
        "GEO.*STORE.* COUNT|GEO.* COUNT .*STORE",
    ),
    KnownDifference(
        "other servers store members of a set with equal weights in the order of their hash table",
        NEWEST_ENGINES,
        "SORT(?=.* BY )(?=.* ALPHA).* STORE",
    ),
    KnownDifference(
        "here, max-deleted-entry-id also counts what is trimmed one by one, as on replicas",
        [REDIS_8_8],
        "X(ADD|TRIM) .*(ACKED|DELREF)",
    ),
    KnownDifference(
        "Redis 8 keeps the order of its first claim if a request names a stream twice",
        [REDIS_8_8],
        r"XREADGROUP .*CLAIM .*STREAMS (.* )?([ST]) (.* )?\2 ",
    ),
    KnownDifference(
        "a small COUNT selects among equally idle entries by ID here, by delivery order in Redis",
        [REDIS_8_8],
        r"XREADGROUP(?=.* CLAIM ).* COUNT [1-9] ",
    ),
    KnownDifference(
        "Redis 8 checks the options of XADD in another order", [REDIS_8_8], "XADD .* IDMP"
    ),
    KnownDifference(
        "Redis 8 returns the old value even if the digest is invalid",
        [REDIS_8_8],
        "(SET|DELEX) .*IFD(EQ|NE) (?![0-9A-F]{16}( |$))",
    ),
    KnownDifference("the newest servers have modules built in", NEWEST_ENGINES, "INFO|MODULE LIST"),
    KnownDifference(
        "what modules of Redis can do is built in here",
        [VALKEY_9_1],
        "MODULE LIST|INFO MODULE|ACL CAT$|COMMAND (COUNT|LIST|INFO|DOCS)$",
    ),
    KnownDifference("data types that are not here have categories", [REDIS_8_8], "ACL CAT$"),
    KnownDifference("Valkey knows nothing of producers and XNACK", [VALKEY_9_1], "XINFO STREAM"),
    KnownDifference("Valkey says that there were no arguments", [VALKEY_9_1], "NOSUCHCOMMAND$"),
    KnownDifference(
        "Valkey prints positions with more digits", [VALKEY_9_1], "GEOPOS|GEO.* WITHCOORD"
    ),
    KnownDifference("Valkey doesn't mention the ID + in an error", [VALKEY_9_1], "XREAD "),
    KnownDifference("Valkey takes a negative offset for 0", [VALKEY_9_1], "Z.* LIMIT -"),
    KnownDifference("Valkey keeps the sign of a zero", [VALKEY_9_1], "ZADD.* -0 "),
    KnownDifference("Valkey takes a range without an end", [VALKEY_9_1], "BITCOUNT"),
    KnownDifference(
        "Valkey reads numbers in base 10 only, and without spaces in front of them",
        [VALKEY_9_1],
        r'.* ([+-]?0X|"\(? )',
    ),
    KnownDifference("Valkey names the missing member", [VALKEY_9_1], "GEO(RADIUSBYMEMBER|SEARCH)"),
    KnownDifference(
        "Valkey shows which databases a user may use", [VALKEY_9_1], "ACL (LIST|GETUSER)"
    ),
    KnownDifference(
        "Valkey's errors of scripts have other texts",
        [VALKEY_9_1],
        "EVAL|FUNCTION|FCALL|SCRIPT",
    ),
)


def is_known_difference(engine: Engine, args: Sequence[bytes]) -> bool:
    """Whether this server is known to reply differently to a request."""
    shown = format_command(args).upper()
    return any(
        engine in each.engines and re.match(each.pattern, shown) is not None
        for each in KNOWN_DIFFERENCES
    )


def adapt_comparison(engine: Engine, step: Step) -> Step:
    """Return the step with a comparator that allows for this server's differences in one field."""
    if engine == VALKEY_9_1 and format_command(step.command).upper().startswith("XINFO GROUPS"):
        return Step(step.command, _match_valkey_groups)
    return step


def _match_valkey_groups(command: Sequence[bytes], ours: Reply, theirs: Reply) -> bool:
    """Don't compare a lag that is 0 or unknown to Valkey. After deletions, only Redis has it."""
    if not isinstance(ours.value, tuple) or not isinstance(theirs.value, tuple):
        return ours == theirs
    if ours.type_byte != theirs.type_byte or len(ours.items) != len(theirs.items):
        return False
    return all(
        (name == bulk("lag") and (our == integer(0) or their.value is None))
        or _match_valkey_groups(command, our, their)
        for name, our, their in zip((None, *ours.items), ours.items, theirs.items, strict=False)
    )
