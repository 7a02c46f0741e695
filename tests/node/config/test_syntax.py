"""Tests for tokenizing and quoting configuration lines, and for parsing the command line."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clustrio.node.config.syntax import (
    CommandLine,
    CommandLineError,
    CommandLineMode,
    decode_lossless,
    encode_lossless,
    join_config_sources,
    parse_command_line,
    quote_arg,
    split_args,
)

TOKENS_BY_LINE = {
    "": [],
    "  \t ": [],
    "a b\tc\r\nd": ["a", "b", "c", "d"],
    "\v\fa\fb\v \v'c'\v": ["a\fb\v", "c"],
    '""': [""],
    "'' \"\"": ["", ""],
    '"a b" c': ["a b", "c"],
    r'"\x41\n\r\t\a\b\q\"\\"': ['A\n\r\t\a\bq"\\'],
    r'"\x4" "\xg1"': ["x4", "xg1"],
    r"'\n\'\\x'": ["\\n'\\\\x"],
    r"'\\'": None,
    'a"b c"': ["ab c"],
    "a'b'": ["ab"],
    "a # b": ["a", "#", "b"],
    "é": ["é"],
    r'"\xc3\xa9"': ["é"],
    r'"\xff"': ["\udcff"],
    "a\0b": ["a"],
    '"a': None,
    "'a": None,
    '"a"b': None,
    "'a'b": None,
    "'a'\"b\"": None,
    '"a\\"': None,
    '"a\0"': None,
    "a'": None,
}


@pytest.mark.parametrize("line", TOKENS_BY_LINE)
def test_config_line_is_split_into_tokens_honoring_quotes_and_escapes(line: str) -> None:
    assert split_args(line) == TOKENS_BY_LINE[line]


@pytest.mark.slow
@given(st.binary())
def test_quoted_config_value_round_trips_through_tokenizer(data: bytes) -> None:
    text = quote_arg(decode_lossless(data))
    assert text.isascii()
    assert text.isprintable()
    tokens = split_args(f"{text} {text}")
    assert tokens is not None
    assert [encode_lossless(token) for token in tokens] == [data, data]


def test_config_value_quoting_escapes_special_and_non_ascii_characters() -> None:
    assert quote_arg('a "b"\\\n\r\t\a\b\0é') == r'"a \"b\"\\\n\r\t\a\b\x00\xc3\xa9"'


COMMAND_LINES = [
    ([], CommandLine()),
    (["-v"], CommandLine(CommandLineMode.VERSION)),
    (["--version", "x"], CommandLine(CommandLineMode.VERSION)),
    (["-h"], CommandLine(CommandLineMode.HELP)),
    (["--help"], CommandLine(CommandLineMode.HELP)),
    (["--check-system"], CommandLine(CommandLineMode.CHECK_SYSTEM)),
    (["a.conf"], CommandLine(config_path="a.conf")),
    (["-"], CommandLine(reads_standard_input=True)),
    (["a.conf", "-"], CommandLine(config_path="a.conf", reads_standard_input=True)),
    (
        ["a.conf", "-", "--port", "1"],
        CommandLine(config_path="a.conf", directive_lines='"-" \nport "1" '),
    ),
    (
        ["-", "--port", "1"],
        CommandLine(reads_standard_input=True, directive_lines='port "1" '),
    ),
    (["--port", "1"], CommandLine(directive_lines='port "1" ')),
    (["--port 1"], CommandLine(directive_lines="port 1 ")),
    (
        ["a.conf", "--port", "1", "--bind", "127.0.0.1 ::1", "--hz", "2"],
        CommandLine(
            config_path="a.conf", directive_lines='port "1" \nbind "127.0.0.1 ::1" \nhz "2" '
        ),
    ),
    (["--bind", "a", "b", "--hz", "2"], CommandLine(directive_lines='bind "a" "b" \nhz "2" ')),
    (
        ["--masterauth", "--x", "--hz", "2"],
        CommandLine(directive_lines='masterauth "--x" \nhz "2" '),
    ),
    (["--save"], CommandLine(directive_lines='save ""')),
    (["--save", ""], CommandLine(directive_lines='save "" ')),
    (["--SAVE", "--hz", "2"], CommandLine(directive_lines='SAVE ""\nhz "2" ')),
    (
        ["--save", "1", "2", "--save", "3", "4"],
        CommandLine(directive_lines='save "1" "2" \nsave "3" "4" '),
    ),
]


@pytest.mark.parametrize(("arguments", "expected"), COMMAND_LINES)
def test_parse_command_line_extracts_mode_config_path_and_options(
    arguments: list[str], expected: CommandLine
) -> None:
    assert parse_command_line(arguments) == expected


@pytest.mark.parametrize("arguments", [["--test-memory"]])
def test_parse_command_line_rejects_redis_only_test_memory_option(arguments: list[str]) -> None:
    with pytest.raises(CommandLineError):
        parse_command_line(arguments)


def test_command_line_options_come_after_config_file_and_stdin() -> None:
    text = join_config_sources("hz 1\n", "hz 2\n", 'hz "3" ')
    assert text == 'hz 1\nhz 2\n\nhz "3" '
