"""A release of the chart, operated with helm and kubectl."""

import base64
import json
import os
import shutil
import signal
import subprocess
import threading
from collections.abc import Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from datetime import datetime
from ipaddress import ip_address
from itertools import count
from pathlib import Path
from typing import Any, Final

import trustme
import yaml
from attrs import evolve, frozen

from clustrio.slots.address import Address
from clustrio.tools.admin.connection import ConnectionOptions
from clustrio.tools.common.tls import TlsSettings
from clustrio.tools.dev import REPOSITORY_ROOT

from ..support.admin_commands import Result
from ..support.engines import HELM
from ..support.waiting import wait_for
from .deployment import Pod, Setup

CHART: Final = REPOSITORY_ROOT / "tools" / "deploy" / "chart"
SANDBOX_SCRIPTS: Final = Path(__file__).parent / "sandbox"
#: The Secret with the variables for the object store.
STORE_SECRET: Final = "store"
BACKUP_URL: Final = "s3://backups/cache"
_TIMEOUT_OPTION: Final = "--timeout=500s"
#: The node forms its own cluster on another port first, because an unconfigured node would join
#: ours.
_FOREIGN_NODE_SCRIPT: Final = """
node="clustrio-server --cluster-join 127.0.0.1 --cluster-shards 1 --cluster-replicas 0"
node="$node --aclfile /etc/clustrio/config/users.acl --cluster-secret-scope $0"
node="$node --cluster-secret-file /etc/clustrio/credentials/cluster-secret"
$node --port 7000 & clustrio cluster shape 127.0.0.1:7000 --wait; kill $!; wait; exec $node
"""
_UNIQUE_NUMBERS: Final = count()


@frozen
class Namespace:
    """Where releases are installed."""

    name: str
    image: str
    logs: Path
    #: The directory of the sandbox Kubernetes, or None for an existing cluster.
    sandbox: Path | None = None

    def command(self, program: str, *args: str) -> list[str]:
        return [program, "--namespace", self.name, *args]

    def run(self, program: str, *args: str) -> Result:
        command = self.command(program, *args)
        done = subprocess.run(command, capture_output=True, text=True, timeout=600, check=False)
        return Result(done.returncode, done.stdout, done.stderr)

    def kubectl(self, *args: str) -> str:
        return self.run("kubectl", *args).assert_exit_code().out


def create_parent_chart(directory: Path, *aliases: str) -> Path:
    """Create Helm's starter chart `shop`, which depends on our chart once for each alias."""
    parent = directory / "shop"
    subprocess.run([HELM.directory / "helm", "create", parent], capture_output=True, check=True)
    shutil.copytree(CHART, parent / "charts" / "clustrio")
    dependencies = [
        {"name": "clustrio", "version": "*", "alias": alias, "condition": f"{alias}.enabled"}
        for alias in aliases
    ]
    with (parent / "Chart.yaml").open("a") as file:
        yaml.safe_dump({"dependencies": dependencies}, file)
    return parent


def _node_statuses(pod: Any) -> list[Any]:
    """Return the status of the node's container, if it has one yet, without those of sidecars."""
    return [each for each in pod["status"].get("containerStatuses", ()) if each["name"] == "node"]


class Release:
    """See `Deployment`. With an `alias`, the cluster is a dependency of `chart`."""

    node_timeout_ms = 5_000

    def __init__(
        self, namespace: Namespace, release: str = "cache", chart: Path = CHART, alias: str = ""
    ) -> None:
        name = f"{release}-{alias}" if alias else release
        self._namespace = namespace
        self._release = release
        self._name = name
        self._chart = str(chart)
        self._value_prefix = alias and f"{alias}."
        self._kubectl = namespace.kubectl
        self.image = namespace.image
        self._labels = (
            f"app.kubernetes.io/instance={release}",
            f"app.kubernetes.io/name={alias or 'clustrio'}",
        )
        self._selector = f"--selector={','.join(self._labels)}"
        self.setup = Setup()
        #: The contents of the chart's Secret.
        self.credentials: dict[str, str] = {}
        self.host = f"{name}.{namespace.name}.svc"
        self.domain = f"{name}-nodes.{namespace.name}.svc.cluster.local"
        #: Clients trust both CAs. The first one issues the initial certificate.
        self.authorities = trustme.CA(), trustme.CA()
        self.ca_file = namespace.logs / f"{name}-ca.crt"
        self.ca_file.write_bytes(b"".join(each.cert_pem.bytes() for each in self.authorities))
        self._tls = TlsSettings(str(self.ca_file), server_name=self.host)
        self._exits = ExitStack()
        self._install_args: list[str] = []
        #: The pods as the API describes them, by name.
        self._pod_objects: dict[str, Any] = {}
        self._restarts: dict[str, int] = {}
        self._expected_crash_count = 0
        self._logged_containers: set[str] = set()

    # ---- helm ----

    def install(self, setup: Setup) -> None:
        self.start(setup, "--wait")

    def start(self, setup: Setup, *options: str) -> None:
        """Run `helm install`."""
        self._install_args = [self._chart, *self.prepare(setup), _TIMEOUT_OPTION]
        self.create_tls_secret()
        self._helm("install", *self._install_args, *options).assert_exit_code()
        self.read_credentials()

    def prepare(self, setup: Setup) -> list[str]:
        """Start watching the pods, and return the options that configure the chart for `setup`."""
        self.setup = setup
        self._pod_objects = {}
        self._restarts = {}
        self._expected_crash_count = 0
        self._watch()
        repository, _, tag = self._namespace.image.rpartition(":")
        values = {
            "image.repository": repository,
            "image.tag": tag,
            "shards": setup.shards,
            "replicas": setup.replicas,
            "durable": json.dumps(setup.is_durable),
            "persistence.enabled": json.dumps(setup.has_volumes),
            "resources.limits.memory": "256Mi",
            "backup.destination": BACKUP_URL,
            "backup.existingSecret": STORE_SECRET,
        }
        if setup.has_tls:
            values["tls.existingSecret"] = f"{self._name}-tls"
        return [f"--set={self._value_prefix}{name}={value}" for name, value in values.items()]

    def render(self, *options: str) -> list[Any]:
        """Return the objects that `helm template` prints."""
        output = self._helm("template", self._chart, *options).assert_exit_code().out
        return [each for each in yaml.safe_load_all(output) if each]

    def destroy_data(self) -> None:
        """Uninstall the release and delete its volumes, but keep its Secrets."""
        self._helm("uninstall").assert_exit_code()
        self._kubectl("delete", "pods,pvc", self._selector)

    def install_from_backup(self) -> None:
        """Repeat the installation after `destroy_data`, with `restore.from`."""
        args = [*self._install_args, f"--set=restore.from={BACKUP_URL}", "--wait"]
        self._helm("install", *args).assert_exit_code()

    def uninstall(self, *, with_volumes: bool = True) -> None:
        self._helm("uninstall", "--ignore-not-found").assert_exit_code()
        self._kubectl(
            "delete", "jobs,pods,secrets,configmaps" + ",pvc" * with_volumes, self._selector
        )
        self._exits.close()

    def helm_upgrade(self, *args: str) -> Result:
        """`helm upgrade`."""
        return self._helm("upgrade", self._chart, "--reuse-values", _TIMEOUT_OPTION, *args)

    def upgrade(self) -> None:
        before = {pod.started_at for pod in self.pods().values()}
        self.helm_upgrade(
            f"--set=podAnnotations.round={next(_UNIQUE_NUMBERS)}", "--wait"
        ).assert_exit_code()
        assert not before & {pod.started_at for pod in self.pods().values()}

    def reshape(self, shards: int, replicas: int) -> str:
        prefix = self._value_prefix
        result = self.helm_upgrade(f"--set={prefix}shards={shards},{prefix}replicas={replicas}")
        if result.code:
            return result.out + result.err
        self.setup = evolve(self.setup, shards=shards, replicas=replicas)
        return ""

    def roll_back(self, *revision: str) -> None:
        self._helm("rollback", *revision, "--wait", _TIMEOUT_OPTION).assert_exit_code()

    def _helm(self, verb: str, *args: str) -> Result:
        return self._namespace.run("helm", verb, self._release, *args)

    def second_deployment(self, chart: Path = CHART, alias: str = "") -> Release:
        return Release(self._namespace, "other", chart, alias)

    # ---- credentials ----

    def access(self, user: str = "admin") -> ConnectionOptions:
        tls = self._tls if self.setup.has_tls else None
        return ConnectionOptions(user, self.credentials[f"{user}-password"], tls)

    def read_credentials(self) -> None:
        data = json.loads(self._kubectl("get", "secret", self._name, "--output=json"))["data"]
        self.credentials = {key: base64.b64decode(value).decode() for key, value in data.items()}

    def issue_certificate(
        self, issuer: trustme.CA, trusted: Collection[trustme.CA]
    ) -> dict[str, str]:
        """Issue a certificate, and return the files that cert-manager would put in its Secret."""
        issued = issuer.issue_cert(self.host, f"*.{self.domain}")
        return {
            "tls.crt": issued.cert_chain_pems[0].bytes().decode(),
            "tls.key": issued.private_key_pem.bytes().decode(),
            "ca.crt": "".join(each.cert_pem.bytes().decode() for each in trusted),
        }

    def create_tls_secret(self) -> None:
        """Create the Secret with the certificate, if the setup has TLS."""
        if self.setup.has_tls:
            files = self.issue_certificate(self.authorities[0], self.authorities[:1])
            self.create("secret generic", f"{self._name}-tls", files)

    def create(self, kind: str, name: str, files: Mapping[str, str]) -> None:
        """Create a Secret or a ConfigMap, which `uninstall` deletes."""
        args = [f"--from-literal={key}={value}" for key, value in files.items()]
        self._kubectl("create", *kind.split(), name, *args)
        self._kubectl("label", kind.split()[0], name, *self._labels)

    def patch_secret(self, files: Mapping[str, str | None], suffix: str = "") -> None:
        """Change keys of the Secret RELEASE + `suffix`. None removes a key."""
        data = {
            key: text and base64.b64encode(text.encode()).decode() for key, text in files.items()
        }
        self._kubectl("patch", "secret", self._name + suffix, "--patch", json.dumps({"data": data}))

    def refresh_volumes(self) -> None:
        """Make the kubelets update the mounted files now, rather than within a minute."""
        self._kubectl(
            "annotate", "pods", self._selector, f"sync={next(_UNIQUE_NUMBERS)}", "--overwrite"
        )

    def orphan_pods(self) -> None:
        """Delete the StatefulSet, but keep its pods running."""
        self._kubectl("delete", "statefulset", self._name, "--cascade=orphan")

    # --- pod status -------------------------------------------------------------------------------

    def _watch(self) -> None:
        args = ["get", "pods", f"{self._selector},app.kubernetes.io/component=node", "--watch"]
        args += ["--output-watch-events", '--output=jsonpath={@}{"\\n"}']
        watch = self._start(args, subprocess.PIPE)

        def follow() -> None:
            for event in map(json.loads, watch.stdout or ()):
                self._on_event(event["type"], event["object"])

        threading.Thread(target=follow, daemon=True).start()

    def _start(self, args: list[str], output: Any) -> subprocess.Popen[bytes]:
        command = self._namespace.command("kubectl", *args)
        process = subprocess.Popen(command, stdout=output, stderr=subprocess.DEVNULL)
        self._exits.callback(process.wait)
        self._exits.callback(process.kill)
        return process

    def _on_event(self, kind: str, found: Any) -> None:
        name = found["metadata"]["name"]
        others = {key: value for key, value in self._pod_objects.items() if key != name}
        self._pod_objects = others if kind == "DELETED" else {**others, name: found}
        for status in _node_statuses(found):
            self._restarts[found["metadata"]["uid"]] = status["restartCount"]
            if (
                "running" in status["state"]
                and status["containerID"] not in self._logged_containers
            ):
                self._logged_containers.add(status["containerID"])
                with (self._namespace.logs / f"{name}.log").open("ab") as log:
                    self._start(["logs", "--follow", name], log)

    def pods(self) -> Mapping[int, Pod]:
        pods = {}
        for name, found in self._pod_objects.items():
            status = found["status"]
            number = int(name.rpartition("-")[2])
            (container,) = _node_statuses(found) or [{"state": {}}]
            running = container["state"].get("running")
            if running and "podIP" in status and "deletionTimestamp" not in found["metadata"]:
                machine = found["spec"]["nodeName"]
                zone = found["metadata"]["labels"].get("topology.kubernetes.io/zone", machine)
                # The API rounds down to seconds, so durations measured from here are overestimated.
                started_at = datetime.fromisoformat(running["startedAt"]).timestamp()
                address = Address(status["podIP"], 6379)
                is_ready = container["ready"]
                pods[number] = Pod(number, address, machine, zone, started_at, is_ready)
        return pods

    def all_pods_ready(self) -> bool:
        ready = [pod for pod in self.pods().values() if pod.is_ready]
        return len(self._pod_objects) == len(ready) == self.setup.node_count

    def crash_count(self) -> int:
        return sum(list(self._restarts.values())) - self._expected_crash_count

    def reset_crash_count(self) -> None:
        """Treat all crashes so far as intentional."""
        self._expected_crash_count += self.crash_count()

    def admin(self, *args: str) -> Result:
        command = ("clustrio", "cluster", *args)
        return self._namespace.run("kubectl", "exec", f"{self._name}-0", "--", *command)

    # ---- kubectl ----

    def apply(self, *objects: Any) -> None:
        path = self._namespace.logs / f"{self._name}-applied.yaml"
        path.write_text(yaml.safe_dump_all(objects))
        self._kubectl("apply", f"--filename={path}")

    def delete_objects(self, *kinds: str) -> None:
        """Delete the cluster's objects of these kinds."""
        self._kubectl("delete", ",".join(kinds), self._selector)

    def drain(self, machine: str) -> None:
        try:
            self._kubectl("drain", machine, "--delete-emptydir-data", _TIMEOUT_OPTION)
            wait_for(self.all_pods_ready)
        finally:
            self._kubectl("uncordon", machine)

    def delete(self, numbers: Collection[int], *, with_volumes: bool = False) -> None:
        names = [f"{self._name}-{number}" for number in numbers]
        if with_volumes and self.setup.has_volumes:
            self._kubectl("delete", "pvc", *(f"data-{name}" for name in names), "--wait=false")
        self._kubectl("delete", "pod", *names)

    @contextmanager
    def pod_kept_down(self, number: int) -> Iterator[None]:
        # A StatefulSet doesn't replace a pod while a finalizer keeps its object.
        name = f"{self._name}-{number}"
        patch = "patch", "pod", name, "--type=merge", "--patch"
        self._kubectl(*patch, json.dumps({"metadata": {"finalizers": ["example.com/keep-down"]}}))
        try:
            self._kubectl("delete", "pod", name, "--wait=false")
            wait_for(lambda: "terminated" in _node_statuses(self._pod_objects[name])[0]["state"])
            yield
        finally:
            self._kubectl(*patch, json.dumps({"metadata": {"finalizers": None}}))

    def scale_to_zero_and_back(self) -> None:
        """Stop all pods, and start them again."""
        self._kubectl("scale", f"statefulset/{self._name}", "--replicas=0")
        wait_for(lambda: not self._pod_objects)
        self._kubectl("scale", f"statefulset/{self._name}", f"--replicas={self.setup.node_count}")

    def back_up(self) -> None:
        self._run_job("backup")

    def restore(self) -> None:
        self._run_job("restore")

    def _run_job(self, verb: str) -> None:
        job = f"{verb}-{next(_UNIQUE_NUMBERS)}"
        self._kubectl("create", "job", job, f"--from=cronjob/{self._name}-{verb}")
        self.wait_for_job(job).assert_exit_code()

    def wait_for_job(self, job: str) -> Result:
        """Wait for a job to finish, and delete it. Return its log, and the code 1 if it failed."""
        self._kubectl(
            "wait", f"job/{job}", "--for=jsonpath={.status.conditions[0]}", _TIMEOUT_OPTION
        )
        outcome = self._kubectl("get", f"job/{job}", "--output=jsonpath={.status.conditions}")
        log = self._kubectl("logs", f"job/{job}")
        with (self._namespace.logs / f"{job}.log").open("a") as file:
            file.write(log)
        self._kubectl("delete", f"job/{job}")
        return Result(int("Fail" in outcome), log, "")

    # ---- the machines of the sandbox ----

    def kill(self, number: int) -> None:
        """Send SIGKILL to the processes in the container of a node."""
        (status,) = _node_statuses(self._pod_objects[f"{self._name}-{number}"])
        container_id = status["containerID"].rpartition("/")[2]
        has_killed = False
        for path in Path("/proc").glob("[0-9]*"):
            with suppress(FileNotFoundError, ProcessLookupError):  # The process has exited.
                if container_id in (path / "cgroup").read_text():
                    os.kill(int(path.name), signal.SIGKILL)
                    has_killed = True
        assert has_killed, f"pod {number} isn't running"

    def power(self, state: str, machine: str) -> None:
        subprocess.run(["bash", SANDBOX_SCRIPTS / "power.sh", state, machine], check=True)

    def delete_dead_machine(self, machine: str) -> None:
        """Delete the Node once it is unreachable, as a cloud does, and wait for its pods to go."""
        self._kubectl("wait", f"node/{machine}", "--for=condition=Ready=Unknown", _TIMEOUT_OPTION)
        self._kubectl("delete", f"node/{machine}")
        wait_for(lambda: all(pod.machine != machine for pod in self.pods().values()))

    @contextmanager
    def machine_powered_off(self, machine: str) -> Iterator[None]:
        numbers = [pod.number for pod in self.pods().values() if pod.machine == machine]
        count_before = self.crash_count()
        self.power("off", machine)
        try:
            yield
        finally:
            self.power("on", machine)
        wait_for(lambda: self.crash_count() >= count_before + len(numbers))
        self._expected_crash_count += len(numbers)

    @contextmanager
    def pod_address_reused(self, number: int, *, has_secret: bool) -> Iterator[Address]:
        assert self._namespace.sandbox is not None
        pod = self.pods()[number]
        found = self._pod_objects[f"{self._name}-{number}"]
        # Another scope has the same effect as another secret.
        scope = f"@{self._name}.{self._namespace.name}" if has_secret else "another"
        node = found["spec"]["containers"][0]
        shared = ("config", "credentials")
        container: dict[str, object] = {
            "name": "node",
            "image": self._namespace.image,
            "args": ["sh", "-c", _FOREIGN_NODE_SCRIPT, scope],
            "env": node["env"],
            "resources": {"requests": {"cpu": "250m"}},
            "volumeMounts": [each for each in node["volumeMounts"] if each["name"] in shared],
        }
        volumes = [each for each in found["spec"]["volumes"] if each["name"] in shared]
        spec = {"nodeName": pod.machine, "containers": [container], "volumes": volumes}
        self._kubectl("cordon", "--selector=kubernetes.io/hostname")
        try:
            self.delete([number])
            # The next pod on that machine gets the address after this one.
            last = (
                self._namespace.sandbox / pod.machine / "lib/cni/networks/pods/last_reserved_ip.0"
            )
            last.write_text(str(ip_address(pod.address.host) - 1))
            overrides = json.dumps({"spec": spec})
            self._kubectl("run", "stranger", "--image=none", f"--overrides={overrides}")
            self._kubectl("wait", "pod/stranger", "--for=condition=Ready", _TIMEOUT_OPTION)
            host = self._kubectl("get", "pod/stranger", "--output=jsonpath={.status.podIP}")
            assert host == pod.address.host
            yield pod.address
        finally:
            self._kubectl("delete", "pod/stranger", "--ignore-not-found")
            self._kubectl("uncordon", "--selector=kubernetes.io/hostname")
