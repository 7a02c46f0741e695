"""Chaos testing: inject faults into a cluster under load, and check the results.

    from clustrio import chaos

    history = chaos.run_plan(chaos.load_plan("kill"), server="redis-server")
    verdict = chaos.check_history(history)
    assert verdict.has_passed, verdict.violations

`plan.py` describes a test, `run.py` executes it, and `history.py` stores what happened. `checkers/`
and `verdict.py` analyze the history, and `report.py` and `page.py` present the results.
"""

from .cli import builtin_plans, load_plan
from .history import History, history_to_json_lines, parse_history_untrusted
from .page import html_report
from .plan import BadPlanError, FaultPlan, Guarantees, Plan, WorkloadPlan, parse_plan_untrusted
from .random_faults import plan_from_seed
from .report import json_report, text_report
from .run import run_load_on_existing_cluster, run_plan
from .verdict import Verdict, check_history

__all__ = [
    "BadPlanError",
    "FaultPlan",
    "Guarantees",
    "History",
    "Plan",
    "Verdict",
    "WorkloadPlan",
    "builtin_plans",
    "check_history",
    "history_to_json_lines",
    "html_report",
    "json_report",
    "load_plan",
    "parse_history_untrusted",
    "parse_plan_untrusted",
    "plan_from_seed",
    "run_load_on_existing_cluster",
    "run_plan",
    "text_report",
]
