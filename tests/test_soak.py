"""`make soak` continues after a failure, prints the command that reproduces it, and stops at its
deadline.
"""

import pytest

from .soak import JOBS, arguments_of, soak


@pytest.mark.nightly
@pytest.mark.slow
def test_soak_reports_failed_job_with_command_to_reproduce_it(
    capsys: pytest.CaptureFixture[str],
) -> None:
    jobs = {
        "endless": "-c 'import time; print({seed}); time.sleep(600)'",
        # The seed is odd, so this job runs first.
        "bad": "-c 'print(\"it broke\"); raise SystemExit({seed})'",
    }
    assert soak(0.05, 7, jobs) == 1
    output = capsys.readouterr().out
    assert "seed 7: bad ... FAILED" in output
    assert "it broke" in output
    assert "python -c 'print(\"it broke\"); raise SystemExit(7)'" in output
    assert "endless ... time is up" in output
    assert "1 jobs ran, 1 failed" in output


@pytest.mark.nightly
@pytest.mark.slow
def test_soak_fails_if_no_job_finishes_before_deadline() -> None:
    with pytest.raises(SystemExit, match="No job finished"):
        soak(0.001, 7, {"endless": "-c 'import time; time.sleep(600)'"})


def test_soak_reports_seeds_that_failed_before_job_was_interrupted(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    failure = "seed 7003: UNSAFE at 900 ms: lost write"
    results = [(0, ""), (None, f"{failure}\n9 of 300 runs")]
    monkeypatch.setattr(f"{soak.__module__}.run_job", lambda *_: results.pop(0))
    assert soak(60, 7) == 1
    assert failure in capsys.readouterr().out


@pytest.mark.parametrize("name", JOBS)
def test_every_soak_job_receives_seed(name: str) -> None:
    # A job that runs consecutive seeds appends zeros, so that rounds don't overlap.
    assert "12345" in {each.rstrip("0") for each in arguments_of(JOBS[name], 12345)}
