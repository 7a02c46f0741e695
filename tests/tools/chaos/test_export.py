"""Tests for `clustrio chaos export`, which converts a history for the Porcupine checker."""

import re
from pathlib import Path

import pytest
from attrs import evolve

from clustrio.tools.chaos.cli import main
from clustrio.tools.chaos.export import history_to_edn_lines
from clustrio.tools.chaos.history import (
    OUTCOME_FAIL,
    OUTCOME_UNKNOWN,
    History,
    Operation,
    history_to_json_lines,
)

from .histories import final_read, make_history, probe_op, read_op, write_op


def exported_events(history: History) -> list[str]:
    """Return the process, type and function of each line, as in "0 invoke get"."""
    text = "\n".join(history_to_edn_lines(history))
    return [" ".join(each) for each in re.findall(r":process (\d+), :type :(\w+), :f :(\w+)", text)]


def run_export_command(history: History, directory: Path) -> int:
    path = directory / "run.jsonl"
    path.write_text("\n".join(history_to_json_lines(history)))
    return main(["export", str(path)])


def test_export_command_prints_lists_and_registers_as_strings(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    operations = [
        read_op("r", None, 10, workload="register"),
        write_op("r", 7, 20, workload="register"),
        read_op("r", 7, 30, workload="register"),
        read_op("l", [], 40),
        write_op("l", 12, 50),
        read_op("l", [1, 12], 60),
    ]
    assert run_export_command(make_history(operations), tmp_path) == 0
    assert capsys.readouterr().out.splitlines() == [
        '{:process 0, :type :invoke, :f :get, :key "r", :value nil}',
        '{:process 0, :type :ok, :f :get, :key "r", :value ""}',
        '{:process 1, :type :invoke, :f :put, :key "r", :value "7"}',
        '{:process 1, :type :ok, :f :put, :key "r", :value "7"}',
        '{:process 2, :type :invoke, :f :get, :key "r", :value nil}',
        '{:process 2, :type :ok, :f :get, :key "r", :value "7"}',
        '{:process 3, :type :invoke, :f :get, :key "l", :value nil}',
        '{:process 3, :type :ok, :f :get, :key "l", :value ""}',
        '{:process 4, :type :invoke, :f :append, :key "l", :value "12 "}',
        '{:process 4, :type :ok, :f :append, :key "l", :value "12 "}',
        '{:process 5, :type :invoke, :f :get, :key "l", :value nil}',
        '{:process 5, :type :ok, :f :get, :key "l", :value "1 12 "}',
    ]


@pytest.mark.parametrize("read_start_ms", [15, 20])
def test_export_interleaves_operations_that_overlap_or_touch(read_start_ms: float) -> None:
    history = make_history([read_op("k", [], read_start_ms, 30), write_op("k", 1, 10, 20)])
    assert exported_events(history) == [
        "0 invoke append",
        "1 invoke get",
        "0 ok append",
        "1 ok get",
    ]


def test_export_keeps_seen_write_with_unknown_outcome_open_and_does_not_reuse_process() -> None:
    writes = [write_op("k", 1, 10, outcome=OUTCOME_UNKNOWN), write_op("k", 2, 20)]
    assert exported_events(make_history([*writes, read_op("k", [2, 1], 30)]))[:4] == [
        "0 invoke append",
        "0 info append",
        "1 invoke append",
        "1 ok append",
    ]


def test_export_keeps_write_with_unknown_outcome_that_only_final_read_saw() -> None:
    write = write_op("r", 1, 10, workload="register", outcome=OUTCOME_UNKNOWN)
    history = make_history([write], [final_read("r", 1, "register")])
    assert exported_events(history) == ["0 invoke put", "0 info put", "1 invoke get", "1 ok get"]


@pytest.mark.parametrize(
    "operation",
    [
        write_op("k", 1, 10, outcome=OUTCOME_FAIL),
        write_op("k", 2, 10, outcome=OUTCOME_UNKNOWN),
        evolve(read_op("k", None, 10), outcome=OUTCOME_FAIL),
        evolve(read_op("k", None, 10), outcome=OUTCOME_UNKNOWN),
        write_op("c", 1, 10, workload="counter"),
        probe_op(10),
    ],
    ids=["rejected write", "unseen write", "rejected read", "unanswered read", "counter", "probe"],
)
def test_export_omits_operation_without_effect_or_outside_model(operation: Operation) -> None:
    history = make_history([operation, read_op("k", [1], 20)])
    assert exported_events(history) == ["0 invoke get", "0 ok get"]


def test_export_ends_with_final_read_of_each_readable_key() -> None:
    history = make_history(
        [write_op("k", 1, 10, 500), write_op("k", 2, 20)],
        [final_read("k", [2]), final_read("unreadable", None, is_known=False)],
    )
    assert history_to_edn_lines(history)[3:] == [
        '{:process 0, :type :ok, :f :append, :key "k", :value "1 "}',
        '{:process 2, :type :invoke, :f :get, :key "k", :value nil}',
        '{:process 2, :type :ok, :f :get, :key "k", :value "2 "}',
    ]


def test_export_command_rejects_history_without_exportable_read(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    history = make_history([write_op("k", 1, 10), read_op("c", 1, 20, workload="counter")])
    assert run_export_command(history, tmp_path) == 2
    output = capsys.readouterr()
    assert not output.out
    assert "no successful read" in output.err
