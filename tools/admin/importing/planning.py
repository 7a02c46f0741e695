"""Check that a follower can start safely. Nothing in this module writes to either side."""

import secrets
from typing import Final

from attrs import frozen

from ..failures import ClassifiedAdminError
from ..screen import format_count
from .backlog import STATS_RESET_SENTINEL_COMMAND
from .comparing import check_distinct_servers
from .cutover import FOLLOWER_CLIENT_NAME_PREFIX, read_marker, was_import_finished
from .endpoint import ImportEndpoint
from .errors import unexpected_reply_error
from .marker import MARKER_KEY, ImportMarker, check_resumable, count_keys
from .monitors import SourceStatistics, read_source_statistics

SOURCE_CLIENT_NAME: Final = "clustrio-import-source"


@frozen
class ImportPlan:
    """The starting point of a follower."""

    follower_id: str
    source_statistics: SourceStatistics
    #: Describes the data in the target, such as "3 keys". Empty if there is none.
    target_contents: str
    #: The marker that another follower has left in the target.
    previous_marker: ImportMarker | None
    #: Whether to start over (`--replace`) instead of resuming from `previous_marker`.
    should_replace: bool

    @property
    def source_key_count(self) -> int:
        return count_keys(self.source_statistics.shards)


def plan_import(
    source: ImportEndpoint, target: ImportEndpoint, *, should_replace: bool
) -> ImportPlan:
    """Connect to both sides, and raise an error unless the import is possible and safe."""
    follower_id = secrets.token_hex(8)
    source.open(SOURCE_CLIENT_NAME)
    target.open(FOLLOWER_CLIENT_NAME_PREFIX + follower_id)
    check_distinct_servers(source, target)
    if source.call("EXISTS", MARKER_KEY):
        raise ClassifiedAdminError(
            "loop",
            f"the source {source.seed} is itself the target of an import",
            "end that import first: "
            + source.connection_options.hint_command_line("import", source.seed, "--finish"),
        )
    previous_marker = read_marker(target)
    contents = _describe_target_contents(source, target)
    if not should_replace:
        name = str(source.seed)
        was_finished = was_import_finished(target, name)
        check_resumable(previous_marker, name, contents, was_finished=was_finished)
    statistics = read_source_statistics(source)
    for counters in statistics.command_counters.values():
        if STATS_RESET_SENTINEL_COMMAND not in counters:
            raise unexpected_reply_error("INFO has no commandstats, so writes can't be detected")
    # Opening a link fails if the target doesn't have the database.
    for database in statistics.non_empty_databases:
        for address in target.primaries:
            target.get_or_open_link(address, database)
    return ImportPlan(follower_id, statistics, contents, previous_marker, should_replace)


def _describe_target_contents(source: ImportEndpoint, target: ImportEndpoint) -> str:
    if keys := sum(sum(counts.values()) for counts in target.key_counts().values()):
        return format_count(keys, "key")
    libraries = target.all_function_libraries().items() - source.all_function_libraries().items()
    return format_count(len(libraries), "function library") if libraries else ""
