"""The command table in the documentation matches the command declarations."""

from pathlib import Path

import pytest

from clustrio.tools.dev.gen import command_table, write_or_check


def test_generated_command_table_is_up_to_date() -> None:
    page = command_table.README_PATH.read_text()
    assert command_table.updated_readme(page) == page
    assert command_table.markdown_table() in page


def test_generator_check_option_detects_stale_file(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "file"
    assert write_or_check(path, "old", [], "generator") == 0
    assert write_or_check(path, "old", ["--check"], "generator") == 0
    assert write_or_check(path, "new", ["--check"], "generator") == 1
    assert "is stale: run python -m generator" in capsys.readouterr().err
    assert write_or_check(path, "new", ["--nope"], "generator") == 2


def test_command_table_update_rejects_page_without_markers() -> None:
    with pytest.raises(ValueError, match="is missing the markers"):
        command_table.updated_readme("# Nothing of the kind\n")
