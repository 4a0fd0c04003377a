"""Builds the container image, and connects to a registry that runs it."""

from __future__ import annotations

from collections.abc import Generator
from pathlib import Path

import httpx

from chaos.harness.ports import free_ports
from consensus.system.tls import verifying_context
from tests.support.certificates import make_certificate
from tests.support.deploy.containers import BASE_IMAGE, DOWNLOADS, Podman
from tests.support.deploy.tools import ROOT

IMAGE = "localhost/meridian:test"
PASSWORD = "the first password"
HARDENED = ("--read-only", "--read-only-tmpfs=false", "--cap-drop=all", "--security-opt=no-new-privileges")


def offline_options(podman: Podman) -> list[str]:
    """Return the options for a build without a network. A mounted pip.conf replaces PyPI with the downloaded packages.

    The same directory serves as the mirror of conda-forge, from which syft comes.
    """
    pip_conf = podman.directory / "pip.conf"
    pip_conf.write_text("[global]\nno-index = true\nfind-links = /mnt\n")
    volumes = [f"--volume={pip_conf}:/etc/pip.conf:ro", f"--volume={DOWNLOADS}:/mnt:ro"]
    return ["--network=none", "--layers=false", "--build-arg=SYFT_CHANNEL=file:///mnt", *volumes]


def build_image(podman: Podman) -> None:
    """Build IMAGE from the unchanged Containerfile."""
    options = [*offline_options(podman), f"--build-arg=BASE={BASE_IMAGE}", f"--tag={IMAGE}"]
    podman("build", *options, "--file", ROOT / "deploy/container/Containerfile", ROOT)


def configure_node(directory: Path) -> tuple[str, list[str]]:
    """Write a node's secrets into a directory. Return the node's address, and the options that run it hardened."""
    make_certificate(directory / "tls.crt", directory / "tls.key")
    (directory / "password").write_text(PASSWORD)
    directory.chmod(0o755)
    address, admin = (f"127.0.0.1:{port}" for port in free_ports(2))
    options = [*HARDENED, "--network=host", f"--volume={directory}:/secrets:ro"]
    options += [f"--env=MERIDIAN_LISTEN_ADDRESS={address}", f"--env=MERIDIAN_LISTEN_ADMIN={admin}"]
    options += [
        "--env=MERIDIAN_LISTEN_TLS_CERTIFICATE=/secrets/tls.crt",
        "--env=MERIDIAN_LISTEN_TLS_KEY=/secrets/tls.key",
    ]
    options += ["--env=MERIDIAN_AUTH_INITIAL_ADMIN_PASSWORD_FILE=/secrets/password"]
    return address, options


class _AdminLogin(httpx.Auth):
    """The Docker token flow: after a 401, it gets a token with the first administrator's password."""

    def __init__(self, password: str) -> None:
        self._password = password
        self._token = "none"

    def auth_flow(self, request: httpx.Request) -> Generator[httpx.Request, httpx.Response]:
        request.headers["authorization"] = f"Bearer {self._token}"
        if (yield request).status_code == 401:
            form = {"grant_type": "password", "username": "admin", "password": self._password}
            form["scope"] = "registry:api:*"
            url = request.url.join("/token")
            response = yield httpx.Request("POST", url, data=form, extensions=request.extensions)
            if response.is_success:
                response.read()
                self._token = response.json()["access_token"]
                request.headers["authorization"] = f"Bearer {self._token}"
                yield request


def admin_client(address: str, certificate: Path, password: str = PASSWORD) -> httpx.Client:
    context = verifying_context(cafile=certificate)
    login = _AdminLogin(password)
    return httpx.Client(base_url=f"https://{address}", auth=login, verify=context, timeout=30, trust_env=False)


def can_log_in(client: httpx.Client) -> bool:
    try:
        return client.get("/v2/").is_success
    except httpx.TransportError:
        return False
