"""Scenarios for the chart's TLS, users and other values, and for other ways to install it."""

import base64
import json
import secrets
import threading
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final
from urllib.request import Request, urlopen

import pytest
from attrs import evolve
from redis.cluster import RedisCluster

from clustrio.node.cluster_client.nodes import parse_info_fields
from clustrio.tools.admin.connection import Connection, ConnectionOptions
from clustrio.tools.admin.failures import AdminError, UnreachableError

from ..support.admin_commands import Result
from ..support.waiting import wait_for
from .deployment import Setup
from .kubernetes import BACKUP_URL, Release, create_parent_chart
from .trial import POLL_INTERVAL_S, ClusterUnderTest, run_in_thread

_USERS: Final = ("admin", "app", "backup", "metrics")
#: An address on the sandbox's network that no machine has.
_UNUSED_ADDRESS: Final = "10.77.0.99"
_IDLE_SCRIPT: Final = "trap exit TERM; sleep infinity & wait"
_EXTENSION: Final = """
import os
from pathlib import Path

from clustrio.extension import command


@command("GREETING", "readonly")
def greeting(call) -> bytes:
    "Return a greeting from the environment and a volume."
    return os.environ["GREETING"].encode() + Path("/extra/name").read_bytes()
"""


def _release(trial: ClusterUnderTest) -> Release:
    assert isinstance(trial.deployment, Release)
    return trial.deployment


def _login_errors(trial: ClusterUnderTest, access: ConnectionOptions) -> list[str]:
    """Log in to every node, and return the errors."""
    errors = []
    for address in trial.addresses():
        try:
            with Connection(address, access) as connection:
                connection.call("INFO", "server")
        except AdminError as failure:
            errors.append(failure.text)
    return errors


def tls(trial: ClusterUnderTest) -> None:
    """Clients can verify hostnames after redirects, and no port accepts plain text."""
    release = _release(trial)
    password = release.access("app").password
    url = f"rediss://app:{password}@cache-0.{release.domain}:6379"
    options = {"ssl_ca_certs": str(release.ca_file), "ssl_check_hostname": True}
    with RedisCluster.from_url(url, **options) as client:
        assert all(node.host.endswith(release.domain) for node in client.get_nodes())
        assert all(client.get(key) for key in trial.keys[:100])
    metrics = release.access("metrics")
    assert metrics.tls is not None
    login = base64.b64encode(f"metrics:{metrics.password}".encode()).decode()
    for number, pod in release.pods().items():
        url = f"https://cache-{number}.{release.domain}:8080/metrics"
        request = Request(url, headers={"Authorization": f"Basic {login}"})
        with urlopen(request, context=metrics.tls.context) as response:
            assert b"tls_certificate_expires_in_seconds" in response.read()
        with pytest.raises(UnreachableError), Connection(pod.address, ConnectionOptions()) as plain:
            plain.call("PING")
        for name in ("tls-cluster", "tls-replication"):
            assert trial.call(pod.address, "CONFIG", "GET", name) == [name.encode(), b"yes"]


def users(trial: ClusterUnderTest) -> None:
    """A new user reaches the running pods without a restart, and the pods of a new shard."""
    release = _release(trial)
    pods = set(release.pods().values())
    credentials = release.credentials
    with trial.under_write_load():
        release.helm_upgrade("--set=users.reports=~* +@read +info").assert_exit_code()
        release.read_credentials()
        assert credentials.items() < release.credentials.items()
        release.refresh_volumes()
        assert (failure := release.reshape(4, 1)) == "", failure
        trial.settle()
        wait_for(lambda: not _login_errors(trial, release.access("reports")), POLL_INTERVAL_S)
        assert (failure := release.reshape(3, 1)) == "", failure
    trial.count("pods restarted", len(pods - set(release.pods().values())))


@contextmanager
def _assert_no_disruption(trial: ClusterUnderTest) -> Iterator[None]:
    """Check that clients can write and log in throughout, and that no node fails over."""
    release = _release(trial)
    refusals = Counter[str]()

    def log_in(stop_event: threading.Event) -> None:
        while not stop_event.wait(0.5):
            for user in _USERS:
                access = release.access(user)
                errors = _login_errors(trial, access)
                # The password may have been replaced and revoked during a slow round.
                refusals.update(errors if access == release.access(user) else ())

    def epochs() -> set[str]:
        return {each["cluster_current_epoch"] for each in _cluster_infos(trial)}

    pods = set(release.pods().values())
    before = epochs()
    with trial.under_write_load(), run_in_thread(log_in):
        yield
        # Established links outlive their credentials, so make the replicas reconnect.
        for shard in trial.shards():
            assert trial.call(shard.pods[0].address, "CLIENT", "KILL", "TYPE", "replica")
        trial.fill()
    trial.count("logins refused", refusals.total(), detail=str(dict(refusals) or ""))
    trial.count("failovers", len(epochs() - before))
    trial.count("pods restarted", len(pods - set(release.pods().values())))


def _cluster_infos(trial: ClusterUnderTest) -> Iterator[dict[str, str]]:
    for address in trial.addresses():
        with trial.connect(address) as connection:
            yield parse_info_fields(connection.call_str("CLUSTER", "INFO"))


def _rotate(
    trial: ClusterUnderTest, kind: str, files: Mapping[str, str | None], counter: str = "reloads"
) -> None:
    """Change a Secret, and wait until the `counter` for this `kind` has risen on every node."""
    release = _release(trial)

    def counts() -> list[int]:
        lines = [
            info[f"credentials_{kind}"].split(",") for info in trial.info_of_all_nodes("stats")
        ]
        return [int(dict(part.split("=") for part in line)[counter]) for line in lines]

    before = counts()
    release.patch_secret(files, "-tls" if kind == "tls" else "")
    release.refresh_volumes()
    wait_for(lambda: all(new > old for new, old in zip(counts(), before, strict=True)), 0.5)


def rotate_passwords(trial: ClusterUnderTest) -> None:
    release = _release(trial)
    revoked = [release.access(user) for user in _USERS]
    old = {f"{each.user}-password": each.password for each in revoked}
    new = {key: secrets.token_hex() for key in old}
    with _assert_no_disruption(trial):
        _rotate(trial, "passwords", {f"{key}-alternate": new[key] for key in new})
        _rotate(trial, "passwords", {**new, **{f"{key}-alternate": old[key] for key in old}})
        release.read_credentials()
        _rotate(trial, "passwords", {f"{key}-alternate": None for key in old})
        # This runs the hook with the new password, and must not restore the old Secret.
        release.helm_upgrade().assert_exit_code()
        release.roll_back("1")
        release.read_credentials()
        assert new.items() <= release.credentials.items()
    accepted = [release.setup.node_count - len(_login_errors(trial, each)) for each in revoked]
    trial.count("old passwords accepted", sum(accepted))


def rotate_cluster_secret(trial: ClusterUnderTest) -> None:
    release = _release(trial)
    old, new = release.credentials["cluster-secret"], secrets.token_hex()
    with _assert_no_disruption(trial):
        _rotate(trial, "cluster_secret", {"cluster-secret": "short"}, "failures")
        for text in (f"{old} {new}", f"{new} {old}", new):
            _rotate(trial, "cluster_secret", {"cluster-secret": text})
    release.read_credentials()


def rotate_certificates(trial: ClusterUnderTest) -> None:
    """The certificate is renewed, and its CA is replaced."""
    release = _release(trial)
    both = release.authorities
    old, new = both
    serials = {info["tls_server_cert_serial"] for info in trial.info_of_all_nodes("tls")}
    with _assert_no_disruption(trial):
        _rotate(trial, "tls", {"tls.key": "invalid"}, "failures")
        for issuer, trusted in ((old, both), (new, both), (new, [new])):
            _rotate(trial, "tls", release.issue_certificate(issuer, trusted))
    assert not serials & {info["tls_server_cert_serial"] for info in trial.info_of_all_nodes("tls")}


def restore_from(trial: ClusterUnderTest) -> None:
    """A new cluster refuses clients while the URL is wrong, and has all keys once it is ready."""
    trial.deployment.back_up()
    release = _release(trial).second_deployment()
    other = ClusterUnderTest(release, print, key_count=0)

    def has_formed() -> bool:
        plans = [plan and plan.state for plan in other.plans()]
        return plans == ["done"] * release.setup.node_count

    try:
        setup = Setup(2, 0, has_tls=trial.deployment.setup.has_tls)
        release.start(setup, f"--set=restore.from={BACKUP_URL}-absent")
        wait_for(has_formed, POLL_INTERVAL_S)
        for pod in release.pods().values():
            assert not pod.is_ready
            with Connection(pod.address, release.access("app")) as connection:
                (reply,) = connection.call_pipeline([["SET", "early", "write"]])
                assert str(reply).startswith(("MOVED", "LOADING")), reply
        release.helm_upgrade(f"--set=restore.from={BACKUP_URL}", "--wait").assert_exit_code()
        assert other.count_missing_keys(["early"]) == 1
        trial.count("keys not restored", other.count_missing_keys(trial.keys))
    finally:
        release.uninstall()


def pod_additions(trial: ClusterUnderTest) -> None:
    """One rolling upgrade adds an extension, a sidecar and more, and changes the volume size."""
    release = _release(trial)
    release.create("configmap", "additions", {"greeting.py": _EXTENSION, "name": "world"})
    values = {
        "extensions": {"existingConfigMap": "additions", "files": ["greeting.py"]},
        "extraEnv": [{"name": "GREETING", "value": "hello "}],
        "extraVolumes": [{"name": "extra", "configMap": {"name": "additions"}}],
        "extraVolumeMounts": [{"name": "extra", "mountPath": "/extra"}],
        "sidecars": [
            {"name": "idle", "image": release.image, "command": ["sh", "-c", _IDLE_SCRIPT]}
        ],
        "persistence": {"size": "1Gi"},
    }
    args = [f"--set-json={name}={json.dumps(value)}" for name, value in values.items()]
    with trial.under_write_load():
        release.orphan_pods()
        release.helm_upgrade(*args, "--wait").assert_exit_code()
    assert {trial.call(each, "GREETING") for each in trial.addresses()} == {b"hello world"}


def _new_credentials() -> dict[str, str]:
    keys = ("cluster-secret", *(f"{user}-password" for user in _USERS))
    return {key: secrets.token_hex() for key in keys}


def dependency(trial: ClusterUnderTest) -> None:
    """A parent chart installs one cluster, adds a second one in an upgrade, and shrinks both."""
    with ExitStack() as exits:
        directory = Path(exits.enter_context(TemporaryDirectory()))
        parent = create_parent_chart(directory, "cache", "sessions")
        cache = _release(trial).second_deployment(parent, "cache")
        sessions = _release(trial).second_deployment(parent, "sessions")
        releases = [cache, sessions]
        for release in releases:
            exits.callback(release.uninstall)
        setup = Setup(2, 0, has_tls=trial.deployment.setup.has_tls)
        # The parent's own image isn't available, so it gets no pods.
        cache.start(setup, "--set=replicaCount=0,sessions.enabled=false", "--wait")
        options = sessions.prepare(setup)
        sessions.create_tls_secret()
        # The parent creates this cluster's Secret, so it doesn't exist yet when the hooks run.
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "other-sessions"}}
        text = json.dumps(secret | {"stringData": _new_credentials()})
        (parent / "templates" / "secret.yaml").write_text(text)
        options.append("--set=sessions.enabled=true,sessions.existingSecret=other-sessions")
        sessions.helm_upgrade(*options, "--wait").assert_exit_code()
        sessions.read_credentials()

        clusters = [ClusterUnderTest(release, print, key_count=1000) for release in releases]
        for cluster in clusters:
            cluster.settle()
            cluster.fill()
        for value in ("nameOverride", "fullnameOverride"):
            result = cache.helm_upgrade(f"--set=cache.{value}=renamed")
            assert "cannot be renamed" in result.assert_exit_code(1).err
        for cluster in clusters:
            assert (failure := cluster.deployment.reshape(1, 0)) == "", failure
            cluster.settle()
        trial.count("keys lost", sum(each.count_missing_keys(each.keys) for each in clusters))


def argo_cd_sync(trial: ClusterUnderTest) -> None:
    """Sync as Argo CD does: render the chart, run its hook, and then apply the other objects.

    The hook must succeed before anything exists, and fail while the cluster is unreachable.
    """
    release = _release(trial).second_deployment()
    other = ClusterUnderTest(release, print, key_count=1000)
    options = release.prepare(Setup(2, 0, has_tls=trial.deployment.setup.has_tls))
    options.append("--set=existingSecret=other")

    def run_hook(shards: int, **pod_settings: object) -> Result:
        (job,) = release.render(*options, f"--set=shards={shards}", "-s=templates/shape.yaml")
        job["spec"]["template"]["spec"] |= pod_settings
        release.apply(job)
        return release.wait_for_job(job["metadata"]["name"])

    def apply(shards: int) -> None:
        release.apply(*release.render(*options, f"--set=shards={shards}", "--no-hooks"))
        release.setup = evolve(release.setup, shards=shards)

    def assert_hook_fails(**pod_settings: object) -> None:
        assert "other-nodes:6379" in run_hook(1, **pod_settings).assert_exit_code(1).out

    try:
        assert "nothing to resize" in run_hook(2).assert_exit_code().out
        release.create("secret generic", "other", _new_credentials())
        release.read_credentials()
        release.create_tls_secret()
        apply(2)
        other.settle()
        other.fill()

        assert_hook_fails(dnsPolicy="None", dnsConfig={"nameservers": [_UNUSED_ADDRESS]})
        # This stands in for a network policy, which the sandbox doesn't enforce.
        assert_hook_fails(hostAliases=[{"ip": _UNUSED_ADDRESS, "hostnames": ["other-nodes"]}])
        run_hook(1).assert_exit_code()
        apply(1)
        other.settle()
        trial.count("keys lost", other.count_missing_keys(other.keys))

        # All pods are down. One missing object doesn't prove that there is no cluster either.
        for kind in ("services", "configmaps"):
            apply(1)
            release.delete_objects("statefulsets", "pods", kind)
            assert_hook_fails()
    finally:
        kinds = ("statefulsets", "services", "serviceaccounts", "cronjobs", "pdb", "netpol")
        release.delete_objects(*kinds)
        release.uninstall()
