"""Regression tests for known CVEs in the hello messages of sentinels."""

import re
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import redis
from attrs import frozen

from clustrio.tools.local.ports import reserve_port
from clustrio.tools.local.sentinel import SENTINEL_COMMAND, SentinelNode, process_of

from ..support.raw import RawClient, integer, simple
from ..support.servers import start_clustrio
from ..support.waiting import wait_for
from .flaws import covers_cves

pytestmark = pytest.mark.slow

_GUIDE_PATH = Path(__file__).parents[2] / "docs/pages/operate/sentinel.md"
_CHANNEL = "__sentinel__:hello"


@frozen
class Deployment:
    """A primary and its sentinel, with the users from the guide."""

    primary_port: int
    sentinel_port: int
    config_path: Path


def _log_in(port: int, user: str = "default", password: str = "admin-password") -> RawClient:
    client = RawClient("127.0.0.1", port)
    assert client.call("AUTH", user, password) == simple("OK")
    return client


def _hello(host: str, port: int) -> str:
    return f"{host},{port},{'a' * 40},1,shop,{host},{port},1"


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    on_primary, on_sentinel = re.findall(r"^user app .*", _GUIDE_PATH.read_text("utf-8"), re.M)
    path = tmp_path_factory.mktemp("sentinel") / "sentinel.conf"
    with ExitStack() as stack:
        primary = stack.enter_context(start_clustrio(*f"--{on_primary}".split()))
        with RawClient("127.0.0.1", primary.port) as client:
            client.call("CONFIG", "SET", "requirepass", "admin-password")
        reserved = reserve_port()
        stack.callback(reserved.release)
        lines = (
            f"port {reserved.port}",
            "bind 127.0.0.1",
            "requirepass admin-password",
            on_sentinel,
            f"sentinel monitor shop 127.0.0.1 {primary.port} 1",
            "sentinel auth-pass shop admin-password",
        )
        path.write_text("\n".join(lines) + "\n")
        command = [*SENTINEL_COMMAND, str(path)]
        sentinel = SentinelNode("sentinel", reserved.port, path.parent, command)
        stack.callback(process_of(sentinel).kill)

        def is_listening() -> bool:
            with _log_in(primary.port) as admin:
                return admin.call("PUBSUB", "NUMSUB", _CHANNEL).items[1] == integer(1)

        wait_for(is_listening)
        yield Deployment(primary.port, reserved.port, path)


@covers_cves("2026-125944")
def test_application_with_acl_from_guide_cannot_forge_hello(deployment: Deployment) -> None:
    hello = _hello("127.0.0.1", 9)
    script = "return redis.call('PUBLISH', unpack(ARGV))"
    for port in (deployment.primary_port, deployment.sentinel_port):
        with _log_in(port, "app", "app-password") as app:
            assert app.call("PUBLISH", _CHANNEL, hello).text.startswith(b"NOPERM")
            assert app.call("EVAL", script, 0, _CHANNEL, hello).is_error
    login = {"username": "app", "password": "app-password"}
    sentinels = redis.Sentinel([("127.0.0.1", deployment.sentinel_port)], 0, login, **login)
    with sentinels.sentinels[0], sentinels.master_for("shop") as client:
        assert client.set("key", "value")


@covers_cves("2026-125945")
def test_hello_cannot_inject_lines_into_sentinel_configuration(deployment: Deployment) -> None:
    with _log_in(deployment.sentinel_port) as admin:
        assert admin.call("PUBLISH", _CHANNEL, _hello("a\nlogfile x\n", 9)) == integer(1)
        assert admin.call("SENTINEL", "FLUSHCONFIG") == simple("OK")
    assert "logfile x" not in deployment.config_path.read_text("utf-8")
