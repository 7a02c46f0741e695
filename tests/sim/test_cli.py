"""`clustrio` and `clustrio sim`: arguments, exit codes, replay and `--timeline` output."""

import re
import xml.etree.ElementTree as ElementTree
from pathlib import Path

import pytest

from clustrio import __version__
from clustrio.tools.__main__ import main
from clustrio.tools.dev.sim.common.parallel import parse_seed

QUICK_RUN_ARGS = [
    "--timeout-ms",
    "500",
    "--faults",
    "none",
    "--kill-fraction",
    "0.3",
    "--nodes",
    "6",
]


def test_version_option_prints_version(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--version"]) == 0
    assert capsys.readouterr().out == f"clustrio {__version__}\n"


def test_help_lists_the_subcommands(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--help"]) == 0
    assert re.search(r"^  sim +run deterministic", capsys.readouterr().out, re.MULTILINE)


@pytest.mark.parametrize(
    "arguments",
    [
        [],
        ["simulate"],
        ["sim", "gossip", "--faults", "earthquake"],
        ["sim", "gossip", "--bug", "none-such"],
        ["sim", "gossip", "--nodes", "2"],
        ["sim", "gossip", "--kill-fraction", "2"],
        ["sim", "gossip", "--runs", "2", "--trace"],
        ["sim", "gossip", "--timeline", "run.png"],
        ["sim", "gossip", "--no-such-option"],
    ],
)
def test_invalid_sim_arguments_exit_with_code_2(
    arguments: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(arguments) == 2
    captured = capsys.readouterr()
    assert captured.err
    assert not captured.out


def test_sim_seed_accepts_number_or_commit_hash() -> None:
    assert parse_seed("17") == 17
    assert parse_seed("6112c76") != parse_seed("6112c77")
    assert parse_seed("6112c76") == parse_seed("6112c76")


def test_printed_seed_replays_the_run_of_a_commit_hash() -> None:
    seeds = [parse_seed(f"6112c7{digit}") for digit in range(10)]
    assert [parse_seed(str(seed)) for seed in seeds] == seeds


@pytest.mark.slow
def test_sim_gossip_trace_prints_parameters_and_is_reproducible(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert main(["sim", "gossip", "--seed", "4", *QUICK_RUN_ARGS, "--trace"]) == 0
    first = capsys.readouterr().out
    assert "node_timeout_ms = 500\n" in first
    assert "ElectionWon epoch=4\n" in first
    assert "seed 4: ok" in first
    assert main(["sim", "gossip", "--seed", "4", *QUICK_RUN_ARGS, "--trace"]) == 0
    assert capsys.readouterr().out == first


@pytest.mark.slow
def test_sim_gossip_exits_with_code_1_on_safety_violation(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert main(["sim", "gossip", "--seed", "4", *QUICK_RUN_ARGS, "--bug", "vote_before_sync"]) == 1
    assert "UNSAFE in phase kill" in capsys.readouterr().out


@pytest.mark.slow
def test_sim_gossip_exits_with_code_3_on_liveness_violation(
    capsys: pytest.CaptureFixture[str],
) -> None:
    arguments = ["--seed", "3", "--faults", "reshard", "--bug", "keep_slot_unclaimed_after_setslot"]
    assert main(["sim", "gossip", *arguments]) == 3
    assert "STUCK in phase liveness" in capsys.readouterr().out


@pytest.mark.slow
def test_sim_gossip_prints_verdict_counts_for_multiple_runs(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert (
        main(["sim", "gossip", "--seed", "4", "--runs", "2", "--jobs", "1", *QUICK_RUN_ARGS]) == 0
    )
    assert "2 OK, 0 UNSAFE, 0 STUCK" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize("suffix", [".svg", ".html"])
def test_sim_gossip_picture_is_self_contained_svg_or_html(
    suffix: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / f"run{suffix}"
    assert main(["sim", "gossip", "--seed", "4", *QUICK_RUN_ARGS, "--timeline", str(path)]) == 0
    capsys.readouterr()
    text = path.read_text()
    start = text.index("<svg xmlns")
    svg = text[start : text.index("</svg>", start) + 6]
    titles = [
        title.text or "" for title in ElementTree.fromstring(svg).iter() if "title" in title.tag
    ]
    assert any("won epoch" in title for title in titles)
    assert any(": down" in title for title in titles)
    assert "http" not in text.replace('xmlns="http://www.w3.org/2000/svg"', "")
