"""The first command of a built-in module imports its code, which can take seconds."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from clustrio import LocalCluster, NodeStartError, Server
from clustrio.tools.local.cluster import without_relay

from ..support.waiting import wait_for

pytestmark = pytest.mark.slow

#: An extension that blocks the import until a file appears.
_SLOW_IMPORT_EXTENSION = """
import os, sys, time

class Finder:
    def find_spec(self, name, path, target=None):
        if name == "clustrio.node.modules.topk":
            open({began!r}, "w").close()
            while not os.path.exists({go_on!r}):
                time.sleep(0.01)

sys.modules.pop("clustrio.node.modules.topk", None)
sys.meta_path.insert(0, Finder())
"""


@pytest.mark.nightly
def test_node_keeps_gossiping_during_slow_module_import(tmp_path: Path) -> None:
    began, go_on, extension = (tmp_path / name for name in ("began", "go on", "slow.py"))
    extension.write_text(_SLOW_IMPORT_EXTENSION.format(began=str(began), go_on=str(go_on)))
    options = {"extension": str(extension)}
    with (
        without_relay(LocalCluster(2, 0, mode="processes", options=options)) as cluster,
        ThreadPoolExecutor() as pool,
    ):
        busy, other = cluster.nodes

        def heard() -> int:
            return int(other.cluster_info()["cluster_stats_messages_received"])

        reply = pool.submit(busy.call, "TOPK.RESERVE", "b", 3)
        try:
            wait_for(began.exists)
            before = heard()
            wait_for(lambda: heard() >= before + 4)
        finally:
            go_on.touch()
        assert reply.result() in (b"OK", "OK")


_PRELOAD_SCRIPT = """
import sys, clustrio

clustrio.Server().start().close()
assert "clustrio.node.modules.search" not in sys.modules
with clustrio.Server(options={"extension": "+search"}) as server:
    client = server.client(socket_timeout=60)
    client.ping()
    before = {*sys.modules}
    client.execute_command("FT.CREATE", "i", "SCHEMA", "a", "TEXT")
    client.hset("k", "a", "apple")
    assert "'k'" in repr(client.execute_command("FT.SEARCH", "i", "apple"))
    print(*(name for name in {*sys.modules} - before if name.startswith("clustrio")))
"""


def test_extension_directive_preloads_builtin_module() -> None:
    result = subprocess.run(
        [sys.executable, "-c", _PRELOAD_SCRIPT], capture_output=True, text=True, check=False
    )
    assert (result.returncode, result.stdout.split()) == (0, []), result.stderr
    with pytest.raises(NodeStartError, match=r"no built-in module 'find'; available: .*search"):
        Server(options={"extension": "+find"}).start()
