"""The text that `--redis-faults` prints at the end of a session."""

import os
import textwrap
from collections.abc import Iterator
from typing import Any

import pytest

from ...local import threads
from ...local.suite_server import RUN_URL_ENV_VAR
from ..session_server import is_requested
from .findings import Verdict
from .options import ACCEPT_MARKER
from .results import Finding, Results


def describe_finding(finding: Finding, config: pytest.Config, *, may_shorten: bool) -> str:
    """Return a finding's explanation. One that resembles an earlier one may just get a line."""
    if may_shorten and finding["cause"] and config.getoption("verbose", 0) <= 0:
        return f"{finding['headline']} (-v explains it)"
    return "\n".join([finding["headline"], *finding["details"]])


def write_summary(terminalreporter: Any, config: pytest.Config, results: Results) -> None:
    """Print the suspicions, the findings, and what wasn't tested."""
    write = terminalreporter.write_line
    if results.suspicions:
        terminalreporter.section("suspected Redis problems (these don't fail the run)")
    last_cause = None
    for each in sorted(results.suspicions.values(), key=lambda each: each["cause"]):
        text = describe_finding(each, config, may_shorten=each["cause"] == last_cause)
        write(f"{text}\n" if "\n" in text else text)
        last_cause = each["cause"]
    terminalreporter.section("Redis faults")
    for finding in results.observed.values():
        write(finding["headline"], red=True)
    accepted = f" Accepted: {len(results.accepted)}." if results.accepted else ""
    write(
        f"Observed: {len(results.observed)}. Suspected: {len(results.suspicions)}.{accepted} "
        f"Faults tried: {results.verdicts.total()}."
    )
    for verdict in Verdict:
        if results.verdicts[verdict]:
            write(f"{results.verdicts[verdict]:5} {verdict.value}")
    usage = f"{results.redis_test_count} of {results.test_count} tests passed and used Redis."
    if 2 * results.redis_test_count < results.test_count:
        write(f"{usage} The others weren't checked.", yellow=True)
        write("If they use an in-memory cache or a mock, point their settings at Redis.")
    elif results.test_count:
        write(usage)
    if results.observed or results.suspicions:
        write(f"To accept a finding, mark its test with @pytest.mark.{ACCEPT_MARKER}.")
    for gap in _coverage_gaps(config, results):
        write(textwrap.fill(gap, 79, break_on_hyphens=False, break_long_words=False), yellow=True)
    if count := len(results.cluster_lines):
        total = f"{count} {'line' if count == 1 else 'lines'} wouldn't work on a cluster."
        if config.option.verbose <= 0:
            write(f"{total} Add -v for the list.")
            return
        write(total)
        for line, problem in sorted(results.cluster_lines.items()):
            write(f"  {line}\n    {problem}")
        write("Give related keys the same {hash tag}, or use `clustrio proxy --one-slot`.")


def _reason_for_testing_nothing(config: pytest.Config, results: Results) -> str:
    if results.test_code_write_count:
        return "all writes came from test code. Tests must call code outside the test files."
    if results.request_count:
        return "the passing tests never wrote to Redis. Select tests that do."
    if results.untested:
        return "the tests below were left out, and no other passing test used Redis."
    if not (RUN_URL_ENV_VAR in os.environ or is_requested(config.option)):
        return "no passing test used a server in pytest's own process. Add --clustrio."
    if not threads.running_nodes:
        return (
            "the server runs in another process. Use --clustrio instead of `clustrio run`, and "
            "don't set the mode or the executable of a cluster."
        )
    return (
        f"no passing test connected to {os.environ.get('REDIS_URL')}. If your tests mock Redis "
        "or start their own server, make them read REDIS_URL. For another port, use "
        "--clustrio-port."
    )


def _coverage_gaps(config: pytest.Config, results: Results) -> Iterator[str]:
    if results.missed_write_count:
        yield (
            "Tests that connect to a fixed port weren't tested, because each worker of "
            "pytest-xdist has its own server. Pass -n 0, or make the tests read REDIS_URL."
        )
    elif not results.fault_count:
        yield f"Nothing was tested, because {_reason_for_testing_nothing(config, results)}"
    elif results.unretried_writes and not results.retried_sites:
        yield (
            "The client never retried a command, so lost replies revealed little. Use the same "
            "retry settings as in production: Redis(host) and RedisCluster retry by default, "
            "but Redis.from_url() doesn't."
        )
    elif unretried := [
        f"Not retried: {label}"
        for site, label in results.unretried_writes.items()
        if site not in results.retried_sites
    ]:
        yield "Some writes were never retried. Check that production doesn't retry them either."
        yield from unretried
    if results.test_code_write_count:
        yield f"Writes skipped because test code sent them: {results.test_code_write_count}"
    if results.over_limit_count:
        yield f"Faults skipped because of --redis-faults-limit: {results.over_limit_count}"
    yield from results.untested
