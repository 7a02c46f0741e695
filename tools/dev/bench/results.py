"""The results file, which holds every sample behind the published figures."""

import json
import re
import statistics
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from attrs import asdict, frozen

RESULTS_PATH: Final = Path(__file__).with_name("results.json")


@frozen
class Sample:
    """One measurement of one server. The name of each metric includes its unit, as in `cpu_us`."""

    server: str
    metrics: Mapping[str, float]


@frozen
class Conditions:
    """The code, the machine and the other servers with which a section was measured."""

    commit: str
    date: str
    machine: str
    #: The one-minute load average before the run started, which is near 0 on an idle machine.
    load_average: float
    #: The product name and version of each server, such as "Redis 8.8.0".
    versions: Mapping[str, str]

    @property
    def python_version(self) -> str:
        """The version of Python, which is part of the machine's description."""
        return self.machine.partition("Python ")[2].partition(",")[0]


@frozen
class SectionResults:
    """All samples of one section, by case."""

    conditions: Conditions
    cases: Mapping[str, list[Sample]]

    def values(self, case: str, server: str, metric: str) -> list[float]:
        """Return all values of a metric. The list is empty if the server wasn't measured."""
        return [
            sample.metrics[metric]
            for sample in self.cases[case]
            if sample.server == server and metric in sample.metrics
        ]

    def median(self, case: str, server: str, metric: str) -> float:
        """Return the median of a metric."""
        return statistics.median(self.values(case, server, metric))

    def label(self, server: str) -> str:
        """Return a server's name for tables and charts, such as "Redis 8.8" or "Clustrio"."""
        name, version = self.conditions.versions[server].split()
        return name if name == "Clustrio" else f"{name} {version.rpartition('.')[0]}"


def format_provenance(*conditions: Conditions) -> str:
    """Name the commits and Python versions, as in "at commit 0123abcd with Python 3.14.8"."""
    phrases = (f"at commit {each.commit} with Python {each.python_version}" for each in conditions)
    return ", or ".join(dict.fromkeys(phrases))


def read_results(path: Path) -> dict[str, SectionResults]:
    """Return the sections in a results file, or none if the file doesn't exist."""
    if not path.exists():
        return {}
    return {
        name: SectionResults(
            Conditions(**section["conditions"]),
            {case: [Sample(**each) for each in found] for case, found in section["cases"].items()},
        )
        for name, section in json.loads(path.read_text(encoding="utf-8")).items()
    }


def write_results(path: Path, results: Mapping[str, SectionResults]) -> None:
    """Replace a results file atomically. Each sample takes one line, to keep diffs readable."""
    text = json.dumps({name: asdict(results[name]) for name in sorted(results)}, indent=1)
    text = re.sub(
        r'\{\s+"server": ".*?\}\s+\}',
        lambda sample: json.dumps(json.loads(sample[0], parse_float=_round)),
        text,
        flags=re.DOTALL,
    )
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_suffix(".tmp")
    temporary.write_text(text + "\n", encoding="utf-8")
    temporary.replace(path)


def _round(number: str) -> float:
    return float(f"{float(number):.6g}")
