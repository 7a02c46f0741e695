"""Tests for the Prometheus metrics, and for the alert rules and the dashboard that use them."""

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from clustrio.node.http.metrics import render_metrics

from ...support.clustered_node import node_serving_slots

_ROOT = Path(__file__).resolve().parents[3]
_DEPLOY = _ROOT / "tools" / "deploy"
_ALERT_TESTS_PATH = Path(__file__).with_name("alerts.test.yml")
#: INFO fields that are only reported by a replica, a primary with replicas, or a node of a durable
#: shard.
_REPLICA_INFO = (
    "durable_members:3\r\ndurable_witness:0\r\ndurable_in_sync_members:3\r\n"
    "role:slave\r\nmaster_host:10.0.0.1\r\nmaster_port:7001\r\nmaster_link_status:down\r\n"
    "slave0:ip=10.0.0.2,port=7002,state=online,offset=10,lag=2\r\n"
)
needs_promtool = pytest.mark.skipif(
    shutil.which("promtool") is None, reason="promtool is not installed (Debian: prometheus)"
)
_PLAN_INFO = (
    "cluster_plan_pending:0\r\ncluster_plan_blocked:0\r\ncluster_plan_steps:0\r\n"
    "cluster_plan_reassigned_slots:0\r\ncluster_single_points_of_failure:0\r\n"
)
_CREDENTIALS_INFO = (
    "credentials_tls:failing=0,reloads=1,failures=0\r\n"
    "tls_server_cert_serial:1F\r\ntls_server_cert_expires_in_seconds:90\r\n"
)
_SET_ASIDE_INFO = "cluster_set_aside_files:0\r\ncluster_set_aside_bytes:0\r\n"
_CURVE_INFO = "miss_ratio_curve:1=0.2,2=0.1\r\n"


def _metrics() -> str:
    node = node_serving_slots(range(16384))
    node.call("SET", "k", "v", "EX", 100)
    node.call("GET", "k")
    node.call("GET", "none")
    node.call("CLUSTER", "MARKBACKUP")
    node.call("LPUSH", "k", "v")
    others = _REPLICA_INFO + _CREDENTIALS_INFO + _CURVE_INFO + _PLAN_INFO + _SET_ASIDE_INFO
    return render_metrics(node.call("INFO", "ALL").decode() + others)


def test_prometheus_metrics_match_info_values() -> None:
    lines = _metrics().splitlines()
    assert 'redis_commands_total{cmd="get"} 2' in lines
    assert 'redis_errors_total{err="WRONGTYPE"} 1' in lines
    assert 'redis_db_keys{db="db0"} 1' in lines
    assert 'redis_db_avg_ttl_seconds{db="db0"} 100' in lines
    assert "redis_keyspace_misses_total 1" in lines
    assert "redis_cluster_state 1" in lines
    assert 'redis_miss_ratio{memory="2"} 0.1' in lines
    assert "redis_cluster_slots_ok 16384" in lines
    assert 'redis_master_link_up{master_host="10.0.0.1",master_port="7001"} 0' in lines
    assert (
        'redis_connected_slave_lag_seconds{slave_ip="10.0.0.2",slave_port="7002",'
        'slave_state="online"} 2' in lines
    )


def test_prometheus_metrics_have_no_duplicate_series() -> None:
    series = [line.rpartition(" ")[0] for line in _metrics().splitlines() if line[0] != "#"]
    assert len(series) == len(set(series))


def test_prometheus_label_values_are_escaped() -> None:
    text = render_metrics('errorstat_a"} 1\\:count=3\r\n')
    assert 'redis_errors_total{err="a\\"} 1\\\\"} 3' in text


def _run_promtool(*arguments: str, text: str = "") -> None:
    done = subprocess.run(
        ["promtool", *arguments], input=text, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
@needs_promtool
def test_metrics_pass_promtool_check() -> None:
    _run_promtool("check", "metrics", text=_metrics())


@pytest.mark.slow
@needs_promtool
def test_alert_rules_pass_promtool_unit_tests() -> None:
    _run_promtool("check", "rules", str(_DEPLOY / "chart" / "alerts.yml"))
    _run_promtool("test", "rules", str(_ALERT_TESTS_PATH))


@needs_promtool
def test_dashboard_queries_are_valid_promql(tmp_path: Path) -> None:
    panels = json.loads((_DEPLOY / "dashboard.json").read_text(encoding="utf-8"))["panels"]
    queries = [target["expr"] for panel in panels for target in panel["targets"]]
    rules = [
        {"record": f"panel:{number}", "expr": query.replace("$__rate_interval", "1m")}
        for number, query in enumerate(queries)
    ]
    path = tmp_path / "rules.json"
    path.write_text(json.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))
    _run_promtool("check", "rules", str(path))


@pytest.mark.parametrize("name", ["chart/alerts.yml", "dashboard.json"])
def test_alerts_and_dashboard_only_use_exported_metrics(name: str) -> None:
    used = set(re.findall(r"\bredis_\w+", (_DEPLOY / name).read_text(encoding="utf-8")))
    assert used
    assert used <= set(re.findall(r"^redis_\w+", _metrics(), re.MULTILINE))
