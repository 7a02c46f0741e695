"""`clustrio cli` on a real cluster: redirects, transactions, subscriptions, the prompt."""

import io
import json
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
import trustme
from prompt_toolkit.application import create_app_session
from prompt_toolkit.input import create_pipe_input
from prompt_toolkit.output import DummyOutput

from clustrio import Server
from clustrio.node.platforms import USES_LINUX_FEATURES
from clustrio.slots.address import Address
from clustrio.slots.hashing import key_slot
from clustrio.tools.admin.connection import ConnectionOptions
from clustrio.tools.cli import connection
from clustrio.tools.cli.cli import main
from clustrio.tools.cli.connection import ClusterConnection
from clustrio.tools.cli.session import Shell
from clustrio.tools.common import wire
from clustrio.tools.dev.server_process import CLUSTRIO_SERVER_COMMAND, ServerProcess
from clustrio.tools.local.cluster import LocalCluster, without_relay
from clustrio.tools.local.ports import reserve_port

from ...support.platforms import is_readable
from ...support.waiting import LONG_NODE_TIMEOUT_MS

pytestmark = pytest.mark.slow

DEBUG_PROTOCOL_TYPES = "string integer double null array set map verbatim true false"
#: In a cluster with two shards, these keys belong to different nodes.
FIRST_SHARD_KEY = "b"
SECOND_SHARD_KEY = "a"


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with without_relay(LocalCluster(2, 0, node_timeout_ms=LONG_NODE_TIMEOUT_MS, seed=1)) as cluster:
        assert key_slot(FIRST_SHARD_KEY.encode()) < 8192 <= key_slot(SECOND_SHARD_KEY.encode())
        yield cluster


class CliRunner:
    """Runs `clustrio cli` in this process, connected to the first node."""

    def __init__(self, cluster: LocalCluster, capture: pytest.CaptureFixture[str]) -> None:
        self.port = str(cluster.nodes[0].port)
        self._capture = capture

    def __call__(self, *args: str, code: int = 0) -> str:
        assert main(["-p", self.port, *args]) == code
        return self._capture.readouterr().out


@pytest.fixture
def run_cli(cluster: LocalCluster, capfd: pytest.CaptureFixture[str]) -> CliRunner:
    cluster.reset()
    return CliRunner(cluster, capfd)


def test_cli_follows_moved_redirect_unless_stay_is_given(run_cli: CliRunner) -> None:
    assert run_cli("SET", SECOND_SHARD_KEY, "1") == "OK\n"
    assert run_cli("GET", SECOND_SHARD_KEY) == "1\n"
    assert run_cli("--no-raw", "GET", SECOND_SHARD_KEY) == '"1"\n'
    assert run_cli("--json", "GET", SECOND_SHARD_KEY) == '"1"\n'
    assert run_cli("--no-redirects", "GET", SECOND_SHARD_KEY, code=1).startswith("MOVED ")


@pytest.mark.parametrize("code", ["MOVED", "ASK"])
def test_cli_follows_real_redirect_of_script_but_not_one_that_it_made_up(
    run_cli: CliRunner, code: str
) -> None:
    script = "redis.call('INCR', KEYS[1]) return {err = ARGV[1]}"
    with socket.create_server(("127.0.0.1", 0)) as outsider:
        redirect = f"{code} 1 127.0.0.1:{outsider.getsockname()[1]}"
        assert run_cli("EVAL", script, "1", SECOND_SHARD_KEY, redirect, code=1) == f"{redirect}\n"
        assert not is_readable(outsider.fileno())
    assert run_cli("GET", SECOND_SHARD_KEY) == "1\n"


def test_cli_escapes_control_characters_in_status_and_text_replies(run_cli: CliRunner) -> None:
    title = "\x1b]0;title\x07"
    run_cli("EVAL", "return {err = ARGV[1]}", "0", f"{title} x", code=1)
    for args in (("INFO", "errorstats"), ("EVAL", "return {ok = ARGV[1]}", "0", title)):
        assert r"\x1b]0;title\x07" in run_cli("--no-raw", *args)


def test_cli_prints_crossslot_hint_to_stderr_without_terminal(
    run_cli: CliRunner, capfd: pytest.CaptureFixture[str]
) -> None:
    assert main(["-p", run_cli.port, "MSET", FIRST_SHARD_KEY, "1", SECOND_SHARD_KEY, "2"]) == 1
    printed = capfd.readouterr()
    assert printed.out.startswith("CROSSSLOT ")
    assert "hash tag" in printed.err
    assert "hash tag" not in printed.out


@pytest.mark.parametrize("no_color", ["", "1"])
def test_cli_dims_notes_in_a_terminal_unless_no_color_is_set(
    run_cli: CliRunner,
    capfd: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    no_color: str,
) -> None:
    def press_ctrl_c(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setenv("NO_COLOR", no_color)
    for stream in (sys.stdout, sys.stderr):
        monkeypatch.setattr(stream, "isatty", lambda: True)
    assert main(["-p", run_cli.port, "GET", SECOND_SHARD_KEY]) == 0
    assert main(["-p", run_cli.port, "MSET", FIRST_SHARD_KEY, "1", SECOND_SHARD_KEY, "2"]) == 1
    monkeypatch.setattr(Shell, "_print", press_ctrl_c)
    assert main(["-p", run_cli.port, "SUBSCRIBE", "news"]) == 0
    lines = "".join(capfd.readouterr()).splitlines()
    for text in ("-> ", "hash tag", "listening to"):
        (line,) = (each for each in lines if text in each)
        assert ("\x1b" in line) == (not no_color)


def test_cli_only_suggests_a_command_for_a_typo(capfd: pytest.CaptureFixture[str]) -> None:
    with Server(options={"emulate": "redis-6.2"}) as server:
        assert main(["-p", str(server.port), "gte", "key"]) == 1
        assert "Did you mean 'GET'?" in capfd.readouterr().err
        assert main(["-p", str(server.port), "expiretime", "key"]) == 1
        assert not capfd.readouterr().err


@pytest.mark.parametrize("forwards", ["no", "yes"])
def test_cli_keyspace_commands_cover_all_shards_or_warn(
    capfd: pytest.CaptureFixture[str], forwards: str
) -> None:
    with without_relay(
        LocalCluster(
            2, 0, node_timeout_ms=LONG_NODE_TIMEOUT_MS, options={"cluster-forward": forwards}
        )
    ) as cluster:
        shell = CliRunner(cluster, capfd)
        for key in (FIRST_SHARD_KEY, SECOND_SHARD_KEY, "other"):
            shell("SET", key, "1")
        assert shell("DBSIZE") == shell("-3", "DBSIZE") == "3\n"
        assert sorted(shell("KEYS", "?").split()) == ["a", "b"]
        assert sorted(shell("--scan", "--count", "1").split()) == ["a", "b", "other"]
        assert shell("--json", "--scan", "--pattern", "a") == '"a"\n'
        assert "wrong number" in shell("KEYS", code=1)
        for args in (["SCAN", "0"], ["--no-redirects", "DBSIZE"], ["FLUSHALL"]):
            assert main(["-p", shell.port, *args]) == 0
            assert ("only 1 of 2 shards" in capfd.readouterr().err) == (forwards == "no")
        cluster.nodes[1].kill()
        assert shell("DBSIZE", code=1) == ""


def test_cli_commands_piped_to_stdin_share_one_connection(
    run_cli: CliRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    lines = f"MULTI\nSET {SECOND_SHARD_KEY} '1 2'\nEXEC\n\nGET {SECOND_SHARD_KEY}\n"
    monkeypatch.setattr(sys, "stdin", io.StringIO(lines))
    assert run_cli("--no-raw") == 'OK\nQUEUED\n1) OK\n"1 2"\n'


def test_cli_pins_transaction_to_node_of_its_first_key(
    run_cli: CliRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    lines = (
        f"MULTI\nSET {SECOND_SHARD_KEY} 1\nSET {FIRST_SHARD_KEY} 1\nEXEC\nSET {FIRST_SHARD_KEY} 2\n"
    )
    monkeypatch.setattr(sys, "stdin", io.StringIO(lines))
    replies = run_cli("--no-raw", code=1).splitlines()
    assert replies[:2] == ["OK", "QUEUED"]
    assert replies[2].startswith("(error) MOVED")
    assert replies[3].startswith("(error) EXECABORT")
    assert replies[4] == "OK"


def test_cli_does_not_treat_a_queued_command_as_executed(
    run_cli: CliRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    lines = f"MULTI\nSELECT x\nSELECT 5\nEXEC\nSET {SECOND_SHARD_KEY} 1\nSET {FIRST_SHARD_KEY} 1\n"
    monkeypatch.setattr(sys, "stdin", io.StringIO(lines))
    assert run_cli("--no-raw").splitlines()[-2:] == ["OK", "OK"]


def test_cli_explain_shows_slot_owner_type_and_ttl_of_key(
    run_cli: CliRunner, cluster: LocalCluster
) -> None:
    run_cli("SET", SECOND_SHARD_KEY, "hello", "EX", "100")
    report = json.loads(run_cli("--json", "explain", SECOND_SHARD_KEY))
    assert report["slot"] == key_slot(SECOND_SHARD_KEY.encode())
    assert report["primary"] == cluster.nodes[1].address
    assert report["type"] == "string"
    assert 0 < report["expires_in_s"] <= 100
    assert report["hash_tag"] is None
    text = run_cli("explain", "{tag}:1")
    assert "'tag'" in text
    assert "does not exist" in text


def test_cli_explain_shows_shards_and_query_plan_of_ft_search(
    run_cli: CliRunner, cluster: LocalCluster
) -> None:
    assert "(error) " in run_cli("explain", "FT.SEARCH", "none", "*", code=1)
    assert "INDEX QUERY" in run_cli("explain", "FT.SEARCH", "none", code=1)
    run_cli("FT.CREATE", "i", "PREFIX", "1", "explained:", "SCHEMA", "t", "TEXT", "NOSTEM")
    primaries = sorted(node.address for node in cluster.nodes)
    assert json.loads(run_cli("--json", "explain", "ft.search", "i", "@t:red")) == {
        "node": cluster.nodes[0].address,
        "shards": [{"primary": each, "slots": 8192} for each in primaries],
        "plan": "@t:red\n",
    }
    assert run_cli("explain", "FT.SEARCH", "i", "@t:red @t:shoe").splitlines() == [
        f"node      {cluster.nodes[0].address} queries 2 shards and merges the top results",
        *(f"shard     {each} searches 8,192 slots" for each in primaries),
        "plan      INTERSECT {",
        "            @t:red",
        "            @t:shoe",
        "          }",
    ]
    run_cli("FT.DROPINDEX", "i")


def test_cli_suggests_clustrio_up_when_connection_fails(capfd: pytest.CaptureFixture[str]) -> None:
    assert main(["-p", "1", "PING"]) == 1
    assert "clustrio up" in capfd.readouterr().err


#: Simulates Ctrl-C when its input ends. As on Windows, this doesn't interrupt system calls.
INTERRUPTIBLE_CLI_SCRIPT = """
import _thread, os, signal, sys, threading
from clustrio.tools.cli.cli import main
signal.signal(signal.SIGINT, signal.default_int_handler)
threading.Thread(target=lambda: (os.read(0, 1), _thread.interrupt_main()), daemon=True).start()
sys.exit(main(sys.argv[1:]))
"""


@pytest.mark.parametrize("words", [["SUBSCRIBE", "news"], ["MONITOR"]])
def test_cli_streams_subscribe_and_monitor_output_until_ctrl_c(
    cluster: LocalCluster, words: list[str]
) -> None:
    node = cluster.nodes[0]
    process = subprocess.Popen(
        [sys.executable, "-c", INTERRUPTIBLE_CLI_SCRIPT, "-p", str(node.port), *words],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert process.stdin is not None
    assert process.stdout is not None
    with process.stdout as lines:
        assert next(lines) in ("subscribe\n", "OK\n")
        node.call("PUBLISH", "news", "hello")
        assert any("hello" in line for line in lines)
        process.stdin.close()
        assert process.wait(30) == 0


def test_cli_pipes_binary_data_unchanged_and_exits_quietly_on_broken_pipe(
    cluster: LocalCluster,
) -> None:
    command = [sys.executable, "-m", "clustrio", "cli", "-p", str(cluster.nodes[0].port)]
    value = "é●".encode() + b"\xff\x1a"
    lines = b'\xef\xbb\xbfSET piped "%b\\n"\r\nGET piped\r\n' % value
    assert subprocess.check_output(command, input=lines) == b"OK\n%b\n\n" % value
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as pipe:
        done = subprocess.run([*command, "GET", "piped"], stdout=pipe, stderr=subprocess.PIPE)
    assert (done.returncode, done.stderr) == (1, b"")


def test_cli_interactive_prompt_continues_after_syntax_error(
    cluster: LocalCluster,
    capfd: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: os.PathLike[str],
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(sys.stdin, "isatty", lambda: True, raising=False)
    typed = f'GET "x\rSET {SECOND_SHARD_KEY} 1\rget {SECOND_SHARD_KEY}\rquit\r'
    with create_pipe_input() as keys, create_app_session(input=keys, output=DummyOutput()):
        keys.send_text(typed)
        assert main(["-p", str(cluster.nodes[0].port), "--no-raw"]) == 0
    shown = capfd.readouterr().out
    assert "(error) unbalanced quotes" in shown
    assert '"1"' in shown


def test_cli_waits_for_dead_node_and_retries_command(cluster: LocalCluster) -> None:
    """The node that serves the key's slot is down for a moment."""
    first, second = cluster.nodes
    messages: list[str] = []

    def say(text: str) -> None:
        messages.append(text)
        if "waiting" in text:
            second.restart()

    client = ClusterConnection(Address(first.host, first.port), ConnectionOptions(), notify=say)
    assert client.call_on_own_behalf("SET", FIRST_SHARD_KEY, "1").text == b"OK"
    second.kill()
    try:
        assert client.call_on_own_behalf("SET", SECOND_SHARD_KEY, "1").text == b"OK"
    finally:
        if not second.is_running:
            second.restart()
        client.close()
    assert messages[0] == f"{second.address} is not responding; waiting for a replica to take over"
    assert messages[-1].endswith(f"is served by {second.address}")


@pytest.mark.parametrize("is_redirected", [True, False], ids=["redirect", "prompt"])
@pytest.mark.parametrize("fault", ["dead machine", "paused process"])
def test_cli_names_the_silent_node_that_it_waits_for(
    monkeypatch: pytest.MonkeyPatch, fault: str, is_redirected: bool
) -> None:
    monkeypatch.setattr(connection, "_WAIT_NOTICE_AFTER_S", 0.2)
    with LocalCluster(2, 0, node_timeout_ms=LONG_NODE_TIMEOUT_MS) as cluster:
        first, silent = cluster.nodes

        def say(text: str) -> None:
            if "waiting" in text and silent.address in text:
                cluster.heal()

        start = first if is_redirected else silent
        options = ConnectionOptions(timeout_s=1)
        client = ClusterConnection(Address(start.host, start.port), options, notify=say)
        with closing(client):
            client.connect()
            if fault == "dead machine":
                cluster.isolate(silent, clients=True)
            else:
                cluster.pause(silent)
            assert client.call_on_own_behalf("SET", SECOND_SHARD_KEY, "1").text == b"OK"


@pytest.mark.skipif(not USES_LINUX_FEATURES, reason="needs dropped packets")
def test_cli_stops_listening_once_the_machine_is_dead(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wire, "_KEEPALIVE_S", 1)
    with Server() as server:
        client = ClusterConnection(Address(server.host, server.port), ConnectionOptions())
        with closing(client):
            client.call_on_own_behalf("SUBSCRIBE", "news")
            server.isolate()
            with pytest.raises(TimeoutError):
                client.read()


def test_cli_restores_resp3_after_reconnecting(cluster: LocalCluster) -> None:
    node = cluster.nodes[0]
    client = ClusterConnection(Address(node.host, node.port), ConnectionOptions())
    assert client.call_on_own_behalf("HELLO", 3).type_byte == b"%"
    client.close()
    assert client.call_on_own_behalf("CONFIG", "GET", "port").type_byte == b"%"
    client.close()


@pytest.mark.redis_server
def test_cli_formats_resp3_types_like_redis_cli(run_cli: CliRunner) -> None:
    if shutil.which("redis-cli") is None:
        pytest.skip("redis-cli is not installed")
    # redis-cli 7.0 cannot show big numbers.
    for kind in DEBUG_PROTOCOL_TYPES.split():
        for form in (["--no-raw"], ["--raw"]):
            args = ["-3", *form, "DEBUG", "PROTOCOL", kind]
            theirs = subprocess.run(
                ["redis-cli", "-p", run_cli.port, *args], capture_output=True, text=True, check=True
            )
            assert (kind, form, run_cli(*args)) == (kind, form, theirs.stdout)


def test_cli_supports_tls_and_acl_authentication(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    authority = trustme.CA()
    certificate = authority.issue_cert("127.0.0.1")
    files = {name: str(tmp_path / name) for name in ("ca", "cert", "key")}
    authority.cert_pem.write_to_path(files["ca"])
    certificate.cert_chain_pems[0].write_to_path(files["cert"])
    certificate.private_key_pem.write_to_path(files["key"])
    reserved = reserve_port()
    port = str(reserved.port)
    options = {
        "tls-port": port,
        "tls-cert-file": files["cert"],
        "tls-key-file": files["key"],
        "tls-ca-cert-file": files["ca"],
        "tls-auth-clients": "no",
    }
    args = [arg for name, value in options.items() for arg in (f"--{name}", value)]
    trusted = ["-p", port, "--tls", "--cacert", files["ca"]]
    try:
        with ServerProcess(CLUSTRIO_SERVER_COMMAND, args):
            assert main([*trusted, "ACL", "SETUSER", "ann", "on", ">secret", "+@all", "~*"]) == 0
            assert main([*trusted, "--user", "ann", "-a", "secret", "ACL", "WHOAMI"]) == 0
            assert capfd.readouterr().out == "OK\nann\n"
            assert main([*trusted, "--user", "ann", "-a", "wrong", "PING"]) == 1
            assert "WRONGPASS" in capfd.readouterr().err
            assert main(["-p", port, "--tls", "PING"]) == 1
            assert "certificate" in capfd.readouterr().err
    finally:
        reserved.release()


def test_cli_shutdown_succeeds_when_node_closes_connection(
    capfd: pytest.CaptureFixture[str],
) -> None:
    with ServerProcess(CLUSTRIO_SERVER_COMMAND, []) as server:
        shutdown = ["-p", str(server.port), "SHUTDOWN"]
        assert main([*shutdown, "NONSENSE"]) == 1
        capfd.readouterr()
        assert main([*shutdown, "NOSAVE"]) == 0
        assert capfd.readouterr() == ("", "")


def test_cli_shutdown_fails_if_peer_closes_connection_right_after_accept() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        pool.submit(lambda: listener.accept()[0].close())
        assert main(["-p", str(listener.getsockname()[1]), "SHUTDOWN"]) == 1
