"""An unexpected exception makes a save, a rewrite or a full sync fail, and the next one works."""

from pathlib import Path
from typing import NoReturn

import pytest
import trio

from clustrio.node.runtime.clients.containment import FATAL_BUGS_ENV_VAR

from ...support.trio_server import connect, running_server, send_and_receive
from ...support.waiting import wait_until

METADATA = "clustrio.node.runtime.persistence.snapshots.snapshot_metadata"
SNAPSHOT = "clustrio.node.persistence.snapshot_scheduler.Snapshot"
PSYNC = b"REPLCONF capa eof\r\nPSYNC ? -1\r\n"


def fail(*_: object, **__: object) -> NoReturn:
    raise ValueError("a planted bug")


@pytest.fixture(autouse=True)
def _contain_bugs_in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(FATAL_BUGS_ENV_VAR)
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("broken", [METADATA, SNAPSHOT], ids=["metadata", "snapshot"])
@pytest.mark.parametrize(
    ("setting", "request_bytes", "success"),
    [
        ("", b"BGSAVE\r\n", "Background saving terminated with success"),
        ("appendonly no", b"BGREWRITEAOF\r\n", "rewrite finished successfully"),
        ("appendonly yes", b"BGREWRITEAOF\r\n", "rewrite finished successfully"),
        ("repl-diskless-sync no", PSYNC, "Background saving terminated with success"),
        ("repl-diskless-sync-delay 0", PSYNC, "Diskless rdb transfer, done"),
    ],
    ids=["save", "rewrite-without-aof", "rewrite", "sync", "diskless-sync"],
)
async def test_background_job_that_raises_ends_and_can_be_repeated(
    tmp_path: Path, broken: str, setting: str, request_bytes: bytes, success: str
) -> None:
    def log() -> str:
        path = tmp_path / "log"
        return path.read_text("utf-8") if path.exists() else ""

    async with running_server(tmp_path, setting) as server:
        async with await connect(tmp_path) as client:
            assert await send_and_receive(client, b"SET key value\r\n", 5) == b"+OK\r\n"
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(broken, fail)
                await client.send_all(request_bytes)
                await wait_until(lambda: "a planted bug" in log())
                await wait_until(lambda: server.machine.persistence.background_save is None)
        assert success not in log()
        async with await connect(tmp_path) as client:
            await client.send_all(request_bytes)
            await wait_until(lambda: success in log())


async def test_foreground_save_that_raises_leaves_no_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running_server(tmp_path) as server:
        monkeypatch.setattr(METADATA, fail)
        assert not server.persistence.prepare_shutdown(save=True, force=False)
        assert not list(await trio.Path(tmp_path).glob("*.rdb"))
