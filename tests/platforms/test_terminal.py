"""The standard streams of the `clustrio` command behave alike on all systems."""

import os
import subprocess
import sys
from collections.abc import Sequence

import pytest

from clustrio.node.platforms import UnsupportedError
from clustrio.tools.__main__ import main
from clustrio.tools.up import status

PRELUDE = "import sys; from clustrio.node.platforms import terminal; terminal.prepare_streams(); "


def output_of(code: str, given: bytes = b"", encoding: str = "") -> bytes:
    return subprocess.run(
        [sys.executable, "-c", PRELUDE + code],
        input=given,
        env={**os.environ, "PYTHONIOENCODING": encoding, "LC_ALL": "C"},
        stdout=subprocess.PIPE,
        check=True,
    ).stdout


@pytest.mark.slow
def test_pipes_carry_utf_8_with_unchanged_line_endings() -> None:
    assert output_of("print('\\u25cf')") == "●\n".encode()
    given = "é\r\n".encode() + b"\x1a\xff"
    assert output_of("print(ascii(sys.stdin.read()))", given) == b"'\\xe9\\r\\n\\x1a\\udcff'\n"


@pytest.mark.slow
def test_characters_that_the_encoding_lacks_are_escaped() -> None:
    assert output_of("print('\\xe9\\u25cf')", encoding="cp1252") == b"\xe9\\u25cf\n"


@pytest.mark.slow
def test_the_null_device_is_not_a_terminal() -> None:
    code = PRELUDE + "sys.exit(sys.stdin.isatty() or sys.stdout.isatty())"
    null = subprocess.DEVNULL
    subprocess.run([sys.executable, "-c", code], stdin=null, stdout=null, check=True)


@pytest.mark.slow
@pytest.mark.parametrize("words", [["--help"], ["up", "--help"], ["completion", "bash"]])
def test_a_closed_pipe_is_not_reported(words: list[str]) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as pipe:
        command = [sys.executable, "-m", "clustrio", *words]
        done = subprocess.run(command, stdout=pipe, stderr=subprocess.PIPE, check=False)
    assert done.stderr == b""


def test_an_unsupported_feature_is_reported_in_one_line(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def refuse(arguments: Sequence[str]) -> int:
        raise UnsupportedError("This is not available here.")

    monkeypatch.setattr(status, "main", refuse)
    assert main(["status"]) == 1
    assert capsys.readouterr().err == "clustrio status: This is not available here.\n"
