"""Setup for all tests of the pytest plugin."""

import pytest


@pytest.fixture(autouse=True)
def _keep_imported_modules(monkeypatch: pytest.MonkeyPatch) -> None:
    """Stop `pytester` from unloading the modules that a test has imported.

    If a test starts the first server of this process, the next server would otherwise import the
    commands again, and fail because they are declared twice.
    """
    monkeypatch.setattr("_pytest.pytester.SysModulesSnapshot.restore", lambda _: None)
