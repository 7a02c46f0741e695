"""Decide which attempts and findings count. This module does no I/O.

Only the first finding of each site counts, so the result depends on the order of the tests. Here, a
*site* is the text of a `recording.Site`, or the headline of a suspicion.
"""

from collections import Counter, defaultdict
from typing import Final, NamedTuple, Required, TypedDict

from .findings import FINDINGS, Verdict

#: A line that only raises the connection error this often won't do anything else.
_REPORTED_RERUNS_MAX: Final = 2


class Finding(TypedDict):
    """A failure that a rerun has revealed, or a suspicion."""

    headline: str
    details: list[str]
    #: Groups similar findings. If it is empty, the finding is always shown in full.
    cause: str
    is_accepted: bool


class Audit(TypedDict, total=False):
    """The results of a test's first run."""

    suspicions: list[Finding]
    #: Why each of these source lines wouldn't work on a cluster.
    cluster_lines: dict[str, str]
    request_count: int
    fault_count: int
    test_code_write_count: int
    #: Why the test was left out, followed by its ID.
    untested: str


class Attempt(TypedDict, total=False):
    """What became of one possible fault of a test. Workers can only send built-in types."""

    site: Required[str]
    #: The maximum number of faults for the site.
    limit: Required[int]
    #: The name of the `Verdict`. It is missing if the fault was skipped.
    verdict: str
    #: Why the test's remaining faults were left out, followed by its ID.
    untested: str
    #: The site at which the fault fired in the rerun.
    fired_site: str
    was_resent: bool
    #: Describes the request, if the client should have retried it.
    label: str
    finding: Finding


class NewFinding(NamedTuple):
    """A finding that hasn't been reported before, and isn't accepted."""

    finding: Finding
    #: Whether a rerun has shown it, so that it fails the test. Otherwise, it is a suspicion.
    is_observed: bool


class Results:
    """The results of all tests so far."""

    def __init__(self) -> None:
        # By site.
        self.observed: dict[str, Finding] = {}
        self.suspicions: dict[str, Finding] = {}
        self.accepted: set[str] = set()
        self._verdicts_by_site = defaultdict[str, list[Verdict]](list)
        self.retried_sites: set[str] = set()
        #: The `label` of each write that a client didn't retry in some rerun.
        self.unretried_writes: dict[str, str] = {}

        # In total.
        self.verdicts = Counter[Verdict]()
        #: The number of observed findings for each cause.
        self.causes = Counter[str]()
        self.cluster_lines: dict[str, str] = {}
        #: A sentence for each test that was left out, or only partly tested.
        self.untested: list[str] = []
        self.test_count = 0
        self.redis_test_count = 0
        self.request_count = 0
        self.fault_count = 0
        self.over_limit_count = 0
        self.test_code_write_count = 0
        #: The writes that reached the controller of pytest-xdist, which records nothing.
        self.missed_write_count = 0

    def _is_settled(self, site: str) -> bool:
        only_reports = self._verdicts_by_site[site] == [Verdict.REPORTED] * _REPORTED_RERUNS_MAX
        return only_reports or site in self.observed or site in self.accepted

    def wants_rerun(self, attempt: Attempt) -> bool:
        """Return whether to inject another fault at a site."""
        site = attempt["site"]
        return len(self._verdicts_by_site[site]) < attempt["limit"] and not self._is_settled(site)

    def add_audit(self, audit: Audit) -> list[NewFinding]:
        """Record the first run of a test, and return its new suspicions."""
        self.cluster_lines = audit.get("cluster_lines", {}) | self.cluster_lines
        self.request_count += audit.get("request_count", 0)
        self.test_count += 1
        if audit.get("request_count"):
            self.redis_test_count += 1
        self.fault_count += audit.get("fault_count", 0)
        self.test_code_write_count += audit.get("test_code_write_count", 0)
        if "untested" in audit:
            self.untested.append(f"Not tested, because {audit['untested']}")
        added = [
            self._add_finding(suspicion["headline"], suspicion, is_observed=False)
            for suspicion in audit.get("suspicions", ())
        ]
        return [each for each in added if each is not None]

    def add_attempt(self, attempt: Attempt) -> NewFinding | None:
        """Record an attempt unless its site has had enough, and return its finding if it is new."""
        site = attempt["site"]
        if self._is_settled(site):
            return None
        if "untested" in attempt and self.wants_rerun(attempt):
            self.untested.append(f"Only partly tested, because {attempt['untested']}")
            return None
        if "verdict" not in attempt or not self.wants_rerun(attempt):
            self.over_limit_count += 1
            return None
        verdict = Verdict[attempt["verdict"]]
        self._verdicts_by_site[site].append(verdict)
        self.verdicts[verdict] += 1
        fired_site = attempt.get("fired_site", "")
        if attempt.get("was_resent"):
            self.retried_sites.add(fired_site)
        elif "label" in attempt:
            self.unretried_writes[fired_site] = attempt["label"]
        if "finding" not in attempt:
            return None
        return self._add_finding(fired_site, attempt["finding"], is_observed=verdict in FINDINGS)

    def _add_finding(self, site: str, finding: Finding, *, is_observed: bool) -> NewFinding | None:
        if finding["is_accepted"]:
            self.accepted.add(site)
            self.suspicions.pop(site, None)
            return None
        if is_observed:
            self.observed[site] = finding
            self.suspicions.pop(site, None)
            self.causes[finding["cause"]] += 1
        elif site in self.accepted or site in self.suspicions:
            return None
        else:
            self.suspicions[site] = finding
        return NewFinding(finding, is_observed)
