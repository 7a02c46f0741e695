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
    assert owner.call("WAIT", 1, 30_000) == 1
    cluster.kill(owner)
    cluster.wait_for_failover(owner, timeout_s=120)
    assert cluster.primary_of("greeting").call("GET", "greeting") == b"hello"
"""


def main(package: Path) -> None:
    """Install and test a package, raising an exception if anything fails."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        venv.create(directory, with_pip=True)
        scripts = sysconfig.get_path("scripts", "venv", {"base": directory})
        python = str(Path(scripts, "python" + sysconfig.get_config_var("EXE")))
        pip = [python, "-m", "pip", "--quiet", "--disable-pip-version-check", "install"]
        is_source = package.name.endswith(".tar.gz")
        for name in ("base", "build") if is_source else ("base",):
            lock = f"--requirement={LOCK_FILE_DIRECTORY / name}.txt"
            subprocess.run([*pip, "--require-hashes", "--no-deps", lock], check=True)
        if package.is_dir():
            install_args = ["--only-binary=:all:", f"--find-links={package}", "clustrio"]
        else:
            install_args = ["--no-build-isolation", str(package)]
        # Without an index, this fails if the locked packages don't satisfy the requirements.
        subprocess.run([*pip, "--no-index", *install_args], check=True)
        minimal_environment = {
            name: os.environ[name] for name in INHERITED_ENVIRONMENT_VARIABLES if name in os.environ
        }
        minimal_environment |= {"HOME": directory, "USERPROFILE": directory, "PATH": os.defpath}
        core = "python" if package.name.endswith("-none-any.whl") else "compiled"
        subprocess.run(
            [python, "-I", "-c", SMOKE_TEST_SCRIPT, core],
            cwd=directory,
            env=minimal_environment,
            check=True,
        )
    print(f"{package.name} works on Python {platform.python_version()}, {platform.platform()}")


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve())
