"""Secrets and key names stay private, and hostile data can't exhaust or control its readers."""

import stat
import tracemalloc
import webbrowser
import zlib
from pathlib import Path

import msgspec
import pytest

from clustrio.node.config import Config, ConfigFileError
from clustrio.tools.admin.failures import ReplyError
from clustrio.tools.admin.screen import CommandOutput, colorize_cell
from clustrio.tools.cache.connections.urls import settings_for_url
from clustrio.tools.cache.storage.entries import compress_payload, decompress_untrusted
from clustrio.tools.common import web

from ..support.memory_node import MemoryNode
from ..support.platforms import IS_WINDOWS
from ..support.raw import encode_command

_SECRET = "a-good-and-long-secret"


@pytest.mark.parametrize(
    "line",
    [f"cluster-secret {_SECRET} short", f"REQUIREPASS {_SECRET} x", f'masterauth "{_SECRET}'],
)
def test_configuration_errors_hide_secrets(line: str) -> None:
    with pytest.raises(ConfigFileError) as caught:
        Config().load(line)
    assert line.split(maxsplit=1)[0] in caught.value.fatal_message()
    assert _SECRET not in caught.value.fatal_message()


def test_cluster_secret_rejects_placeholder_value() -> None:
    with pytest.raises(ConfigFileError, match="placeholder"):
        Config().load("cluster-secret CHANGE-ME-TO-RANDOM-TEXT")


def test_invalid_cache_url_error_hides_password() -> None:
    with pytest.raises(ValueError, match=r"redis://\*\*\*@host/x"):
        settings_for_url(f"redis://:{_SECRET}@host/x")


def test_web_page_token_is_not_passed_on_browser_command_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened: list[str] = []
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setattr(web, "has_local_display", lambda *_, **__: True)
    monkeypatch.setattr(webbrowser, "open", opened.append)
    url = f"http://127.0.0.1:7080/#{_SECRET}"
    web.open_browser_if_possible(url)
    assert _SECRET not in opened[0]
    (file,) = tmp_path.iterdir()
    assert opened == [file.as_uri()]
    assert url in file.read_text()
    # Windows has no modes. The file inherits the permissions of the user's temporary directory.
    assert IS_WINDOWS or stat.S_IMODE(file.stat().st_mode) == 0o600


def test_admin_output_escapes_terminal_control_sequences(
    capsys: pytest.CaptureFixture[str],
) -> None:
    screen = CommandOutput(is_json=False)
    hostile = "ERR \x1b]0;title\x07\x1b[8m\x9b2J\rfine"
    screen.print_result(hostile)
    screen.print_progress(hostile)
    screen.show_waiting_status(hostile)
    screen.print_table(["a", "b"], [[hostile, colorize_cell(hostile, "red")]])
    screen.print_error("check", ReplyError("host:1", "PING", hostile, hostile))
    output = "".join(capsys.readouterr())
    assert not set(output) & set("\x1b\x07\x9b\r")
    assert output.count("\\x1b]0;title") == 7


def test_info_hotkeys_shows_only_keys_allowed_by_acl() -> None:
    node = MemoryNode()
    for key in (b"session:1", b"public:1") * 3:
        node.session.context.request_stats.hot_keys.add_samples(
            [encode_command([b"GET", key])], node.machine.gate.commands_by_name
        )
    assert b"session:1" in node.call("INFO", "hotkeys")
    node.call("ACL", "SETUSER", "monitor", "on", "nopass", "+info", "~public:*")
    node.call("AUTH", "monitor", "any")
    text = node.call("INFO", "hotkeys")
    assert b"public:1" in text
    assert b"session:1" not in text


@pytest.mark.parametrize("command", ["JSON.GET key", "JSON.MGET key", "JSON.RESP key"])
def test_json_replies_stop_at_client_output_buffer_limit(command: str) -> None:
    node = MemoryNode(client_output_buffer_limit="normal 16mb 0 0")
    node.call("JSON.SET", "key", "$", '{"a":["%s"]}' % ("x" * 600_000))
    path = "$[{}][{}]".format(",".join(["'a'"] * 17), ",".join("*" * 17))
    tracemalloc.start()
    try:
        reply = node.send_undecoded([*command.split(), path])
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 40 << 20
    assert b"see 'client-output-buffer-limit'" in reply


def test_cache_rejects_decompression_bomb() -> None:
    payload = msgspec.msgpack.encode([{}] * 1_000_000)
    bomb = msgspec.msgpack.encode(msgspec.msgpack.Ext(90, zlib.compress(payload)))
    with pytest.raises(msgspec.DecodeError, match="too long"):
        decompress_untrusted(bomb)
    assert decompress_untrusted(compress_payload(payload)) == payload
