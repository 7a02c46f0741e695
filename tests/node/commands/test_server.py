"""SHUTDOWN, saving, ROLE, MODULE and LOLWUT."""

import pytest

from ...support.memory_node import START_MS, Failure, MemoryNode

SHUTDOWN_FAILED = Failure("ERR Errors trying to SHUTDOWN. Check logs.")


@pytest.mark.parametrize("words", [(), ("NOSAVE",), ("nosave", "now", "Force"), ("NOW",)])
def test_shutdown_stops_process_without_replying(words: tuple[str, ...]) -> None:
    node = MemoryNode()
    codes: list[int] = []
    node.process.stop = codes.append
    assert node.send_undecoded(["SHUTDOWN", *words]) == b""
    assert codes == [0]
    assert node.session.closes_after_reply


def test_commands_pipelined_after_shutdown_are_not_executed() -> None:
    node = MemoryNode()
    node.process.stop = lambda code: None
    assert node.send_undecoded(["SHUTDOWN"], ["SET", "a", "b"]) == b""
    assert node.machine.keyspace.database(0).key_count() == 0


@pytest.mark.parametrize(
    ("words", "refusal"),
    [
        (("SAVE",), SHUTDOWN_FAILED),
        (("SAVE", "NOW"), SHUTDOWN_FAILED),
        (("ABORT",), Failure("ERR No shutdown in progress.")),
        (("ABORT", "NOW"), Failure("ERR syntax error")),
        (("SAVE", "NOSAVE"), Failure("ERR syntax error")),
        (("LATER",), Failure("ERR syntax error")),
    ],
)
def test_failed_or_invalid_shutdown_returns_error_and_keeps_running(
    words: tuple[str, ...], refusal: Failure
) -> None:
    node = MemoryNode()
    codes: list[int] = []
    node.process.stop = codes.append
    assert node.call("SHUTDOWN", *words) == refusal
    assert codes == []
    assert not node.session.closes_after_reply


@pytest.mark.parametrize("words", ["SAVE", "BGSAVE", "BGSAVE SCHEDULE"])
def test_save_and_bgsave_fail_on_node_without_storage(words: str) -> None:
    assert MemoryNode().call(*words.split()) == Failure("ERR")


def test_lastsave_returns_startup_time_before_first_save() -> None:
    node = MemoryNode()
    node.advance(100_000)
    assert node.call("LASTSAVE") == START_MS // 1000


def test_role_of_lone_primary_reports_master_with_no_replicas() -> None:
    assert MemoryNode().call("ROLE") == [b"master", 0, []]


@pytest.mark.parametrize("container", ["CONFIG", "MEMORY", "SLOWLOG", "LATENCY", "MODULE", "DEBUG"])
def test_help_names_every_subcommand(container: str) -> None:
    node = MemoryNode(enable_debug_command="yes")
    lines = node.call(container, "HELP")
    assert lines[0] == f"{container} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"
    names = {line.split()[0] for line in lines[1::2]}
    assert "HELP" in names
    assert all(line.startswith("    ") for line in lines[2::2])
    for command in node.machine.gate.commands_by_original_name[
        container.encode()
    ].subcommands.values():
        assert command.spec.name in names


def test_lolwut_shows_version_and_differs_on_each_call() -> None:
    node = MemoryNode()
    first, second = node.call("LOLWUT"), node.call("LOLWUT")
    assert first != second
    assert first.splitlines()[-1].startswith(b"Redis ver. 8.")


@pytest.mark.parametrize(
    ("words", "columns", "rows"),
    [(("VERSION", 5, 20, 3), 20, 3), ((8, 2), 8, 2), ((0, -1), 1, 1), (("x", "y"), 48, 9)],
)
def test_lolwut_output_has_requested_dimensions(
    words: tuple[str | int, ...], columns: int, rows: int
) -> None:
    lines = MemoryNode().call("LOLWUT", *words).decode().split("\n")[:-3]
    assert len(lines) == 2 * rows - 1
    assert max(map(len, lines)) <= columns + 2


def test_lolwut_caps_output_size_for_huge_dimensions() -> None:
    assert len(MemoryNode().call("LOLWUT", 2**62, 2**62)) < 3_000_000
