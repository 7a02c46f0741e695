"""The top-level `clustrio` command: its subcommands, suggestions for typos, and shell
completion.
"""

import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from clustrio.tools.__main__ import SUBCOMMANDS, main
from clustrio.tools.admin import cli as admin
from clustrio.tools.common.argument_parsing import did_you_mean
from clustrio.tools.completion import SCRIPT_GENERATORS_BY_SHELL, build_completion_table
from clustrio.tools.dev.release.man_page import page_text


def test_python_m_clustrio_prints_version() -> None:
    shown = subprocess.run(
        [sys.executable, "-m", "clustrio", "--version"], capture_output=True, text=True, check=True
    )
    assert shown.stdout.startswith("clustrio ")


@pytest.mark.parametrize(
    ("words", "meant"),
    [
        (["upp"], "'up'"),
        (["rebalnce"], "'rebalance'"),
        (["forget"], "'del-node'"),
        (["move"], "'reshard'"),
        (["cluster", "forget"], "'del-node'"),
        (["cluster", "nodez"], "'nodes'"),
        (["chaos", "run", "smokee"], "'smoke'"),
        (["chaos", "rnu"], "'run'"),
        (["status", "--jsno"], "'--json'"),
    ],
)
def test_mistyped_subcommand_or_option_gets_suggestion(
    words: list[str], meant: str, capsys: pytest.CaptureFixture[str]
) -> None:
    try:
        code = main(words)
    except SystemExit as exit_info:
        code = int(exit_info.code or 0)
    assert code == 2
    assert f"Did you mean {meant}?" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["create", "rebalance", "add-node"])
def test_admin_commands_work_without_their_prefix(
    name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit, match="0"):
        main([name, "--help"])
    assert f"clustrio cluster {name} " in capsys.readouterr().out


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ([], "without cluster support (beta) sentinel"),
        ([], "and watch it down"),
        (["cluster"], "self-managing cluster (experimental) retire"),
        (["chaos"], "Porcupine checker (experimental)"),
        (["up"], "across three zones (experimental)"),
        (["cluster", "restore"], "the cluster wait (experimental)"),
        (["cluster", "restore"], "Beta: Names and defaults may change"),
        (["events"], "Experimental: The feature may change"),
    ],
)
def test_help_labels_commands_and_options_that_are_not_core(
    words: list[str], expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with suppress(SystemExit):
        main([*words, "--help"])
    assert expected in " ".join(capsys.readouterr().out.split())


def test_did_you_mean_is_empty_without_close_match() -> None:
    assert did_you_mean("xyzzy", SUBCOMMANDS) == ""


def test_cli_reports_missing_file_as_error_message_with_exit_code_2(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    missing = tmp_path / "missing"
    assert main(["chaos", "check", str(missing)]) == 2
    assert f"{missing}: no such file or directory" in capsys.readouterr().err


def test_shell_completion_covers_subcommands_and_options() -> None:
    completions = build_completion_table()
    assert set(completions[""]) == set(SUBCOMMANDS)
    assert set(completions[" cluster"]) == {*admin.SUBCOMMANDS, *admin.ALIASES}
    assert "--detach" in completions[" up"]
    assert "--dry-run" in completions[" cluster reshard"]
    assert "--seed" in completions[" chaos run"]
    assert set(completions[" completion"]) >= set(SCRIPT_GENERATORS_BY_SHELL)


@pytest.mark.parametrize(
    ("shell", "ask"),
    [
        (
            "bash",
            "COMP_WORDS=(clustrio cluster resh); COMP_CWORD=2; _clustrio; echo ${COMPREPLY[@]}",
        ),
        (
            "zsh",
            "words=(clustrio cluster resh); CURRENT=3; _clustrio",
        ),
        ("fish", "complete -C 'clustrio cluster resh'"),
    ],
)
def test_completion_script_works_in_bash_zsh_and_fish(shell: str, ask: str) -> None:
    if shutil.which(shell) is None:
        pytest.skip(f"{shell} is not installed")
    script = SCRIPT_GENERATORS_BY_SHELL[shell](build_completion_table())
    if shell == "zsh":
        # These two zsh functions only exist during interactive completion, so define stubs.
        script = "compdef() { }\n_describe() { print -l -- ${(P)2} }\n" + script
    done = subprocess.run([shell, "-c", f"{script}\n{ask}"], capture_output=True, text=True)
    assert "reshard" in done.stdout, done.stderr
    assert not done.stderr


def test_clustrio_help_shows_usage_of_nested_subcommand(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as exit_info:
        main(["help", "cluster", "check"])
    assert not exit_info.value.code
    shown = capsys.readouterr().out
    assert shown.startswith("usage: clustrio cluster check [options] [CLUSTER]\n")
    assert "--cluster-search" not in shown  # the names that redis-cli has are accepted, not shown


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("man") is None, reason="there is no man")
def test_man_page_renders_without_warnings() -> None:
    command = ["man", "--warnings=w", "--local-file", "-"]
    shown = subprocess.run(command, input=page_text(), capture_output=True, text=True, check=True)
    assert "clustrio cluster reshard [options] [CLUSTER]" in " ".join(shown.stdout.split())
    assert not shown.stderr
