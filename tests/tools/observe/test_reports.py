"""Only nodes that know the secret can send reports."""

import contextlib

import pytest

from clustrio.node.protocol_events import PlanStepStarted
from clustrio.tools.observe.reports import EventReporter, ReportSocket


def test_report_reader_parses_report_fed_byte_by_byte() -> None:
    with ReportSocket() as reports:
        with contextlib.closing(EventReporter(reports.port_and_secret, "id")) as reporter:
            reporter.report(PlanStepStarted("move", "balance"))
        with reports.socket.accept()[0] as node:
            reader = reports.new_reader()
            found = [each for byte in iter(lambda: node.recv(1), b"") for each in reader.feed(byte)]
    assert [(each.node_id, each.fields["verb"]) for each in found] == [("id", "move")]


def test_report_reader_rejects_wrong_secret() -> None:
    with ReportSocket() as reports, pytest.raises(ValueError, match="secret"):
        reports.new_reader().feed(b"0" * 32 + b'\n[0, "id", "StepTaken", {}]\n')
