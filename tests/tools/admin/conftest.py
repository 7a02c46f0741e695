"""Fixtures for the tests of the admin CLI."""

import getpass
import sys
from pathlib import Path

import pytest

from .hints import AlwaysYesStdin, HintRunner


@pytest.fixture
def operator(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> HintRunner:
    monkeypatch.delenv("REDIS_URL", raising=False)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(sys, "argv", ["clustrio"])
    monkeypatch.setattr(sys, "stdin", AlwaysYesStdin())
    monkeypatch.setattr(getpass, "getpass", lambda *prompt: "secret")
    return HintRunner(capsys)
