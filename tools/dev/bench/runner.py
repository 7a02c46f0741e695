"""Measures a section case by case, and saves its progress so that a run can be resumed."""

import datetime
import os
import platform
import re
import subprocess
from collections.abc import Callable
from pathlib import Path

from clustrio.node.core import IS_COMPILED

from .. import REPOSITORY_ROOT
from .report import format_number, print_progress, render_table
from .results import Conditions, Sample, SectionResults
from .section import Section, Setup
from .servers import server_version


def git_output(*args: str) -> str:
    """Run git in the repository, and return its output."""
    command = ["git", *args]
    return subprocess.check_output(command, cwd=REPOSITORY_ROOT, text=True).strip()


def current_conditions(setup: Setup) -> Conditions:
    """Describe the code, the machine and the servers."""
    models = re.findall(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text(encoding="utf-8"))
    memory_gb = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30
    machine = (
        f"{os.cpu_count()} cores of {models[0] if models else platform.machine()}, "
        f"{memory_gb:.0f} GB, {platform.freedesktop_os_release()['PRETTY_NAME']}, "
        f"Python {platform.python_version()}, {'compiled' if IS_COMPILED else 'pure-Python'} core"
    )
    return Conditions(
        commit=git_output("rev-parse", "--short=8", "HEAD"),
        date=datetime.date.today().isoformat(),
        machine=machine,
        load_average=round(os.getloadavg()[0], 1),
        versions={name: server_version(name, command) for name, command in setup.servers.items()},
    )


def measure_section(
    section: Section,
    setup: Setup,
    earlier: SectionResults,
    save: Callable[[SectionResults], None],
    only: str = "",
) -> SectionResults:
    """Measure the cases that match `only` and aren't in `earlier`. Call `save` after each one."""
    cases = dict(earlier.cases)
    results = SectionResults(earlier.conditions, cases)
    for case in section.cases(setup):
        if case.name not in cases and re.search(only, case.name, re.IGNORECASE):
            print_progress(f"{section.name}: {case.name}")
            cases[case.name] = list(case.measure())
            save(results)
            print_progress(_format_medians(results, case.name, cases[case.name]))
    return results


def _format_medians(results: SectionResults, case: str, samples: list[Sample]) -> str:
    """Format the medians of a case, with a row for each metric and a column for each server."""
    servers = list(dict.fromkeys(sample.server for sample in samples))
    rows = [["", *servers]]
    for metric in dict.fromkeys(metric for sample in samples for metric in sample.metrics):
        cells = [
            format_number(results.median(case, server, metric))
            if results.values(case, server, metric)
            else "-"
            for server in servers
        ]
        rows.append([f"    {metric}", *cells])
    return render_table(rows, is_markdown=False)
