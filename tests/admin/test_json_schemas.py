"""Tests that the JSON output has exactly the fields listed in the `clustrio cluster` reference."""

import json
import re
from pathlib import Path
from typing import Final

import pytest

from ..support.admin_commands import new_cluster, run_admin, write_keys

pytestmark = pytest.mark.slow

_CLI_REFERENCE_PATH: Final = (
    Path(__file__).resolve().parents[2] / "docs/pages/reference/cluster-cli.md"
)
_FIELD_PATTERN: Final = re.compile(r"(\w+)(?:\[([^\]]*)\]|\{[^{}]*\})?")
_COMMON_FIELDS: Final = {"command", "ok", "error"}

#: Maps each field to the fields of its elements, if it is a list of objects.
JsonSchema = dict[str, set[str]]


def documented_schemas() -> dict[str, JsonSchema]:
    """Parse the reference's table into the documented fields of each subcommand."""
    schemas: dict[str, JsonSchema] = {}
    for line in _CLI_REFERENCE_PATH.read_text().partition("### JSON fields")[2].splitlines():
        if not line.startswith("| `"):
            continue
        name, fields = (cell.strip() for cell in line.split("|")[1:3])
        spans = ", ".join(re.findall(r"`([^`]+)`", fields.partition(";")[0]))
        schemas[name.strip("`")] = {
            field: set(inner.replace(" ", "").split(",")) - {""}
            for field, inner in _FIELD_PATTERN.findall(spans)
        }
    return schemas


def test_json_field_table_in_cli_reference_is_parsed() -> None:
    schemas = documented_schemas()
    assert schemas["info"] == {
        "primaries": {"address", "id", "keys", "slots", "slot_ranges", "replicas"},
        "keys": set(),
        "keys_per_slot": set(),
    }
    assert {"check", "fix", "reshard", "call", "backup", "restore", "forget"} <= schemas.keys()


def test_admin_cli_json_output_matches_documented_fields(tmp_path: Path) -> None:
    schemas = documented_schemas()
    # The reference describes these two subcommands in prose.
    schemas["rebalance"] = {**schemas["reshard"], "by": set(), "excess": set()}
    del schemas["rebalance"]["target"]
    schemas["top"] = {"nodes": schemas["top"]["nodes"]}
    with new_cluster("clustrio") as cluster:
        write_keys(cluster, 100)
        first, second = (node.address for node in cluster.nodes[:2])
        for args in (
            ("check", first),
            ("info", first),
            ("nodes", first),
            ("slots", first),
            ("top", first, "--count", 1),
            ("bigkeys", first),
            ("fix", first, "--dry-run"),
            ("reshard", first, "--to", second, "--slots", 10, "--dry-run"),
            ("reshard", first, "--to", second, "--slots", 10, "--yes"),
            ("rebalance", first, "--threshold", 0, "--yes"),
            ("call", first, "PING"),
            ("set-timeout", first, 5000),
            ("diff", first),
            ("sync", first, "--yes"),
            ("backup", first, tmp_path),
            ("restore", first, tmp_path, "--replace", "--yes"),
        ):
            document = json.loads(run_admin(*args, "--json").assert_exit_code().out.splitlines()[0])
            expected = schemas[str(args[0])]
            assert document.keys() - _COMMON_FIELDS == expected.keys(), args
            assert document.keys() >= _COMMON_FIELDS, args
            for field, inner in expected.items():
                if inner and document[field] and isinstance(document[field][0], dict):
                    assert set(document[field][0]) == inner, (args, field)
        refused = run_admin(
            "reshard", first, "--to", "nobody", "--slots", 1, "--json"
        ).assert_exit_code(1)
        assert refused.document["ok"] is False
        assert refused.document["error"].keys() == {"text", "next"}
