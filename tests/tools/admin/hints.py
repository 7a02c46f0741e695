"""Run the admin CLI in this process, and follow its hints."""

import io
import re

import pytest

from clustrio.node.platforms import shell
from clustrio.tools.__main__ import main
from clustrio.tools.local.cluster import LocalCluster, without_relay
from clustrio.tools.local.node import Node
from clustrio.tools.local.shape import NO_FAST_FAILOVER

from ...support.admin_commands import Result

HINT_COMMAND_PATTERN = re.compile(r": clustrio ((?:cluster|cli) .*)")
#: Long enough that no node is suspected, and short enough that `check` gives no advice on it.
_NODE_TIMEOUT_MS = 9000


class AlwaysYesStdin(io.StringIO):
    """A terminal at which the user confirms everything."""

    def isatty(self) -> bool:
        return True

    def readline(self, size: int = -1, /) -> str:  # type: ignore[override]
        return "yes\n"


class HintRunner:
    """Runs commands in this process, and follows their hints."""

    def __init__(self, capsys: pytest.CaptureFixture[str]) -> None:
        self._capsys = capsys

    def run(self, *args: object) -> Result:
        return self._main(["cluster", *map(str, args)])

    def follow(self, result: Result, new: Node | None = None) -> Result:
        """Run the last command that a result suggests, which must succeed."""
        return self.run_line(
            HINT_COMMAND_PATTERN.findall(result.out + result.err)[-1], new
        ).assert_exit_code()

    def run_line(self, line: str, new: Node | None = None) -> Result:
        return self._main(shell.split(line.replace("NEW_HOST:PORT", new.address) if new else line))

    def _main(self, args: list[str]) -> Result:
        return Result(main(args), *self._capsys.readouterr())


def make_cluster(primaries: int, replicas: int = 0, *, formed: bool = True) -> LocalCluster:
    return without_relay(
        LocalCluster(
            primaries,
            replicas,
            mode="processes",
            formed=formed,
            node_timeout_ms=_NODE_TIMEOUT_MS,
            like_redis=False,
            options=NO_FAST_FAILOVER,
        )
    )
