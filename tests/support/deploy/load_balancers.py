"""Runs real nginx and HAProxy with the configurations from the guide to load balancers."""

from __future__ import annotations

import re
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from chaos.harness.node import KILL_ON_PARENT_EXIT
from node.config.addresses import split_address
from tests.clients.workspace import find_program
from tests.support.waiting import eventually

GUIDE = (Path(__file__).parents[3] / "docs/how-to/run-behind-a-load-balancer.md").read_text()
STREAM_MODULE = Path("/usr/lib/nginx/modules/ngx_stream_module.so")


def example(heading: str, language: str, number: int = 0) -> str:
    """Return a code block from a section of the guide."""
    section = GUIDE.partition(f"# {heading}\n")[2].partition("\n#")[0]
    return str(re.findall(rf"```{language}\n(.*?)```", section, re.DOTALL)[number])


NGINX, HAPROXY = example("nginx", "nginx"), example("HAProxy", "haproxy")
HAPROXY_FORWARDED = "".join([*HAPROXY.splitlines(keepends=True)[:-4], example("Use the Forwarded header", "haproxy")])


def localize(text: str, address: str, backend: str, directory: Path) -> str:
    """Replace the guide's addresses of the proxy and of the nodes, and the directory of its certificate."""
    text = re.sub(r"10\.0\.1\.\d:5000", backend, text)
    text = re.sub(r"(listen |bind ):?443", rf"\g<1>{address}", text)
    text = text.replace("registry.example.com", address)
    return text.replace("10.0.0.5", "127.0.0.1").replace("/etc/ssl", str(directory))


@contextmanager
def running_proxy(program: str, config: str, address: str, directory: Path) -> Iterator[None]:
    """Run nginx or HAProxy for the duration of the block. `config` must make it listen on `address`."""
    file = directory / f"{program}.conf"
    if program == "nginx":
        file.write_text(complete_nginx_config(config))
        options = ["-p", str(directory), "-e", "stderr", "-c", str(file)]
    else:
        file.write_text(f"global\n    maxconn 100\n{config}")
        options = ["-db", "-f", str(file)]
    with subprocess.Popen([*KILL_ON_PARENT_EXIT, find_program(program), *options]) as process:
        try:
            eventually(lambda: process.poll() is not None or is_listening(address))
            assert process.poll() is None
            yield
        finally:
            process.kill()


def complete_nginx_config(config: str) -> str:
    """Add what nginx needs to run in the foreground and without privileges."""
    start = "daemon off; master_process off; pid nginx.pid; events {}\n"
    if config.startswith("stream"):
        if not STREAM_MODULE.exists():
            pytest.skip("the stream module of nginx is not installed")
        return f"load_module {STREAM_MODULE};\n{start}{config}"
    paths = "".join(f"{name}_temp_path nginx; " for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    return f"{start}http {{ access_log off; {paths}\n{config}}}"


def is_listening(address: str) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(split_address(address)) == 0
