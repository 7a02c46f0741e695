"""The tools send passwords only to verified servers, and never print them."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import trustme

from clustrio.tools.local.ports import reserve_port

from ..support.admin_commands import Result, environment
from ..support.forked import run_command
from ..support.proxies import running_proxy
from ..support.raw import RawClient, simple
from ..support.servers import ServerProcess, client_of, start_clustrio
from ..support.waiting import wait_for

pytestmark = pytest.mark.slow

_PASSWORD = "hunter2"


def _run(command: str, **extra_environment: str) -> Result:
    variables = environment({"REDISCLI_AUTH": _PASSWORD, **extra_environment})
    return Result(*run_command(command.split(), variables, "", 30))


@contextmanager
def _node_with_certificate_for(
    name: str, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[tuple[ServerProcess, int]]:
    """Start a node with a certificate for `name` from a system-trusted CA, and yield it with its
    TLS port.
    """
    authority = trustme.CA()
    identity = str(directory / "node.pem")
    authority.cert_pem.write_to_path(directory / "ca.pem")
    monkeypatch.setenv("SSL_CERT_FILE", str(directory / "ca.pem"))
    authority.issue_cert(name).private_key_and_cert_chain_pem.write_to_path(identity)
    reserved = reserve_port()
    options = (
        f"--tls-cert-file {identity} --tls-key-file {identity} --tls-port {reserved.port} "
        "--tls-auth-clients no --cluster-enabled yes --cluster-announce-ip 127.0.0.1"
    )
    try:
        with start_clustrio(*options.split()) as server:
            with client_of(server) as client:
                client.call("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
                wait_for(lambda: b"cluster_state:ok" in client.call("CLUSTER", "INFO").text)
                client.call("CONFIG", "SET", "requirepass", _PASSWORD)
            yield server, reserved.port
    finally:
        reserved.release()


def test_cli_reads_user_and_password_file_from_environment(tmp_path: Path) -> None:
    path = tmp_path / "password"
    variables = {"CLUSTRIO_USER": "app", "CLUSTRIO_PASSWORD_FILE": str(path)}
    with start_clustrio("--user", "app", "on", ">first one", "+@all") as server:
        command = f"cli -p {server.port} ACL WHOAMI"
        assert "cannot read CLUSTRIO_PASSWORD_FILE" in _run(command, **variables).err
        path.write_text("\n")
        assert "is empty" in _run(command, **variables).err
        path.write_text("\nfirst one\r\nsecond\n")
        assert _run(command, **variables).out == "app\n"


_COMMANDS = (
    "cluster info --tls localhost:{}",
    "cluster info rediss://localhost:{}",
    "cluster call rediss://localhost:{} PING",
    "cli --tls -h localhost -p {} PING",
    "browse --print rediss://localhost:{}",
)


def test_tools_reject_certificate_for_another_hostname(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with _node_with_certificate_for("attacker.example", tmp_path, monkeypatch) as (server, port):
        for command in (
            *_COMMANDS,
            "cluster info --tls 127.0.0.1:{}",
            "proxy --port 0 --tls localhost:{}",
        ):
            result = _run(command.format(port)).assert_exit_code(1)
            assert "mismatch" in result.out + result.err, command
        with client_of(server) as client:
            client.call("AUTH", _PASSWORD)
            assert b"cmdstat_auth:calls=1," in client.call("INFO", "commandstats").text
        for option in ("--sni attacker.example", f"--cacert {tmp_path}/ca.pem", "--insecure"):
            _run(f"cli --tls -h localhost -p {port} {option} PING").assert_exit_code()


def test_tools_verify_given_hostname_when_node_announces_ip_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with _node_with_certificate_for("localhost", tmp_path, monkeypatch) as (_, port):
        for command in _COMMANDS:
            _run(command.format(port)).assert_exit_code()
        with (
            running_proxy("--tls", "--pass", _PASSWORD, f"localhost:{port}") as proxy_port,
            RawClient("127.0.0.1", proxy_port) as client,
        ):
            client.call("AUTH", _PASSWORD)
            assert client.call("SET", "key", "value") == simple("OK")


def test_tools_never_use_plaintext_for_tls_url(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with _node_with_certificate_for("attacker.example", tmp_path, monkeypatch) as (server, port):
        address = f"localhost:{port}"
        seed = f"127.0.0.1:{server.port}"
        results = {
            "cli": _run(f"cli -u valkeys://{address} PING"),
            "REDIS_URL": _run("cluster info", REDIS_URL=f"valkeys://:{_PASSWORD}@{address}"),
            "import": _run(f"cluster import {seed} --from rediss://{address} --from-pass x"),
        }
        assert [name for name, each in results.items() if "mismatch" not in each.err] == []
        assert "--tls" in _run(f"meet {seed} rediss://{address}").assert_exit_code(2).err


@pytest.mark.parametrize(
    "command",
    [
        f"cluster check redis://:{_PASSWORD}@host:1x",
        f"cluster check user:{_PASSWORD}@host:1x",
        f"cluster backup redis://:{_PASSWORD}@host:1",
        f"cluster set-timeout redis://:{_PASSWORD}@host:1",
        f"proxy redis://user:{_PASSWORD}@host:1x",
    ],
)
def test_tool_errors_redact_password_in_url(command: str) -> None:
    result = _run(command).assert_exit_code(2)
    assert "***@host:1" in result.err
    assert _PASSWORD not in result.out + result.err
