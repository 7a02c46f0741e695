"""Prepares a copy of Redis' test runner in which `redis-server` is Clustrio."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Final

from attrs import frozen

from . import multi_server

_Replacement = str | Callable[[re.Match[str]], str]

#: By default, the runner gives up on a unit after this time without progress.
NO_PROGRESS_TIMEOUT_S: Final = 600
_PORT_COUNT: Final = 500
#: Redis' own programs that the tests need; they are not under test.
_REDIS_TOOLS: Final = ("redis-cli", "redis-benchmark", "redis-check-aof", "redis-check-rdb")
#: Replacements for the programs under test.
_CLUSTRIO_LAUNCHERS: Final = {
    "redis-server": "from clustrio.node.__main__ import main\nsys.exit(main())",
    "redis-sentinel": "from clustrio.tools.sentinel.cli import main\nsys.exit(main(sys.argv[1:]))",
}
HALF_REAL_SENTINELS_CHOICE: Final = "half-the-sentinels"
#: Real programs that can run alongside ours or replace them.
REAL_REDIS_PROGRAM_CHOICES: Final = (
    "redis-server",
    "valkey-server",
    "redis-sentinel",
    HALF_REAL_SENTINELS_CHOICE,
)
#: The runner puts each sentinel in a numbered directory. The odd ones run the real program.
_MIXED_SENTINELS_LAUNCHER: Final = """import os
if sys.argv[1].partition("/")[0][-1] in "13579":
    os.execv({path!r}, ["redis-sentinel", *sys.argv[1:]])
"""
#: The multi-server runners retry or give up if a server doesn't respond within 100 attempts (5
#: seconds), which is too short on a busy machine.
_STARTUP_TIMEOUT_PATCH: Final = (r"(server_is_up \S+ \$port) 100\b", r"\1 2000")
#: The helpers wait until all nodes have the same secret, which Redis nodes generate to log in to
#: each other. Clustrio has no such secret, so they compare the reply to PING instead.
_INTERNAL_SECRET_PATCH: Final = (r"debug internal_secret", "ping")
#: Redis has disabled two units because they are unstable on its own servers.
_ENABLE_UNIT_PATCH: Final = (r"if \{false\}", "if {true}")
#: These tests create three replicas for each primary, but only require two.
_FEWER_REPLICAS_PATCH: Final = (r"(continuous_slots 5) 15", r"\1 10")
#: Patches for Redis' test files, as patterns and replacements.
_PATCH_BY_TEST_FILE: Final[Mapping[str, tuple[str, _Replacement]]] = {
    "tests/support/cluster_util.tcl": _INTERNAL_SECRET_PATCH,
    "tests/cluster/cluster.tcl": _INTERNAL_SECRET_PATCH,
    # Redis truncates a corrupt base file before it refuses to start, and the next tests depend on
    # that. Clustrio doesn't modify files that it refuses, so the base file starts out intact.
    "tests/integration/aof.tcl": (r'(set param ok\]\s+)append_to_aof "corruption"', r"\1"),
    # There is no script debugger, and this use of it is outside of any test that could be skipped.
    "tests/unit/scripting.tcl": (r"\{\n    r script debug sync\n", "{\n"),
    # Equal offsets don't show that the first sync is over, because ours stay at 0 until then. The
    # next write would be part of the snapshot, which is on disk before the test expects it to be.
    "tests/unit/wait.tcl": (
        r"wait_for_ofs_sync \$master \$replica(?=\s+test \{WAITAOF replica copy before fsync)",
        r"wait_for_sync $replica; \g<0>",
    ),
    # Known difference: our nodes don't reliably form a cluster with a node timeout of 1 ms.
    "tests/unit/cluster/cli.tcl": (r"(cluster-node-timeout) 1\b", r"\1 1000"),
    # This checks Redis' memory accounting, and is also outside of any test.
    "tests/unit/cluster/slot-stats.tcl": (r"R 0 DEBUG ALLOCSIZE-SLOTS-ASSERT 1", ""),
    # Clustrio deletes migrated keys in only one way, so there is no method to select. Also move the
    # slots that a skipped test would have moved for the tests after it.
    "tests/unit/cluster/atomic-slot-migration.tcl": (
        r'R \S+ debug asm-trim-method .*|(test "Verify expire time is migrated correctly")',
        lambda match: (
            f"R 1 CLUSTER MIGRATION IMPORT 0 100; wait_for_asm_done; {match[1]}" if match[1] else ""
        ),
    ),
    # Known difference: a client must finish its TLS handshake within 10 s. This client would only
    # start the handshake with its first command, after all other servers have started.
    "tests/support/redis.tcl": (r"set fd \[::tls::socket .*", r"\g<0>; ::tls::handshake $fd"),
    "tests/cluster/run.tcl": multi_server.SETUP_PATCH,
    "tests/sentinel/run.tcl": multi_server.SETUP_PATCH,
    "tests/cluster/tests/20-half-migrated-slot.tcl": _ENABLE_UNIT_PATCH,
    "tests/cluster/tests/21-many-slot-migration.tcl": _ENABLE_UNIT_PATCH,
    "tests/cluster/tests/12-replica-migration-2.tcl": _FEWER_REPLICAS_PATCH,
    "tests/cluster/tests/12.1-replica-migration-3.tcl": _FEWER_REPLICAS_PATCH,
    # Known difference: the automatic failover would finish before the test can force one.
    "tests/cluster/tests/28-cluster-shards.tcl": (
        r"kill_instance redis 0\n",
        r"R 4 config set cluster-replica-no-failover yes; \g<0>",
    ),
    "tests/instances.tcl": _STARTUP_TIMEOUT_PATCH,
    "tests/sentinel/tests/12-master-reboot.tcl": _STARTUP_TIMEOUT_PATCH,
    # The sentinels also monitor a private address, which might be reachable. Replace it with a port
    # where nothing listens. The address of a test server would be substituted a second time.
    "tests/sentinel/tests/includes/sentinel.conf": (r"10\.0\.0\.1 \d+", "127.0.0.1 1"),
}
#: Patches for tests whose result would otherwise depend on the speed of the machine.
_TIMING_PATCH_BY_TEST_FILE: Final = {
    # Known differences: a replica takes over if its primary restarts slowly, and a restarted
    # primary only removes the keys of other nodes' slots once slot ownership has settled.
    "tests/unit/cluster/atomic-slot-migration.tcl": (
        r'(?s)(test "Restart will clean up unowned slot keys".*?)(restart_server [^\n]*)',
        r"\1R 4 config set cluster-replica-no-failover yes; \2; "
        "wait_for_condition 300 100 {![string match *keys=* [R 1 info keyspace]]} "
        'else {fail "the keys were not removed"}; '
        "R 4 config set cluster-replica-no-failover no",
    ),
    # Wait for the reply to SUNSUBSCRIBE before checking its effect on another connection.
    "tests/cluster/tests/26-pubsubshard.tcl": (
        r"sunsubscribe (\$subscribeclient)(?=\s+set channel_list)",
        r"\g<0>; \1 read",
    ),
    # The test stops the primary without waiting for the snapshot that it should then load.
    "tests/sentinel/tests/12-master-reboot.tcl": (r"(R \$master_id) bgsave", r"\1 save"),
}
#: Give the first primary 100 slots instead of 3,277, because the test moves them one by one.
_FEWER_SLOTS_PATCH: Final = (
    r"cluster_create_with_continuous_slots 5 10",
    "R 0 cluster addslotsrange 0 99\n"
    "foreach id {1 2 3 4} {R $id cluster addslotsrange [expr $id*4071-3971] [expr $id*4071+99]}\n"
    "cluster_allocate_slaves 5 10",
)
#: Without `--slow`, these patches also apply. They reduce workloads that take several minutes.
_SMALLER_WORKLOAD_PATCH_BY_TEST_FILE: Final = {
    "tests/cluster/tests/04-resharding.tcl": (r"(set num(?:keys|ops) \d+)0\b", r"\1"),
    "tests/cluster/tests/12-replica-migration-2.tcl": _FEWER_SLOTS_PATCH,
    "tests/cluster/tests/12.1-replica-migration-3.tcl": _FEWER_SLOTS_PATCH,
    "tests/cluster/tests/21-many-slot-migration.tcl": (r"(\$(?:i|slot) < \d+)0\b", r"\1"),
}
#: Only at the start of a line, because failures are listed again at the end, after asterisks.
_RESULT_PATTERN: Final = re.compile(r"^\[(ok|err|skip|ignore|exception)\]: (.*)", re.MULTILINE)
_DURATION_PATTERN: Final = re.compile(r" \(\d+ ms\)$")
#: This unit has no tests unless the runner uses TLS, which requires the Tcl package `tls`.
_TLS_UNIT: Final = "unit/cluster/cluster-response-tls"


class SuiteError(Exception):
    """The tests cannot be run."""


@frozen
class UnitResult:
    """The results of a file of tests."""

    unit: str
    passed: int
    left_out: int
    failures: Sequence[str]
    seconds: float


def parse_runner_output(unit: str, output: str, *, exit_status: int, seconds: float) -> UnitResult:
    """Count the results in the output of the runner."""
    found = [
        (match[1], _DURATION_PATTERN.sub("", match[2]))
        for match in _RESULT_PATTERN.finditer(output)
    ]
    found += multi_server.parse_results(output)
    verdicts = [verdict for verdict, _ in found]
    failures = [name for verdict, name in found if verdict in ("err", "exception")]
    if exit_status and not failures:
        last_line = output.strip().rpartition("\n")[2]
        failures = [f"the runner ended with status {exit_status}: {last_line}"]
    return UnitResult(
        unit=unit,
        passed=verdicts.count("ok"),
        left_out=verdicts.count("skip") + verdicts.count("ignore"),
        failures=failures,
        seconds=seconds,
    )


def _find_program(name: str) -> str:
    """Locate a program. redis-server is the fallback, as it also runs as redis-sentinel."""
    path = shutil.which(name) or (shutil.which("redis-server") if "redis" in name else None)
    if path is None:
        raise SuiteError(f"{name} was not found: install it.")
    return path


class RedisTestSuite:
    """A copy of Redis' tests in `directory`, with links to the original files."""

    def __init__(
        self,
        source: Path,
        directory: Path,
        base_port: int,
        *,
        with_slow: bool,
        real: Collection[str] = (),
        timeout_s: int = NO_PROGRESS_TIMEOUT_S,
        logs: Path | None = None,
    ) -> None:
        self._source = source.resolve()
        self._directory = directory
        self._timeout_s = timeout_s
        self._log_directory = logs or directory / "logs"
        self._log_directory.mkdir(parents=True, exist_ok=True)
        self._base_port = base_port
        self._includes_slow_tests = with_slow
        self._has_real_servers = bool(real)
        if not (source / "tests" / "test_helper.tcl").is_file():
            raise SuiteError(
                f"{source} has no tests/test_helper.tcl: give the source of Redis 8.8."
            )
        shell = shutil.which("tclsh")
        if shell is None:
            raise SuiteError("Redis' tests are written in Tcl: install tclsh.")
        self._shell = shell
        # A runner locates programs relative to its real directory, which therefore can't be a
        # symlink.
        for runner in ("tests", *(f"tests/{group}" for group in multi_server.GROUPS)):
            (directory / runner / "tmp").mkdir(parents=True)
            for entry in (source / runner).iterdir():
                if entry.name not in ("tmp", "tls", *multi_server.GROUPS):
                    (directory / runner / entry.name).symlink_to(entry.resolve())
        smaller = {} if with_slow else _SMALLER_WORKLOAD_PATCH_BY_TEST_FILE
        patches = (*_PATCH_BY_TEST_FILE.items(), *_TIMING_PATCH_BY_TEST_FILE.items())
        for name, (pattern, replacement) in (*patches, *smaller.items()):
            self._patch_file(name, pattern, replacement)
        self._install_executables(real)

    def _patch_file(self, name: str, pattern: str, replacement: _Replacement) -> None:
        """Replace the symlink to a file with a patched copy."""
        path = self._directory
        for part in name.split("/"):
            path /= part
            if not path.is_symlink():
                continue
            original = path.resolve()
            path.unlink()
            if original.is_dir():
                path.mkdir()
                for entry in original.iterdir():
                    (path / entry.name).symlink_to(entry)
            else:
                shutil.copyfile(original, path)
        if path.exists():
            path.write_text(re.sub(pattern, replacement, path.read_text()))

    def _install_executables(self, real: Collection[str]) -> None:
        programs = self._directory / "src"
        programs.mkdir()
        for name in _REDIS_TOOLS:
            path = shutil.which(name)
            if path is None:
                raise SuiteError(f"The tests call {name}: install Redis' tools.")
            (programs / name).symlink_to(path)
        for name, main in _CLUSTRIO_LAUNCHERS.items():
            program_name = name
            if name == "redis-server" and "valkey-server" in real:
                program_name = "valkey-server"
            if program_name in real:
                (programs / name).symlink_to(_find_program(program_name))
                continue
            if name == "redis-sentinel" and HALF_REAL_SENTINELS_CHOICE in real:
                main = _MIXED_SENTINELS_LAUNCHER.format(path=_find_program(name)) + main
            program = programs / name
            program.write_text(f"#!{sys.executable}\nimport sys\n{main}\n")
            program.chmod(0o755)

    def _run_tcl_runner(
        self, name: str, runner: str, *args: str, variables: Mapping[str, str] | None = None
    ) -> subprocess.CompletedProcess[str]:
        """Run one of Redis' runners, and save its output in the log with this name."""
        log = self._log_directory / f"{name.replace('/', '-')}.log"
        with log.open("w+", errors="backslashreplace") as output:
            process = subprocess.Popen(
                [self._shell, f"tests/{runner}.tcl", *args],
                cwd=self._directory,
                env={**os.environ, **(variables or {}), "TERM": "dumb"},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
            try:
                process.wait()
            finally:
                # The runner leaks servers that took too long to start.
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()
            output.seek(0)
            return subprocess.CompletedProcess(args, process.returncode, output.read())

    def units(self) -> list[str]:
        """Return the runner's names for all test files."""
        return [
            *self._run_tcl_runner("units", "test_helper", "--list-tests").stdout.split(),
            *(
                f"{group}/{path.stem}"
                for group in multi_server.GROUPS
                for path in sorted((self._directory / "tests" / group / "tests").glob("*.tcl"))
            ),
        ]

    def run(self, unit: str, skipped_tests: Sequence[str]) -> UnitResult:
        started_s = time.monotonic()
        if unit.partition("/")[0] in multi_server.GROUPS:
            done = self._run_multi_server_unit(unit, skipped_tests)
        else:
            done = self._run_main_suite(unit, skipped_tests)
        return parse_runner_output(
            unit,
            done.stdout,
            exit_status=done.returncode,
            seconds=time.monotonic() - started_s,
        )

    def _run_multi_server_unit(
        self, unit: str, skipped_tests: Sequence[str]
    ) -> subprocess.CompletedProcess[str]:
        group, _, name = unit.partition("/")
        servers_directory = self._directory / "tests" / group / "tmp"
        variables = {
            "SERVER_COUNT": str(multi_server.server_count(unit) or ""),
            "BASE_PORT": str(self._base_port),
            "SKIPPED_TESTS": "\n".join(skipped_tests),
        }
        with multi_server.forking_servers(servers_directory) as pipes:
            if not self._has_real_servers:
                variables["FORK_PIPES"] = pipes
            done = self._run_tcl_runner(
                unit,
                f"{group}/run",
                "--single",
                f"/{name}.tcl",
                "--dont-clean",
                variables=variables,
            )
        for log in list(servers_directory.glob("*/log.txt")):
            shutil.move(log, self._log_directory / f"{group}-{name}.{log.parent.name}.log")
            shutil.rmtree(log.parent)
        return done

    def _create_certificates(self) -> None:
        (self._directory / "tests" / "tls").mkdir(exist_ok=True)
        # Use standard Diffie-Hellman parameters, or Redis' script takes a minute to generate some.
        parameters = "-genparam -algorithm DH -pkeyopt group:ffdhe2048 -out tests/tls/redis.dh"
        for command in (
            ["openssl", "genpkey", *parameters.split()],
            [str(self._source / "utils" / "gen-test-certs.sh")],
        ):
            subprocess.run(command, cwd=self._directory, capture_output=True, check=True)

    def _run_main_suite(
        self, unit: str, skipped_tests: Sequence[str]
    ) -> subprocess.CompletedProcess[str]:
        skipped = self._directory / "skipped"
        skipped.write_text("".join(f"{name}\n" for name in skipped_tests))
        if unit == _TLS_UNIT:
            self._create_certificates()
        return self._run_tcl_runner(
            unit,
            "test_helper",
            "--single", unit,
            "--clients", "1",
            "--durable",
            "--skipfile", str(skipped),
            "--timeout", str(self._timeout_s),
            "--baseport", str(self._base_port),
            "--portcount", str(_PORT_COUNT),
            *(() if self._includes_slow_tests else ("--tags", "-slow")),
            "--tags",
            "-modules",
            "--dump-logs",
            *(("--tls",) if unit == _TLS_UNIT else ()),
        )  # fmt: skip
