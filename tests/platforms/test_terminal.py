"""The standard streams of the `clustrio` command behave alike on all systems."""

import os
import subprocess
import sys
from collections.abc import Sequence

import pytest

from clustrio.node.platforms import UnsupportedError
from clustrio.tools.__main__ import main
from clustrio.tools.up import status

PRELUDE = (
    "import sys; from clustrio.node.platforms import terminal; "
    "terminal.normalize_standard_streams(); "
)


def output_of(code: str, stdin_data: bytes = b"", encoding: str = "") -> bytes:
    return subprocess.run(
        [sys.executable, "-c", PRELUDE + code],
        input=stdin_data,
        env={**os.environ, "PYTHONIOENCODING": encoding, "LC_ALL": "C"},
        stdout=subprocess.PIPE,
        check=True,
    ).stdout


@pytest.mark.slow
def test_piped_standard_streams_use_utf8_and_keep_line_endings() -> None:
    assert output_of("print('\\u25cf')") == "●\n".encode()
    stdin_data = "é\r\n".encode() + b"\x1a\xff"
    assert output_of("print(ascii(sys.stdin.read()))", stdin_data) == b"'\\xe9\\r\\n\\x1a\\udcff'\n"


@pytest.mark.slow
def test_stdout_escapes_characters_missing_from_its_encoding() -> None:
    assert output_of("print('\\xe9\\u25cf')", encoding="cp1252") == b"\xe9\\u25cf\n"


@pytest.mark.slow
def test_null_device_is_not_a_terminal() -> None:
    code = PRELUDE + "sys.exit(sys.stdin.isatty() or sys.stdout.isatty())"
    null = subprocess.DEVNULL
    subprocess.run([sys.executable, "-c", code], stdin=null, stdout=null, check=True)


@pytest.mark.slow
@pytest.mark.parametrize("words", [["--help"], ["up", "--help"], ["completion", "bash"]])
def test_cli_prints_no_error_when_stdout_pipe_is_closed(words: list[str]) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as pipe:
        command = [sys.executable, "-m", "clustrio", *words]
        done = subprocess.run(command, stdout=pipe, stderr=subprocess.PIPE, check=False)
    assert done.stderr == b""


def test_cli_reports_unsupported_feature_in_one_line(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def refuse(arguments: Sequence[str]) -> int:
        raise UnsupportedError("This is not available here.")

    monkeypatch.setattr(status, "main", refuse)
    assert main(["status"]) == 1
    assert capsys.readouterr().err == "clustrio status: This is not available here.\n"
