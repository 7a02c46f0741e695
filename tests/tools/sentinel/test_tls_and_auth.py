"""TLS and passwords, both on connections to the servers and between the sentinels."""

from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
import trustme

from clustrio.tools.common.wire import CallError, LocalConnection
from clustrio.tools.dev.server_process import CLUSTRIO_SERVER_COMMAND
from clustrio.tools.local.ports import reserve_port
from clustrio.tools.local.sentinel import SENTINEL_COMMAND, SentinelNode, process_of

from ...support.waiting import wait_for

pytestmark = pytest.mark.slow


def query_sentinel(sentinel: SentinelNode, *args: str) -> list[dict[bytes, bytes]]:
    """Authenticate, run a SENTINEL subcommand, and return each row of the reply as a dict."""
    with closing(LocalConnection(sentinel.port, timeout_s=5.0)) as caller:
        caller.call("AUTH", "between-us")
        rows: Any = caller.call("SENTINEL", *args)
        return [dict(zip(row[::2], row[1::2], strict=True)) for row in rows]


def test_sentinels_monitor_and_discover_peers_with_tls_and_passwords(tmp_path: Path) -> None:
    authority = trustme.CA()
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    identity = tmp_path / "identity.pem"
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(identity)
    with ExitStack() as stack:

        def port() -> int:
            reserved = reserve_port()
            stack.callback(reserved.release)
            return reserved.port

        def start(name: str, command: tuple[str, ...], *lines: str) -> SentinelNode:
            directory = tmp_path / name
            directory.mkdir()
            tls = f"tls-cert-file {identity}\ntls-key-file {identity}\n"
            tls += f"tls-ca-cert-file {tmp_path / 'ca.pem'}\ntls-replication yes\n"
            plain = port()
            head = f"port {plain}\nbind 127.0.0.1\ndir {directory}\n"
            (directory / "conf").write_text(head + tls + "\n".join(lines) + "\n")
            node = SentinelNode(name, plain, directory, [*command, str(directory / "conf")])
            stack.callback(process_of(node).kill)
            return node

        tls_port = port()
        start("server", CLUSTRIO_SERVER_COMMAND, f"tls-port {tls_port}", "requirepass open-up")
        sentinels = [
            start(
                f"sentinel{number}",
                SENTINEL_COMMAND,
                f"tls-port {port()}",
                "requirepass between-us",
                f"sentinel monitor shop 127.0.0.1 {tls_port} 2",
                "sentinel auth-pass shop open-up",
            )
            for number in range(2)
        ]

        def all_know_each_other() -> bool:
            try:
                return all(
                    [each[b"flags"] for each in query_sentinel(sentinel, "MASTERS")] == [b"master"]
                    and [each[b"flags"] for each in query_sentinel(sentinel, "SENTINELS", "shop")]
                    == [b"sentinel"]
                    for sentinel in sentinels
                )
            except OSError, CallError:
                return False

        wait_for(all_know_each_other)
        with pytest.raises(CallError, match="NOAUTH"):
            sentinels[0].call("SENTINEL", "MASTERS")
