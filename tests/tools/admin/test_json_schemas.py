"""Tests that the JSON output has exactly the fields listed in the `clustrio cluster` reference."""

import json
from pathlib import Path

import pytest

import clustrio
from clustrio.tools.admin.cli import SUBCOMMANDS
from clustrio.tools.dev.interface.shell import (
    COMMON_ADMIN_FIELDS,
    documented_admin_schemas,
    schema_of,
)

from ...support.admin_commands import run_admin, unconfigured_nodes

pytestmark = pytest.mark.slow


def test_json_field_table_in_cli_reference_is_parsed() -> None:
    schemas = documented_admin_schemas()
    assert schemas["hotkeys"] == {"keys": set(), "hottest": {"key", "share", "counter", "node"}}
    assert schemas.keys() == SUBCOMMANDS.keys()


def test_admin_cli_json_output_matches_documented_fields(tmp_path: Path) -> None:
    schemas = documented_admin_schemas()
    # The first two are experimental, and test_monitoring_commands.py checks the events of `watch`.
    unchecked = schemas.keys() - {"shape", "retire", "watch"}

    def check(name: str, *args: object) -> None:
        output = run_admin(name, *args, "--json").assert_exit_code().out
        printed = schema_of(json.loads(output.splitlines()[0]))
        assert printed.keys() - COMMON_ADMIN_FIELDS == schemas[name].keys(), name
        assert printed.keys() >= COMMON_ADMIN_FIELDS, name
        for field, inner in schemas[name].items():
            if inner and printed[field]:
                assert printed[field] == inner, (name, field)
        unchecked.discard(name)

    with unconfigured_nodes("clustrio", 4) as nodes, clustrio.Server() as source:
        first, second, third, replica = (node.address for node in nodes)
        source.client().mset({f"key:{number}": "value" for number in range(100)})
        check("create", first, second, third, "--yes")
        check("import", first, "--from", f"{source.host}:{source.port}", "--copy", "--yes")
        for name in ("check", "nodes", "slots", "bigkeys", "diff"):
            check(name, first)
        check("top", first, "--count", 1)
        check("fix", first, "--dry-run")
        check("reshard", first, "--to", second, "--slots", 10, "--dry-run")
        check("reshard", first, "--to", second, "--slots", 10, "--yes")
        check("rebalance", first, "--threshold", 0, "--yes")
        check("call", first, "CONFIG", "SET", "maxmemory-policy", "allkeys-lfu")
        check("hotkeys", first)
        check("set-timeout", first, 5000)
        check("sync", first, "--yes")
        check("backup", first, tmp_path)
        check("restore", first, tmp_path, "--replace", "--yes")
        check("meet", first, replica, "--yes")
        check("replicate", first, replica, second, "--yes")
        check("failover", first, replica, "--yes")
        check("del-node", first, third, "--dry-run")
        assert unchecked == set()
        refused = run_admin(
            "reshard", first, "--to", "nobody", "--slots", 1, "--json"
        ).assert_exit_code(1)
        assert refused.document["ok"] is False
        assert refused.document["error"].keys() == {"text", "next"}
