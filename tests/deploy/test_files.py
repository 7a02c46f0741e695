"""The chart and the Compose files, as far as they can be checked without containers."""

import os
import subprocess
from pathlib import Path
from typing import Any, Final

import pytest
import yaml

from clustrio.node.version import __version__

from ..admin.shell import Result
from ..support.engines import FETCH, HELM
from .kubernetes import CHART

pytestmark = pytest.mark.slow
needs_helm = pytest.mark.skipif(not HELM.is_here, reason=f"helm is missing: {FETCH}")

EVERYTHING: Final = (
    "durable=true,existingSecret=ours,serviceMonitor.enabled=true,persistence.storageClass=fast",
    "backup.schedule=@daily,backup.destination=s3://b/p,backup.existingSecret=store",
    "image.pullSecrets={registry},podLabels.team=a,podAnnotations.round=1,priorityClassName=high",
    "tls.issuerRef.name=ca,restore.from=s3://b/p,prometheusRule.enabled=true",
)


def run(*command: str | Path, **variables: str) -> Result:
    environment = {**os.environ, "KUBECONFIG": os.devnull, **variables}
    done = subprocess.run(command, capture_output=True, text=True, env=environment, check=False)
    return Result(done.returncode, done.stdout, done.stderr)


def helm(*words: str, values: tuple[str, ...]) -> Result:
    settings = [f"--set={each}" for each in ("image.repository=clustrio", *values)]
    return run(HELM.directory / "helm", *words, CHART, *settings)


def rendered(*values: str) -> dict[str, Any]:
    found = yaml.safe_load_all(helm("template", "cache", values=values).must().out)
    return {f"{each['kind']}/{each['metadata']['name']}": each for each in found if each}


@needs_helm
def test_the_notes_warn_of_a_shape_without_automatic_failover() -> None:
    for replicas in (1, 2):
        values = (f"shards=1,replicas={replicas}",)
        notes = helm("install", "cache", "--dry-run=client", values=values).must().out
        assert ("has no automatic failover" in notes) == (replicas == 1)


@needs_helm
@pytest.mark.parametrize("values", [(), ("persistence.enabled=false",), EVERYTHING])
def test_all_pods_are_confined_and_only_nodes_are_selected(values: tuple[str, ...]) -> None:
    helm("lint", "--strict", values=values).must()
    found = rendered(*values)
    selector = found["Service/cache"]["spec"]["selector"]
    specs = {name: each["spec"] for name, each in found.items() if "Job/" in name or "Set/" in name}
    assert len(specs) == (5 if values == EVERYTHING else 2)
    for name, spec in specs.items():
        pod = spec.get("jobTemplate", {"spec": spec})["spec"]["template"]
        assert (selector.items() <= pod["metadata"]["labels"].items()) == ("Set/" in name)
        assert pod["spec"]["securityContext"]["runAsNonRoot"]
        for container in pod["spec"]["containers"] + pod["spec"].get("initContainers", []):
            assert container["image"] == f"clustrio:{__version__}"
            assert container["securityContext"]["readOnlyRootFilesystem"]
            assert container["resources"]["limits"]["memory"]
        assert "secretKeyRef" not in str(pod), "environment variables can't be rotated"
    assert ("Secret/cache" in found) == (values != EVERYTHING)


@needs_helm
def test_directives_restart_the_pods_but_the_shape_and_users_do_not() -> None:
    usual = rendered()
    larger = rendered("shards=4,replicas=2,users.reports=+@read,restore.from=s3://b/p")
    changed = rendered("config.maxmemory=100000000,config.cluster-forward=true")
    first, second, third = (each["StatefulSet/cache"]["spec"] for each in (usual, larger, changed))
    assert (first["replicas"], second["replicas"]) == (6, 12)
    assert first["template"] == second["template"] != third["template"]
    lines = changed["ConfigMap/cache"]["data"]["node.conf"].splitlines()
    assert {"maxmemory 100000000", "cluster-forward yes", 'save ""'} <= set(lines)


@needs_helm
def test_spares_are_additional_pods() -> None:
    assert rendered("spares=1")["StatefulSet/cache"]["spec"]["replicas"] == 7


@needs_helm
def test_only_nodes_can_reach_the_bus() -> None:
    found = rendered("networkPolicy.clients[0].podSelector.matchLabels.app=shop")
    nodes = {"podSelector": found["StatefulSet/cache"]["spec"]["selector"]}
    bus, clients = found["NetworkPolicy/cache"]["spec"]["ingress"]
    assert bus == {"ports": [{"port": 16379}], "from": [nodes]}
    own, shop = (each["podSelector"]["matchLabels"] for each in clients["from"])
    job = found["Job/cache-shape"]["spec"]["template"]["metadata"]["labels"]
    assert own.items() <= job.items() & nodes["podSelector"]["matchLabels"].items()
    assert shop == {"app": "shop"}
    default = rendered()["NetworkPolicy/cache"]["spec"]["ingress"]
    assert default == [bus, {"ports": [{"port": 6379}, {"port": 8080}]}]


@needs_helm
def test_the_certificate_and_the_alerts_match_the_release() -> None:
    found = rendered(*EVERYTHING)
    certificate, pod = found["Certificate/cache"]["spec"], found["StatefulSet/cache"]["spec"]
    pod = pod["template"]["spec"]
    assert {"name": "tls", "secret": {"secretName": certificate["secretName"]}} in pod["volumes"]
    names = [name.replace("*", "$(POD_NAME)") for name in certificate["dnsNames"]]
    assert set(names) & set(pod["containers"][0]["args"])
    assert found["ServiceMonitor/cache"]["spec"]["endpoints"][0]["tlsConfig"]["serverName"] in names

    (original,) = yaml.safe_load((CHART / "alerts.yml").read_text())["groups"]
    (group,) = found["PrometheusRule/cache"]["spec"]["groups"]
    scope = 'namespace="default",job="cache-nodes"'
    for rule, expected in zip(group["rules"], original["rules"], strict=True):
        assert rule["expr"].count(scope) == rule["expr"].count("redis_") > 0
        unscoped = rule["expr"].replace(f"{{{scope}}}", "").replace(f"{scope},", "")
        assert rule | {"expr": unscoped} == expected


@needs_helm
def test_affinity_is_added_to_the_default() -> None:
    def affinity(*values: str) -> Any:
        return rendered(*values)["StatefulSet/cache"]["spec"]["template"]["spec"]["affinity"]

    assert affinity("affinity.nodeAffinity.a=b") == affinity() | {"nodeAffinity": {"a": "b"}}
    assert affinity("affinity.podAntiAffinity.a=b") == {"podAntiAffinity": {"a": "b"}}


@needs_helm
def test_a_date_is_a_tag_although_helm_reads_it_as_a_float(tmp_path: Path) -> None:
    (path := tmp_path / "values.yaml").write_text("image: {tag: 20261226}")
    output = helm("template", "cache", f"--values={path}", values=()).must().out
    assert 'image: "clustrio:20261226"' in output


@needs_helm
@pytest.mark.parametrize(
    ("value", "words"),
    [
        ("image.repository=", "image.repository is missing"),
        ("shards=0", "'/shards': minimum"),
        ("shard=4", "'shard' not allowed"),
        ("resources.limits.memory=512m", "must be 128Mi or more"),
        ("resources.limits.memory=64Mi", "must be 128Mi or more"),
        ("resources=null", "must be 128Mi or more"),
        ("durable=true,persistence.enabled=false", "durable needs persistence"),
        ("durable=true,shards=1", "2 for a single shard"),
        ("backup.schedule=@daily", "backup.destination must be"),
        ("config.requirepass=x", "use the value existingSecret"),
        ("config.port=7000", "cannot be changed"),
        ("config.tls-port=7000", "use the value tls.existingSecret"),
        ("resources.limits.memory=683Mi", "at least three times"),
        ("config.value-compression=yes", "must be at least 10752Mi"),
        ("config.Value-Compression=true,compressionRatio=null", "must be at least 10752Mi"),
        ("config.value-compression=YES,compressionRatio=1.5", "must be at least 2304Mi"),
        ("compressionRatio=0.5", "'/compressionRatio'"),
        ("tls.existingSecret=a,tls.issuerRef.name=b", "but not both"),
        ("tls.issuerRef.kind=Issuer", "name is missing"),
        ("users.app=+@all >password", "must only contain permissions"),
        ("users.app=NOPASS +@all", "must only contain permissions"),
        ("users.admin=+@read", "users.admin cannot be changed"),
        ("restore.from=/backups", "restore.from must be"),
        ("extensions.existingConfigMap=ours", "needs both"),
        ("prometheusRule.enabled=true", "needs serviceMonitor"),
    ],
)
def test_wrong_values_are_refused(value: str, words: str) -> None:
    assert words in helm("template", "cache", values=(value,)).must(1).err


@needs_helm
def test_compression_only_needs_larger_volumes_if_there_are_volumes() -> None:
    enabled = "config.value-compression=yes"
    usual = rendered("config.value-compression=no")["StatefulSet/cache"]
    rendered(enabled, "persistence.enabled=false")
    rendered(enabled, "compressionRatio=2,persistence.size=3Gi")
    # The ratio isn't one of the storage settings that are fixed at installation.
    changed = rendered(enabled, "compressionRatio=1.3")["StatefulSet/cache"]
    assert changed["metadata"]["annotations"] == usual["metadata"]["annotations"]


@needs_helm
@pytest.mark.parametrize("name", ["compose.yaml", "compose.local.yaml"])
def test_compose_accepts_its_files(name: str) -> None:
    command = (HELM.directory / "docker-compose", "--file", CHART.parent / name, "config")
    run(*command, REDISCLI_AUTH="a", CLUSTER_SECRET="b").must()


def test_a_node_in_a_container_gets_any_password_from_the_environment(tmp_path: Path) -> None:
    server = tmp_path / "clustrio-server"
    server.write_text('#!/bin/sh\necho "$@"\ncat\n')
    server.chmod(0o755)
    variables = {"PATH": f"{tmp_path}:{os.defpath}", "CLUSTER_SECRET": "new old"}
    script = CHART.parent / "clustrio-node"
    assert run(script, "node.conf", REDISCLI_AUTH='a "\n$', **variables).out.splitlines() == [
        "node.conf -",
        r'requirepass "\x61\x20\x22\x0a\x24"',
        "cluster-secret new old",
    ]
    assert "set it to the password" in run(script, REDISCLI_AUTH="", **variables).err
