"""Run nginx on loopback in front of a gateway."""

import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.resources import files
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from dynamo.embedded.processes import free_ports
from tests.support.waiting import until

SHIPPED = (files("dynamo") / "deploy/nginx.conf").read_text()
# What a user writes without the shipped file, plus compression.
DEFAULTS_WITH_GZIP = (
    SHIPPED[: SHIPPED.index("upstream dynamo_gateway")]
    + """
    gzip on;
    gzip_types application/json;
    server {
        listen 127.0.0.1:8080;
        location / { proxy_pass http://127.0.0.1:8098/; }
    }
}"""
)


@contextmanager
def proxy(gateway_url: str, configuration: str = SHIPPED) -> Iterator[str]:
    """Change only the addresses in a configuration, and yield the proxy's URL."""
    program = shutil.which("nginx") or pytest.skip("needs nginx")
    (port,) = free_ports(1)
    configuration = configuration.replace("127.0.0.1:8080;", f"127.0.0.1:{port};")
    configuration = configuration.replace("127.0.0.1:8098", gateway_url.removeprefix("http://"))

    def is_listening() -> bool:
        assert process.poll() is None, "nginx has exited"
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)  # the workers of a root process run as another user
        Path(folder, "nginx.conf").write_text(configuration)
        options = ["-p", folder, "-c", "nginx.conf", "-e", "stderr", "-g", "daemon off;"]
        with subprocess.Popen([program, *options]) as process:
            try:
                until(is_listening)
                yield f"http://127.0.0.1:{port}"
            finally:
                process.terminate()
