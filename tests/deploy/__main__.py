"""Tries the Helm chart on a real Kubernetes: `make test-kubernetes`.

It builds the image, starts a Kubernetes of three machines on this one, runs the scenarios, and
cleans up. That needs root on Debian 12 with control groups v1, and micromamba. Exit code 1: a
scenario has failed, or a count is above its limit. Times are only marked.
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final, NoReturn

from clustrio.tools.admin.failures import AdminError
from clustrio.tools.admin.screen import CommandOutput
from clustrio.tools.dev import REPOSITORY_ROOT

from ..support.engines import HELM, Engine
from ..support.seaweedfs import start_seaweedfs
from .deployment import Deployment
from .kubernetes import SANDBOX_SCRIPTS, STORE_SECRET, Namespace, Release
from .processes import ProcessDeployment
from .scenarios import KUBERNETES_ONLY_SCENARIOS, SANDBOX_ONLY_SCENARIOS, SUITES, Scenario, install
from .trial import ClusterUnderTest, Measurement

#: Later versions require cgroups v2.
_KUBERNETES: Final = Engine(
    "Kubernetes",
    "kubernetes-server=1.34",
    "kubelet",
    ("kubernetes-node=1.34", "kubernetes-client=1.34", "etcd", "coredns", "seaweedfs"),
)
_DEBIAN_PACKAGES: Final = {
    "containerd": "containerd",
    "runc": "runc",
    "/usr/lib/cni/bridge": "containernetworking-plugins",
    "buildah": "buildah",
    "mmdebstrap": "mmdebstrap",
    "ip": "iproute2",
    "iptables": "iptables",
    "openssl": "openssl",
}
_LOG_DIRECTORY: Final = REPOSITORY_ROOT / "build" / "kubernetes"
_SCENARIO_ERRORS: Final = (AssertionError, AdminError, OSError, subprocess.SubprocessError)


def _build_parser() -> argparse.ArgumentParser:
    names = dict.fromkeys(each.__name__ for _, suite in SUITES.values() for each in suite)
    parser = argparse.ArgumentParser(prog="python -m clustrio.tests.deploy", description=__doc__)
    add = parser.add_argument
    add("--setups", nargs="+", choices=SUITES, default=list(SUITES), help="(default: all)")
    add("--scenarios", nargs="+", choices=("install", *names), help="(default: all)")
    add("--installs", type=int, default=20, metavar="N", help="repeats of install (default: 20)")
    add("--quick", action="store_true", help="put the working tree on top of the last image")
    add(
        "--existing-cluster",
        metavar="IMAGE:TAG",
        help="use a new namespace in the cluster of KUBECONFIG, which can pull this image. Its "
        "pods must be reachable from here. Scenarios that disturb machines are left out",
    )
    add("--processes", action="store_true", help="use plain processes instead of Kubernetes")
    add("--in-sandbox", type=Path, help=argparse.SUPPRESS)
    return parser


class _ScenarioRunner:
    """Runs scenarios, and collects their measurements."""

    def __init__(self, deployment: Deployment) -> None:
        self._deployment = deployment
        self._case = ""
        #: The worst value of each measurement, and how many times it was taken.
        self._worst: dict[tuple[str, str], tuple[Measurement, int]] = {}

    def _report(self, measurement: Measurement) -> None:
        if measurement.value or measurement.is_time:
            print(
                f"    {measurement.name}: {' '.join(_format_measurement(measurement)[::2])}",
                flush=True,
            )
        worst, times = self._worst.get((self._case, measurement.name), (measurement, 0))
        self._worst[self._case, measurement.name] = (
            max(measurement, worst, key=lambda f: (f.exceeds_limit, f.value)),
            times + 1,
        )

    def run_suite(self, name: str, scenarios: Sequence[Scenario | None]) -> None:
        """Run the scenarios in order. None stands for a fresh installation, which also follows
        every failure.
        """
        trial = ClusterUnderTest(self._deployment, self._report)
        is_usable = False
        for scenario in scenarios:
            title = "install" if scenario is None else scenario.__name__
            print(f"{time.strftime('%X')} {name}: {title}", flush=True)
            try:
                if scenario is None or not is_usable:
                    self._case = f"{name}: install"
                    self._deployment.uninstall()
                    install(trial, SUITES[name][0])
                if scenario is not None:
                    self._case = f"{name}: {title}"
                    if not is_usable:
                        trial.fill()
                    scenario(trial)
                self._case = f"{name}: after each"
                trial.check()
                is_usable = scenario is not None
            except _SCENARIO_ERRORS as failure:
                traceback.print_exc()
                is_usable = False
                self._case = f"{name}: {title}"
                trial.count("failures", 1, detail=str(failure).strip().partition("\n")[0])
        self._deployment.uninstall()

    def summarize(self) -> int:
        if not self._worst:
            sys.exit("No scenario ran. SUITES in tests/deploy/scenarios.py lists them by setup.")
        rows = [("case", "figure", "worst", "limit", "")]
        for (case, name), (measurement, times) in self._worst.items():
            rows.append(
                (
                    case,
                    name + (f" ({times} times)" if times > 1 else ""),
                    *_format_measurement(measurement),
                )
            )
        print()
        CommandOutput(is_json=False).print_table(rows[0], rows[1:])
        print(f"\nThe logs of the pods are in {_LOG_DIRECTORY}.")
        return int(any(f.exceeds_limit and not f.is_time for f, _ in self._worst.values()))


def _format_measurement(measurement: Measurement) -> tuple[str, str, str]:
    value = f"{measurement.value:.2f} s" if measurement.is_time else f"{measurement.value:.0f}"
    limit = (
        "" if measurement.limit is None else f"{measurement.limit:g}{' s' * measurement.is_time}"
    )
    verdict = ("slow" if measurement.is_time else "FAILED") if measurement.exceeds_limit else ""
    return value, limit, f"{verdict} {measurement.detail[:200]}".strip()


def _create_release(options: argparse.Namespace, exits: ExitStack) -> Release:
    """Create a namespace, and return a release in it that isn't installed yet."""
    image = options.existing_cluster or "localhost/clustrio:test"
    sandbox = options.in_sandbox
    namespace = Namespace(f"clustrio-test-{os.urandom(3).hex()}", image, _LOG_DIRECTORY, sandbox)
    namespace.kubectl("create", "namespace", namespace.name)
    exits.callback(namespace.kubectl, "delete", "namespace", namespace.name, "--wait=false")
    if sandbox and {"backup", "restore", "restore_from"} & set(options.scenarios or ["backup"]):
        variables = exits.enter_context(start_seaweedfs("backups", "10.77.0.1"))
        args = [f"--from-literal={name}={value}" for name, value in variables.items()]
        namespace.kubectl("create", "secret", "generic", STORE_SECRET, *args)
    return Release(namespace)


def _run_suites(options: argparse.Namespace) -> int:
    shutil.rmtree(_LOG_DIRECTORY, ignore_errors=True)
    _LOG_DIRECTORY.mkdir(parents=True)
    selected = options.scenarios
    excluded = (
        KUBERNETES_ONLY_SCENARIOS
        if options.processes
        else ()
        if options.in_sandbox
        else SANDBOX_ONLY_SCENARIOS
    )
    with ExitStack() as exits:
        run = _ScenarioRunner(
            ProcessDeployment(_LOG_DIRECTORY)
            if options.processes
            else _create_release(options, exits)
        )
        for name in options.setups:
            suite = [each for each in SUITES[name][1] if each not in excluded]
            suite = [each for each in suite if selected is None or each.__name__ in selected]
            repeats = options.installs if name == options.setups[0] else 0
            installs = [None] * repeats if selected is None or "install" in selected else []
            if SUITES[name][0].has_tls and not options.in_sandbox:
                continue  # Its clients need the cluster's DNS.
            run.run_suite(name, [*installs, *suite])
    return run.summarize()


def _start_sandbox(arguments: Sequence[str], *, is_quick: bool) -> NoReturn:
    if os.geteuid() or not Path("/sys/fs/cgroup/memory").is_dir():
        sys.exit("this takes root and control groups v1; elsewhere, use --existing-cluster")
    if missing := [package for path, package in _DEBIAN_PACKAGES.items() if not shutil.which(path)]:
        sys.exit(f"first run: apt-get install --no-install-recommends {' '.join(missing)}")
    for engine in (HELM, _KUBERNETES):
        if not engine.is_installed:
            if not shutil.which("micromamba"):
                sys.exit(f"{engine.name} comes from conda-forge: install micromamba")
            print(f"installing {engine.name}", flush=True)
            engine.install()
        os.environ["PATH"] += f":{engine.directory}"
    images = _KUBERNETES.directory.parents[2] / "kubernetes" / "images"
    print("building the image", flush=True)
    build_mode = "quick" if is_quick else "full"
    if subprocess.call([SANDBOX_SCRIPTS / "image.sh", images, sys.executable, build_mode]):
        sys.exit("the image cannot be built")
    reexec_command = f'exec "$0" -m {__package__} --in-sandbox "$SANDBOX" "$@"'
    script = str(SANDBOX_SCRIPTS / "run.sh")
    os.execv(script, [script, str(images), "sh", "-c", reexec_command, sys.executable, *arguments])


def main(arguments: Sequence[str]) -> int:
    options = _build_parser().parse_args(arguments)
    if options.existing_cluster and not os.environ.get("KUBECONFIG"):
        sys.exit("--existing-cluster needs KUBECONFIG")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        if options.existing_cluster or options.in_sandbox or options.processes:
            return _run_suites(options)
        _start_sandbox(arguments, is_quick=options.quick)
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
