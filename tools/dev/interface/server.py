"""Clustrio's own directives and commands, and its file formats."""

import json
from collections.abc import Iterator
from typing import Any, get_args

import attrs

from clustrio.gossip.protocol import limits, signing
from clustrio.node.commands import load_families
from clustrio.node.config.declarations import AllDirectives
from clustrio.node.dispatch.registry import declared_commands
from clustrio.node.formats import aof_reader
from clustrio.node.formats.rdb import metadata, opcodes, writer
from clustrio.node.persistence import aof_positions, stored_history
from clustrio.tools.admin.backup_storage import MANIFEST_FILE_NAME
from clustrio.tools.cache.storage import entries as cached_values
from clustrio.tools.chaos import history, plan
from clustrio.tools.cli.command_syntax import full_command_name, usage_line
from clustrio.tools.discovery.node_names import TARGET_KINDS

from . import Entry


def directive_entries() -> Iterator[Entry]:
    """Yield the directives that Redis and Valkey don't have."""
    for each in AllDirectives.directives():
        if each.is_clustrio_only:
            kind = each.value_kind
            detail = f"default={kind.format_for_config_get(each.default)!r}"
            detail += f" ({kind.allowed_values_hint})" if kind.allowed_values_hint else ""
            yield Entry("directive", each.name, "", detail)


def command_entries() -> Iterator[Entry]:
    """Yield the commands that were introduced by a version of Clustrio."""
    load_families()
    for parent in declared_commands().values():
        for spec in parent.subcommands.values() or [parent]:
            if spec.since.startswith("0.") and spec.group != "module" and spec.name != "HELP":
                name = full_command_name(spec)
                doc = f"{parent.summary} {spec.function.__doc__}"
                yield Entry("command", name, "", usage_line(spec)[len(name) + 1 :], doc)


def format_entries() -> Iterator[Entry]:
    """Yield the versions, markers and field names that identify each format."""
    markers: dict[str, list[str | bytes]] = {
        "RDB": [
            f"version {opcodes.DEFAULT_RDB_VERSION}",
            writer.NODE_ID_AUX_FIELD,
            writer.HISTORY_AUX_FIELD,
            writer.SLOT_RECORD_AUX_FIELD,
            metadata.METADATA_AUX_FIELD,
        ],
        "AOF": [
            aof_reader.CHECKSUM_LINE_PREFIX,
            aof_positions._OFFSET_LINE_PREFIX,
            stored_history._HISTORY_LINE_PREFIX,
            stored_history._OWN_BATCH_MARK,
            stored_history._WRITTEN_OFFSET_LINE_PREFIX,
        ],
        "cluster bus": [f"version {limits.PROTOCOL_VERSION}", signing.MAGIC],
        "backup": [MANIFEST_FILE_NAME],
        "cached value": [cached_values.MAGIC],
        "chaos plan": [*_plan_settings()],
        "chaos history": [*_history_fields()],
    }
    for name, members in markers.items():
        for each in members:
            yield Entry("format", name, repr(each)[2:-1] if isinstance(each, bytes) else each)


def _plan_settings() -> Iterator[str]:
    for field in attrs.fields(plan.Plan):
        types: list[Any] = [field.type, *get_args(field.type)]
        tables = [each for each in types if attrs.has(each)]
        if not tables:
            yield field.name
            continue
        # A file has one `[[workload]]` or `[[fault]]` for each item of a tuple.
        table = field.name.removesuffix("s") if field.default == () else field.name
        names = attrs.fields_dict(tables[0]).keys() - {"settings"}
        yield from (f"{table}.{name}" for name in names)
    for kind, settings in plan.FAULT_DEFAULTS.items():
        yield from (f"fault.{name} of {kind}" for name in settings)
    yield from (f"fault.kind={kind}" for kind in plan.FAULT_DESCRIPTIONS)
    yield from (f"workload.kind={kind}" for kind in plan.WORKLOAD_DESCRIPTIONS)
    targets = (*TARGET_KINDS, *plan.GROUP_TARGETS)
    yield from (f"fault.targets={kind}" for kind in targets)


def _history_fields() -> Iterator[str]:
    (header,) = history.history_to_json_lines(history.History(plan.Plan("sample")))
    yield from (f"run.{name}" for name in json.loads(header))
    for record, (cls, _) in history._CLASS_AND_FIELD_BY_RECORD_KIND.items():
        yield from (f"{record}.{field.name}" for field in attrs.fields(cls))
