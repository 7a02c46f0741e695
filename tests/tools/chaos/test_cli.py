"""Tests for the `clustrio chaos` command line that need no running cluster."""

from pathlib import Path

import pytest

from clustrio.tools.__main__ import main as clustrio
from clustrio.tools.chaos.cli import main
from clustrio.tools.chaos.history import history_to_json_lines

from .histories import final_read, make_history, write_op


def write_history_file(path: Path, final_values: list[int]) -> Path:
    run_history = make_history([write_op("k", 1, 10)], [final_read("k", list(final_values))])
    path.write_text("\n".join(history_to_json_lines(run_history)))
    return path


def test_chaos_list_prints_plans_faults_and_workloads(capsys: pytest.CaptureFixture[str]) -> None:
    assert clustrio(["chaos", "list"]) == 0
    tokens = capsys.readouterr().out.split()
    assert {"kill", "jepsen", "disk-full", "fill_disk", "counter"} <= set(tokens)


@pytest.mark.parametrize(("left", "code"), [([1], 0), ([], 1)])
def test_chaos_check_exit_code_reflects_verdict(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], left: list[int], code: int
) -> None:
    path = write_history_file(tmp_path / "run.jsonl", left)
    page = tmp_path / "page.html"
    assert main(["check", str(path), "--html", str(page)]) == code
    assert ("all guarantees held" in capsys.readouterr().out) == (code == 0)
    assert page.read_text().startswith("<!doctype html>")


@pytest.mark.parametrize(
    "arguments",
    [
        [],
        ["dance"],
        ["run", "no-such-plan"],
        ["run", "kill", "--address", "here"],
        ["check", "no-such-file"],
        ["run", "kill", "--mode", "dreams"],
    ],
)
def test_chaos_with_invalid_arguments_exits_with_code_2(
    arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(arguments) == 2
    assert capsys.readouterr().err


@pytest.mark.parametrize(
    ("address", "message"),
    [
        ("redis://127.0.0.1:1", "no cluster answers at 127.0.0.1:1"),
        ("redis://:secret@127.0.0.1:1", "doesn't support passwords"),
        ("rediss://127.0.0.1:1", "doesn't support passwords, TLS"),
    ],
)
def test_chaos_reads_its_address_as_other_commands_do(
    address: str, message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["run", "kill", "--address", address]) == 2
    errors = capsys.readouterr().err
    assert message in errors
    assert "secret" not in errors


def test_chaos_check_exits_with_code_2_for_malformed_history(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "broken.jsonl"
    path.write_text("nonsense\n")
    assert main(["check", str(path)]) == 2
    assert "line 1" in capsys.readouterr().err
