"""The command `clustrio` itself: its table, its suggestions, and completion in shells."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from clustrio.tools.__main__ import SUBCOMMANDS, main
from clustrio.tools.admin import cli as admin
from clustrio.tools.common.parsing import did_you_mean
from clustrio.tools.completion import SHELLS, all_words
from clustrio.tools.dev.gen.man_page import PAGE_PATH


def test_the_package_runs_as_a_module() -> None:
    shown = subprocess.run(
        [sys.executable, "-m", "clustrio", "--version"], capture_output=True, text=True, check=True
    )
    assert shown.stdout.startswith("clustrio ")


@pytest.mark.parametrize(
    ("words", "meant"),
    [
        (["upp"], "'up'"),
        (["cluster", "nodez"], "'nodes'"),
        (["chaos", "run", "smokee"], "'smoke'"),
        (["chaos", "rnu"], "'run'"),
        (["down", "--nam", "x", "--al"], ""),
        (["status", "--jsno"], "'--json'"),
    ],
)
def test_a_typo_gets_a_suggestion(
    words: list[str], meant: str, capsys: pytest.CaptureFixture[str]
) -> None:
    try:
        code = main(words)
    except SystemExit as leaving:
        code = int(leaving.code or 0)
    if meant:
        assert code == 2
        assert f"Did you mean {meant}?" in capsys.readouterr().err


def test_nothing_is_suggested_for_what_resembles_nothing() -> None:
    assert did_you_mean("xyzzy", SUBCOMMANDS) == ""


def test_an_unexpected_error_of_the_system_is_a_message(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    missing = tmp_path / "missing"
    assert main(["chaos", "check", str(missing)]) == 2
    assert repr(str(missing)) in capsys.readouterr().err


def test_every_subcommand_and_option_can_be_completed() -> None:
    words = all_words()
    assert set(words[""]) == set(SUBCOMMANDS)
    assert set(words[" cluster"]) == set(admin.SUBCOMMANDS)
    assert "--detach" in words[" up"]
    assert "--dry-run" in words[" cluster reshard"]
    assert "--seed" in words[" chaos run"]
    assert set(words[" completion"]) >= set(SHELLS)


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
def test_shells_understand_the_script(shell: str, ask: str) -> None:
    if shutil.which(shell) is None:
        pytest.skip(f"{shell} is not installed")
    script = SHELLS[shell](all_words())
    if shell == "zsh":
        # Both exist only in a line that is typed.
        script = "compdef() { }\n_describe() { print -l -- ${(P)2} }\n" + script
    done = subprocess.run([shell, "-c", f"{script}\n{ask}"], capture_output=True, text=True)
    assert "reshard" in done.stdout, done.stderr
    assert not done.stderr


def test_help_takes_the_words_of_a_subcommand(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as leaving:
        main(["help", "cluster", "check"])
    assert not leaving.value.code
    shown = capsys.readouterr().out
    assert shown.startswith("usage: clustrio cluster check [options] [HOST:PORT ...]\n")
    assert "--cluster-search" not in shown  # the names that redis-cli has are accepted, not shown


@pytest.mark.skipif(shutil.which("man") is None, reason="there is no man")
def test_the_manual_page_is_valid() -> None:
    command = ["man", "--warnings=w", "--local-file", str(PAGE_PATH)]
    shown = subprocess.run(command, capture_output=True, text=True, check=True)
    assert "clustrio cluster reshard [options] [HOST:PORT ...]" in " ".join(shown.stdout.split())
    assert not shown.stderr
