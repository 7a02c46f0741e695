"""Hints and completion come from the declarations of the commands."""

import pytest

from clustrio.tools.cli.command_syntax import completions, help_text, remaining_syntax_hint


@pytest.mark.parametrize(
    ("line", "rest"),
    [
        ("get", "key"),
        ("get a", ""),
        ("zadd k", "[NX|XX] [GT|LT] [CH] [INCR] score member ..."),
        ("client", "subcommand"),
        ("xgroup destroy s", "group"),
        ("explain", "key | FT.SEARCH index query"),
        ("nonsense", ""),
    ],
)
def test_cli_syntax_hint_shows_remaining_arguments(line: str, rest: str) -> None:
    assert remaining_syntax_hint(line.split()) == rest


@pytest.mark.parametrize(
    ("words", "start", "expected"),
    [
        ([], "hget", {"hget", "hgetall", "hgetdel", "hgetex"}),
        ([], "HGETA", {"HGETALL"}),
        (["config"], "re", {"resetstat", "rewrite"}),
        (["set", "k", "v"], "p", {"px", "pxat"}),
        (["help"], "expl", set()),
        ([], "expl", {"explain"}),
        (["nonsense"], "a", set()),
    ],
)
def test_cli_completes_command_names_and_option_keywords(
    words: list[str], start: str, expected: set[str]
) -> None:
    assert {text for text, _ in completions(words, start)} == expected


def test_cli_help_shows_syntax_and_suggests_command_for_typo() -> None:
    assert help_text(["getdel"]).startswith("GETDEL key\n")
    assert "Did you mean 'GET'?" in help_text(["gte"])
    assert "explain KEY" in help_text([])
