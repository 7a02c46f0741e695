"""Compare the keys of the source and the target: `--verify`."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import hiredis

from ....node.cluster_client.channel import Command
from ..failures import ClassifiedAdminError
from ..screen import CommandOutput, CommandResult, Json, format_count
from .backlog import batch_by_size
from .digests import KEY_CHANGED_ERRORS, digest_value, hash_replies
from .endpoint import ImportEndpoint
from .errors import format_key

_MAX_KEYS_IN_JSON: Final = 100
_MAX_KEYS_SHOWN: Final = 10
#: A payload ends with the RDB version and a checksum, which differ between servers.
_DUMP_TRAILER_BYTES: Final = 10
_NO_FIELD_TTLS_ERROR: Final = "ERR unknown command 'HPEXPIRETIME'"


def check_distinct_servers(source: ImportEndpoint, target: ImportEndpoint) -> None:
    if source.run_ids & target.run_ids:
        raise ClassifiedAdminError(
            "loop",
            f"the source {source.seed} and the target {target.seed} are the same server or cluster",
            "check the two addresses",
        )


def verify(source: ImportEndpoint, target: ImportEndpoint, screen: CommandOutput) -> CommandResult:
    """Compare all keys in both directions, without changing anything."""
    source.open("clustrio-import-verify")
    target.open("clustrio-import-verify")
    check_distinct_servers(source, target)
    total = sum(sum(counts.values()) for counts in source.key_counts().values())
    verified = 0
    different = 0
    listed: list[tuple[int, bytes]] = []
    with screen.progress_bar("verifying", total) as advance:
        for database, compared, keys in compare_all_keys(source, target):
            verified += compared
            different += len(keys)
            listed += [(database, key) for key in keys[: _MAX_KEYS_IN_JSON - len(listed)]]
            advance(compared, "")
    # A scan can miss keys whose slots have moved.
    source.read_info_and_check_topology()
    target.read_info_and_check_topology()
    for database, key in listed[:_MAX_KEYS_SHOWN]:
        screen.print_result(f"  {format_key(key)} in database {database} differs", "red")
    summary = f"{format_count(verified, 'key')} verified, {different:,} different"
    screen.print_result(summary, "red" if different else "green")
    rows: list[Json] = [
        {"db": database, "key": key.decode(errors="backslashreplace")} for database, key in listed
    ]
    fields = {"keys_verified": verified, "keys_different": different}
    return CommandResult(not different, {**fields, "different": rows})


def compare_all_keys(
    source: ImportEndpoint, target: ImportEndpoint
) -> Iterator[tuple[int, int, list[bytes]]]:
    """For each batch, yield its database, its number of source keys, and the keys that differ.

    A key must differ twice, because it may expire between the reads of the two sides.
    """
    for database, keys in source.scan():
        suspects = _differing_keys(source, target, database, keys)
        yield database, len(keys), _differing_keys(source, target, database, suspects)
    used = {database for counts in source.key_counts().values() for database in counts}
    for database, keys in target.scan():
        # The source may not even have a database that it doesn't use.
        extra = source.missing_keys(database, keys) if database in used else keys
        expired = set(target.missing_keys(database, extra))
        yield database, 0, [key for key in extra if key not in expired]


def _differing_keys(
    source: ImportEndpoint, target: ImportEndpoint, database: int, keys: Sequence[bytes]
) -> list[bytes]:
    found = []
    for batch in batch_by_size(source.estimate_key_sizes(database, keys).items()):
        ours, theirs = (
            _expiry_and_dump_digests(side, database, batch) for side in (source, target)
        )
        # The expiration time also shows whether the key exists.
        found += [key for key in batch if ours[key][0] != theirs[key][0]]
        unclear = [
            key for key in batch if ours[key][0] == theirs[key][0] and ours[key] != theirs[key]
        ]
        left, right = (_value_digests(side, database, unclear) for side in (source, target))
        found += [key for key in unclear if left[key] is None or left[key] != right[key]]
    return found


def _expiry_and_dump_digests(
    side: ImportEndpoint, database: int, sizes: dict[bytes, int]
) -> dict[bytes, tuple[int, int]]:
    """Return the expiration time and a digest of the payload of each key."""
    found = {}
    for key, payload, expires_at_ms in side.dump_keys(database, sizes):
        found[key] = expires_at_ms, hash_replies(memoryview(payload or b"")[:-_DUMP_TRAILER_BYTES])
        # Don't hold on to this value while the next one is received.
        del payload
    return found


def _value_digests(
    side: ImportEndpoint, database: int, keys: Iterable[bytes]
) -> dict[bytes, int | None]:
    """Run the readers of several keys in lockstep, with one pipeline per step."""
    readers = {key: digest_value(key) for key in keys}
    found: dict[bytes, int | None] = dict.fromkeys(readers)
    commands: dict[bytes, Command] = {key: next(reader) for key, reader in readers.items()}
    while commands:
        replies = side.run_per_key(database, commands, (*KEY_CHANGED_ERRORS, _NO_FIELD_TTLS_ERROR))
        commands = {}
        for key, reply in replies.items():
            if reply is None or (
                isinstance(reply, hiredis.ReplyError) and str(reply).startswith(KEY_CHANGED_ERRORS)
            ):
                continue
            try:
                commands[key] = readers[key].send(reply)
            except StopIteration as end:
                found[key] = end.value
    return found
