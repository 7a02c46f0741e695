"""Tests of the progress reports of `backup` and `restore`."""

from types import SimpleNamespace

import pytest

from clustrio.tools.admin import byte_progress
from clustrio.tools.admin.screen import CommandOutput


@pytest.mark.parametrize("is_quiet", [False, True])
def test_log_gets_rate_and_remaining_time_at_intervals(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], is_quiet: bool
) -> None:
    times_s = iter([0, 8, 16, 17])
    monkeypatch.setattr(byte_progress, "time", SimpleNamespace(monotonic=times_s.__next__))
    screen = CommandOutput(is_json=False, is_quiet=is_quiet)
    with byte_progress.show_byte_progress(screen, "saving", 1 << 30) as progress:
        progress.add_to_total(1 << 30)
        for _ in range(3):
            progress.advance(128 << 20)
    expected = "" if is_quiet else "saving: 256.0M of 2.0G, 16.0M/s, 0:01:52 remaining\n"
    assert capsys.readouterr() == ("", expected)
