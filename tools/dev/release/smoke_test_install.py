"""`python smoke_test_install.py PACKAGE` installs Clustrio into a clean environment and runs a
smoke test.

PACKAGE is a source distribution, a wheel, or a directory of wheels from which pip selects one. The
script only requires Python, so that it can run on every target platform.
"""

import os
import platform
import subprocess
import sys
import sysconfig
import tempfile
import venv
from pathlib import Path

LOCK_FILE_DIRECTORY = Path(__file__).resolve().parents[1] / "locks"
#: Programs on Windows rely on these variables. Without the first, they can't open sockets.
INHERITED_ENVIRONMENT_VARIABLES = ("SYSTEMROOT", "SYSTEMDRIVE", "TEMP", "USERNAME")
SMOKE_TEST_SCRIPT = """
import sys

from clustrio import LocalCluster

with LocalCluster(mode="processes") as cluster:
    owner = cluster.primary_of("greeting")
    core = owner.info("server")["clustrio_core"]
    assert core == sys.argv[1], f"the core is {core}"
    owner.call("SET", "greeting", "hello")
    owner.wait_for_replicas()
    cluster.kill(owner)
    cluster.wait_for_failover(owner, timeout_s=120)
    assert cluster.primary_of("greeting").call("GET", "greeting") == b"hello"
"""


def expected_core(package: Path) -> str:
    """Return the core that a package must use, as INFO names it."""
    return "python" if package.name.endswith("-none-any.whl") else "compiled"


def install(package: Path, directory: Path, *, lock: str, has_compiler: bool) -> str:
    """Install a package and a lock file into a new environment, and return its interpreter."""
    venv.create(directory, with_pip=True)
    scripts = sysconfig.get_path("scripts", "venv", {"base": str(directory)})
    python = str(Path(scripts, "python" + sysconfig.get_config_var("EXE")))
    pip = [python, "-m", "pip", "--quiet", "--disable-pip-version-check", "install"]
    variables = dict(os.environ)
    if not has_compiler:
        # Otherwise, pip could use a wheel that it has compiled and cached earlier.
        pip.append("--only-binary=:all:")
        variables["PATH"] = scripts
    for name in (lock, "build") if package.name.endswith(".tar.gz") else (lock,):
        requirements = f"--requirement={LOCK_FILE_DIRECTORY / name}.txt"
        subprocess.run(
            [*pip, "--require-hashes", "--no-deps", requirements], env=variables, check=True
        )
    if package.is_dir():
        install_args = ["--only-binary=:all:", f"--find-links={package}", "clustrio"]
    else:
        install_args = ["--no-build-isolation", str(package)]
    # Without an index, this fails if the locked packages don't satisfy the requirements.
    subprocess.run([*pip, "--no-index", *install_args], env=variables, check=True)
    return python


def main(package: Path) -> None:
    """Install and test a package, raising an exception if anything fails."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        python = install(package, Path(directory), lock="base", has_compiler=True)
        minimal_environment = {
            name: os.environ[name] for name in INHERITED_ENVIRONMENT_VARIABLES if name in os.environ
        }
        minimal_environment |= {"HOME": directory, "USERPROFILE": directory, "PATH": os.defpath}
        subprocess.run(
            [python, "-I", "-c", SMOKE_TEST_SCRIPT, expected_core(package)],
            cwd=directory,
            env=minimal_environment,
            check=True,
        )
    print(f"{package.name} works on Python {platform.python_version()}, {platform.platform()}")


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve())
