"""Definitions of the servers under test, and the code that starts them.

A server listens on free loopback ports and keeps its data in a given directory. Each one runs with its default
settings, except that garbage collection is delayed so that it does not delete the benchmark's blobs. Some also
have a variant with TLS and bearer tokens.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import ssl
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from string import Template

from bench.harness import credentials
from chaos.harness.ports import free_ports
from consensus.system import clock

START_SECONDS = 120.0
STOP_SECONDS = 40.0
TLS_READY_URL = "https://127.0.0.1:$port/v2/"
# The virtual environment's bin directory. .ci/install-clients installs programs in tools/bin next to it.
VENV_BIN = Path(sys.executable).parent
PATH = os.pathsep.join(
    [str(VENV_BIN), str(VENV_BIN.parent / "tools/bin"), os.environ.get("PATH", os.defpath), "/usr/sbin", "/sbin"]
)


@dataclass(frozen=True)
class ServerSpec:
    """The description of a server program.

    In `serve_args`, `config` and `ready_url`, the placeholders $directory, $port and $admin are replaced when
    the server starts.
    """

    name: str
    program: str
    serve_args: str  # The arguments that start the server.
    version_arg: str  # The argument that prints the version, which `version_pattern` extracts from the output.
    config: str = ""  # The content of $directory/config.
    ready_url: str = "http://127.0.0.1:$port/v2/"
    is_registry: bool = True  # False for a static file server, which serves the files in $directory/data.
    uses_oci_layout: bool = False  # Whether each repository is stored as an OCI image layout in $directory/data.
    environment: Mapping[str, str] = field(default_factory=dict)
    version_pattern: str = r"\d+\.\d+\.\d+[^\s,]*"
    has_tls: bool = False  # Whether it uses the files that `credentials.write_keys` writes to $directory.
    # Returns the credentials that the started server requires. The default is the token of `credentials.write_keys`.
    log_in: Callable[[RunningServer], credentials.Access] = lambda server: credentials.Access(server.token)

    @property
    def installed(self) -> bool:
        """Whether the program is installed on this machine."""
        return shutil.which(self.program, path=PATH) is not None


# The data directory defaults to ./data. Fewer keys let `bench.comparison.revisions` start older revisions.
MERIDIAN_LISTENERS = """
[listen]
address = "127.0.0.1:$port"
admin = "127.0.0.1:$admin"
"""
MERIDIAN = ServerSpec(
    name="meridian",
    program="meridian",
    serve_args="serve --config $directory/config",
    version_arg="version",
    ready_url="http://127.0.0.1:$admin/readyz",
    config=f"""{MERIDIAN_LISTENERS}
[auth]
mode = "none"
""",
)
DISTRIBUTION = """
version: 0.1
log: {level: info, accesslog: {disabled: false}}
storage:
  filesystem: {rootdirectory: $directory/data}
  cache: {blobdescriptor: inmemory}
  delete: {enabled: true}
http:
  addr: "127.0.0.1:$port"
"""
DOCKER_REGISTRY = ServerSpec(
    name="docker-registry",
    program="docker-registry",
    serve_args="serve $directory/config",
    version_arg="--version",
    config=DISTRIBUTION,
)
DISTRIBUTION_3 = ServerSpec(
    name="distribution",
    program="registry",
    serve_args="serve $directory/config",
    version_arg="--version",
    config=DISTRIBUTION,
    environment={"OTEL_TRACES_EXPORTER": "none"},  # Otherwise it tries to reach an OpenTelemetry collector.
)
OLAREG = ServerSpec(
    name="olareg",
    program="olareg",
    uses_oci_layout=True,
    serve_args="serve --addr 127.0.0.1 --port $port --dir $directory/data --gc-grace-period 24h",
    version_arg="version",
)
ZOT = ServerSpec(
    name="zot",
    program="zot",
    uses_oci_layout=True,
    serve_args="serve $directory/config",
    version_arg="--version",
    version_pattern='(?<="commit":"v)[^"]+',
    config="""
{"storage": {"rootDirectory": "$directory/data", "gcDelay": "24h"},
 "http": {"address": "127.0.0.1", "port": "$port"}}
""",
)
NGINX = ServerSpec(
    name="nginx",
    program="nginx",
    serve_args="-p $directory -e $directory/error.log -c $directory/config",
    version_arg="-v",
    is_registry=False,
    config="""
user root;
daemon off;
worker_processes auto;
pid $directory/pid;
error_log $directory/error.log;
events { worker_connections 4096; }
http {
  access_log off;
  sendfile on;
  tcp_nopush on;
  keepalive_requests 100000000;
  default_type application/octet-stream;
  client_body_temp_path $directory/body;
  proxy_temp_path $directory/proxy;
  fastcgi_temp_path $directory/fastcgi;
  uwsgi_temp_path $directory/uwsgi;
  scgi_temp_path $directory/scgi;
  server {
    listen 127.0.0.1:$port;
    root $directory/data;
    location = /v2/ { return 200; }
  }
}
""",
)
PRODUCTS = (MERIDIAN, DOCKER_REGISTRY, DISTRIBUTION_3, OLAREG, ZOT, NGINX)

MERIDIAN_TLS = replace(
    MERIDIAN,
    has_tls=True,
    log_in=lambda server: credentials.log_in_to_meridian(server.directory / "data", server.address),
    config=f"""{MERIDIAN_LISTENERS}
tls_certificate = "$directory/tls.crt"
tls_key = "$directory/tls.key"
[auth]
mode = "rbac"
token_seconds = {credentials.TOKEN_SECONDS}
[audit]
enabled = true
""",
)
DISTRIBUTION_3_TLS = replace(
    DISTRIBUTION_3,
    has_tls=True,
    ready_url=TLS_READY_URL,
    config=f"""{DISTRIBUTION}  tls: {{certificate: $directory/tls.crt, key: $directory/tls.key}}
auth:
  token: {{realm: "https://127.0.0.1/token", service: bench, issuer: bench, jwks: $directory/jwks.json}}
""",
)
# olareg runs without authentication, which makes it the harder one to match.
OLAREG_TLS = replace(
    OLAREG,
    has_tls=True,
    ready_url=TLS_READY_URL,
    log_in=lambda _: credentials.Access(),
    serve_args=f"{OLAREG.serve_args} --tls-cert $directory/tls.crt --tls-key $directory/tls.key",
)
ZOT_TLS = replace(
    ZOT,
    has_tls=True,
    ready_url=TLS_READY_URL,
    config="""
{"storage": {"rootDirectory": "$directory/data", "gcDelay": "24h"},
 "http": {"address": "127.0.0.1", "port": "$port",
          "tls": {"cert": "$directory/tls.crt", "key": "$directory/tls.key"},
          "auth": {"bearer": {"realm": "https://127.0.0.1/token", "service": "bench", "cert": "$directory/jwks.json"}}}}
""",
)
TLS_PRODUCTS = (MERIDIAN_TLS, DISTRIBUTION_3_TLS, OLAREG_TLS, ZOT_TLS)


class ServerMissing(Exception):
    """A required program is not installed."""


class ServerFailed(Exception):
    """A server did not start, or exited early. The message is the end of its log."""


@dataclass(frozen=True)
class RunningServer:
    """A running server.

    `address` is `host:port`. `pid` is the ancestor of all of the server's processes. `directory` holds its data and
    log. `token` is the bearer token that it requires, if any. `account` is the user name and password with which
    it issues further tokens, if it does.
    """

    product: ServerSpec
    version: str
    address: str
    pid: int
    directory: Path
    token: str = ""
    account: tuple[str, str] | None = None

    @property
    def url(self) -> str:
        """The server's scheme and address."""
        return f"{'https' if self.product.has_tls else 'http'}://{self.address}"

    @property
    def name(self) -> str:
        """The name of the server program."""
        return self.product.name


def program(name: str) -> str:
    """Return the path of an installed program.

    Raises:
        ServerMissing: the program is not installed.
    """
    if path := shutil.which(name, path=PATH):
        return path
    raise ServerMissing(f"{name} is not installed. Run .ci/install-clients to install it.")


def version(product: ServerSpec) -> str:
    """Return the version that the program prints, or "unknown" if its output contains none."""
    command = [program(product.program), *product.version_arg.split()]
    environment = {**os.environ, **product.environment}
    process = subprocess.run(
        command, env=environment, capture_output=True, text=True, timeout=START_SECONDS, check=False
    )
    match = re.search(product.version_pattern, process.stdout + process.stderr)
    return match[0] if match else "unknown"


@contextmanager
def start(product: ServerSpec, directory: Path) -> Iterator[RunningServer]:
    """Run the server for the duration of the block.

    Raises:
        ServerMissing: the program is not installed.
        ServerFailed: the server did not start, or exited early.
    """
    executable = program(product.program)
    environment = {**os.environ, **product.environment}
    directory = directory.absolute()
    port, admin = free_ports(2)

    def expand(text: str) -> str:
        return Template(text).substitute(directory=directory, port=port, admin=admin)

    (directory / "data").mkdir(exist_ok=True)
    (directory / "config").write_text(expand(product.config))
    token = credentials.write_keys(directory) if product.has_tls else ""
    command = [executable, *shlex.split(expand(product.serve_args))]
    with running(command, directory, expand(product.ready_url), environment) as pid:
        server = RunningServer(product, version(product), f"127.0.0.1:{port}", pid, directory, token)
        access = product.log_in(server)
        yield replace(server, token=access.token, account=access.account)


def unverified_tls() -> ssl.SSLContext:
    """Return a client context that accepts the servers' self-signed certificates."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


@contextmanager
def meridian(directory: Path) -> Iterator[RunningServer]:
    """Run one Meridian node without authentication. Its other settings are the defaults, such as the access log."""
    with start(MERIDIAN, directory) as server:
        yield server


@contextmanager
def running(
    command: Sequence[str],
    directory: Path,
    ready_url: str,
    environment: Mapping[str, str] | None = None,
    *,
    stop_seconds: float = STOP_SECONDS,
) -> Iterator[int]:
    """Start a process, wait until `ready_url` responds, and yield the pid.

    When the block ends, the process receives SIGTERM. It is killed if it is still running after `stop_seconds`.

    Raises:
        ServerFailed: the process did not become ready in time, or exited before the block ended.
    """
    with (directory / "log").open("wb") as log:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment, cwd=directory
        )
    try:
        _wait_until_ready(process, directory, ready_url)
        yield process.pid
        if process.poll() is not None:
            raise ServerFailed(_log_tail(directory))
    finally:
        _stop(process, stop_seconds)


def _wait_until_ready(process: subprocess.Popen[bytes], directory: Path, ready_url: str) -> None:
    deadline = clock.monotonic() + START_SECONDS
    handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=unverified_tls())
    opener = urllib.request.build_opener(*handlers)
    while True:
        try:
            with opener.open(ready_url, timeout=1):
                return
        except OSError as error:
            if isinstance(error, urllib.error.HTTPError):
                error.close()
                if error.code == 401:
                    return
            if process.poll() is not None or clock.monotonic() > deadline:
                raise ServerFailed(_log_tail(directory)) from None
            time.sleep(0.05)


def _stop(process: subprocess.Popen[bytes], seconds: float) -> None:
    process.terminate()
    try:
        process.wait(seconds)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def _log_tail(directory: Path) -> str:
    return "\n".join((directory / "log").read_text(errors="replace").splitlines()[-20:])
