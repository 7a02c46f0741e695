"""The marker key, which is the only state of a running import, and the checks that are based on it.

The marker is stored in the target. A follower may only write while the marker exists and names it.
This module does no I/O.
"""

import json
from collections.abc import Sequence
from typing import Final

from attrs import asdict, field, frozen
from attrs.validators import instance_of

from ....slots.slotset import SlotSet
from ..failures import ClassifiedAdminError

MARKER_KEY: Final = b"{clustrio-import}"
#: Holds the token of a running `--finish`, and expires if that command dies.
FINISH_REQUEST_KEY: Final = b"{clustrio-import}:finish"
INTERNAL_KEYS: Final = frozenset({MARKER_KEY, FINISH_REQUEST_KEY})


@frozen
class SourceShard:
    """A primary of the source, as the follower last saw it."""

    run_id: str = field(validator=instance_of(str))
    slots: str = field(validator=instance_of(str))
    keys: int = field(validator=instance_of(int))


@frozen
class ImportMarker:
    """The value of the marker key."""

    source: str
    #: A random ID of the process that may write.
    follower: str
    shards: Sequence[SourceShard] = ()
    #: The token of the `--finish` that the follower has seen.
    request: str = ""
    #: Why the follower can't finish yet.
    obstacle: str = ""
    #: Describes the keys that the source has lost. This is stored because a cache that restarted
    #: empty soon fills up again, and would then pass the check of a restarted follower.
    loss: str = ""

    @property
    def is_ready_for_cutover(self) -> bool:
        """Whether the follower has copied everything and stopped writing."""
        return bool(self.request) and not self.obstacle

    def encode(self) -> str:
        return json.dumps(asdict(self))


def decode_marker_untrusted(value: object) -> ImportMarker | None:
    """Parse the value of the marker key. Return None if it is missing or isn't a marker."""
    if not isinstance(value, bytes):
        return None
    try:
        fields = json.loads(value)
        shards = [
            SourceShard(each["run_id"], each["slots"], each["keys"]) for each in fields["shards"]
        ]
        for shard in shards:
            SlotSet.of_text(shard.slots)
        names = ("source", "follower", "request", "obstacle", "loss")
        # JSON permits unpaired surrogates, which can't be printed.
        source, follower, *rest = (str(fields[name]).encode().decode() for name in names)
    except ValueError, KeyError, TypeError, RecursionError:
        return None
    return ImportMarker(source, follower, shards, *rest)


def count_keys(shards: Sequence[SourceShard]) -> int:
    return sum(shard.keys for shard in shards)


def describe_lost_keys(before: Sequence[SourceShard], now: Sequence[SourceShard]) -> str:
    """Describe a shard that was replaced and lost over half of its keys, or return ""."""
    running = {shard.run_id for shard in now}
    for old in before:
        if old.run_id in running or not (slots := SlotSet.of_text(old.slots)):
            continue
        # The slots may have been distributed among several shards in the meantime.
        keys = sum(shard.keys for shard in now if SlotSet.of_text(shard.slots) & slots)
        if 2 * keys < old.keys:
            subject = (
                "the source" if len(before) == 1 else f"the source's shard for slots {old.slots}"
            )
            return f"{subject} restarted or failed over, and had {keys:,} of {old.keys:,} keys left"
    return ""


def lost_keys_error(loss: str) -> ClassifiedAdminError:
    return ClassifiedAdminError(
        "source-lost-keys",
        f"{loss}; the target still has its copy",
        "promote the target with --finish --force, or discard its keys with --follow --replace",
    )


def check_resumable(
    marker: ImportMarker | None, source: str, contents: str, *, was_finished: bool = False
) -> None:
    """Raise an error unless a follower may start without `--replace`.

    `contents` describes the data in the target, and is empty if there is none.
    """
    if marker is None:
        if contents:
            text = f"the target already has {contents}"
        elif was_finished:
            raise ClassifiedAdminError(
                "not-empty",
                f"the import from {source} is finished, so clients may already use the target",
                "stop restarting the follower, or add --replace to start another import",
            )
        else:
            return
    elif marker.source != source:
        text = f"the target is a copy of {marker.source}, not of {source}"
    elif marker.is_ready_for_cutover:
        text = "the import into this target was being finished, so clients may already use it"
    elif marker.loss:
        raise lost_keys_error(marker.loss)
    else:
        return
    raise ClassifiedAdminError(
        "not-empty", text, "use an empty target, or add --replace to delete the target's data"
    )
