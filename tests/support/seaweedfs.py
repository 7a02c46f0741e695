"""A private S3 server: SeaweedFS in a temporary directory. It isn't installed in CI, because it
takes 200 MB.
"""

import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from clustrio.tools.local.ports import reserve_port

from .waiting import wait_for

_COMPONENTS = ("master", "volume", "filer", "s3")


@contextmanager
def start_seaweedfs(bucket: str, host: str = "127.0.0.1") -> Iterator[dict[str, str]]:
    """Start a server with an empty bucket, and yield the environment variables for its clients."""
    with ExitStack() as exits:
        directory = exits.enter_context(TemporaryDirectory(prefix="weed"))
        ports = {}
        for component in _COMPONENTS:
            # Each component also listens on its port plus 10000, as a cluster node does.
            reserved = reserve_port()
            exits.callback(reserved.release)
            ports[component] = reserved.port
        variables = {
            "AWS_ACCESS_KEY_ID": "tests",
            "AWS_SECRET_ACCESS_KEY": "the-secret-of-the-tests",
            "AWS_ENDPOINT_URL": f"http://{host}:{ports['s3']}",
            "AWS_ALLOW_HTTP": "true",
        }
        command = [
            "weed",
            "server",
            "-s3",
            f"-dir={directory}",
            f"-ip={host}",
            f"-ip.bind={host}",
            "-master.telemetry=false",
            "-master.peers=none",
            "-master.volumeSizeLimitMB=64",
            "-volume.max=32",
            "-s3.port.iceberg=0",
            *(f"-{component}.port={port}" for component, port in ports.items()),
        ]
        log = Path(directory) / "log"
        environment = os.environ | variables | {"TMPDIR": directory}
        with log.open("wb") as file:
            server = subprocess.Popen(
                command, cwd=directory, stdout=file, stderr=file, env=environment
            )
        exits.callback(server.wait)
        exits.callback(server.kill)
        wait_for(lambda: "Start Seaweed S3 API Server" in log.read_text() or server.poll())
        assert server.poll() is None, log.read_text()
        shell = ["weed", "shell", f"-master={host}:{ports['master']}"]
        create = f"s3.bucket.create -name {bucket}\n"
        subprocess.run(
            shell,
            input=create,
            text=True,
            cwd=directory,
            env=environment,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            check=True,
            timeout=60,
        )
        yield variables
