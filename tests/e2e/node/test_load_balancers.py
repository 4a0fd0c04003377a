"""Runs a node behind real nginx and HAProxy, with the configurations from the guide to load balancers.

Only addresses and file names are replaced. The proxies connect from 127.0.0.1, and clients from other loopback
addresses.
"""

from __future__ import annotations

import csv
import io
import os
import re
import signal
import socket
import ssl
import tarfile
import tomllib
from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path

import httpx
import msgspec
import pytest

from chaos.harness.node import NodeProcess
from chaos.harness.ports import free_addresses
from node.config.addresses import split_address
from node.config.schema import HttpConfig
from tests.clients.workspace import Workspace
from tests.support.certificates import make_certificate
from tests.support.deploy.load_balancers import (
    HAPROXY,
    HAPROXY_FORWARDED,
    NGINX,
    example,
    is_listening,
    localize,
    running_proxy,
)
from tests.support.nodes import running_node
from tests.support.oci_client import push_image
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

LAYER = os.urandom(2 * 1024 * 1024)  # Larger than the default body limit of nginx.
FORGED = {
    "x-forwarded-for": "6.6.6.6",
    "x-forwarded-proto": "http",
    "x-forwarded-host": "evil.test",
    "x-forwarded-port": "6",
    "forwarded": "for=6.6.6.6;proto=http;host=evil.test",
}


TCP = "Forward TCP with the PROXY protocol"
X_FORWARDED_SETTINGS, EXTERNAL_URL_SETTINGS = (example("Trust the proxy", "toml", number) for number in range(2))
FORWARDED_SETTINGS, TCP_SETTINGS = example("Use the Forwarded header", "toml"), example(TCP, "toml")
UNTRUSTED_SETTINGS = EXTERNAL_URL_SETTINGS + example("Allow web pages to use the registry", "toml").removeprefix(
    "[http]"
)
SETUPS = {  # Those with the same settings are adjacent, which saves reloads.
    "nginx": (X_FORWARDED_SETTINGS, "nginx", NGINX),
    "haproxy": (X_FORWARDED_SETTINGS, "haproxy", HAPROXY),
    "haproxy-forwarded": (FORWARDED_SETTINGS, "haproxy", HAPROXY_FORWARDED),
    "haproxy-tcp-v2": (TCP_SETTINGS, "haproxy", example(TCP, "haproxy")),
    "haproxy-tcp-v1": (TCP_SETTINGS, "haproxy", example(TCP, "haproxy").replace("send-proxy-v2", "send-proxy")),
    "nginx-tcp-v1": (TCP_SETTINGS, "nginx", example(TCP, "nginx")),
}


class Site:
    """One node, and the address on which the tests run one proxy at a time."""

    def __init__(self, node: NodeProcess) -> None:
        self.node = node
        self.address, self._stats_address = free_addresses(2)
        self._certificate = node.directory / "registry.pem"
        make_certificate(self._certificate, node.directory / "registry.pem.key")

    def configure(self, toml: str) -> None:
        """Replace the node's HTTP and TLS settings, and wait until they apply."""
        node, before = self.node, self.node.config_file.read_text()
        defaults = {"http": msgspec.to_builtins(HttpConfig()), "listen": {"tls_certificate": "", "tls_key": ""}}
        for sections in (defaults, tomllib.loads(self._localize(toml))):
            node.configure({f"{name}.{key}": value for name, keys in sections.items() for key, value in keys.items()})
        if not node.is_running:
            node.start_and_wait()
        elif node.config_file.read_text() != before:
            stopped = len(node.events("gateway_stopped"))
            node.signal(signal.SIGHUP)
            node.wait_for("gateway_stopped", stopped + 1)

    def proxy(self, program: str, config: str) -> AbstractContextManager[None]:
        """Run nginx or HAProxy for the duration of the block."""
        if program == "haproxy":
            config = f"global\n    stats socket ipv4@{self._stats_address}\n{config}"
        return running_proxy(program, self._localize(config), self.address, self.node.directory)

    def client(self, source: str) -> httpx.Client:
        """Return a client of the proxy that connects from `source`, and tries to forge its address."""
        transport = httpx.HTTPTransport(
            verify=ssl.create_default_context(cafile=self._certificate), local_address=source
        )
        return httpx.Client(base_url=f"https://{self.address}", transport=transport, headers=FORGED, timeout=60)

    def passes_haproxy_check(self) -> bool:
        """Return whether HAProxy's latest health check of the first server got 200."""
        with socket.create_connection(split_address(self._stats_address), 60) as stats, stats.makefile() as lines:
            stats.sendall(b"show stat\n")
            (server,) = (row for row in csv.DictReader(lines) if row["svname"] == "eu-1")
        return (server["check_status"], server["check_code"]) == ("L7OK", "200")

    def event_addresses(self, repository: str) -> list[str]:
        """Return the distinct client addresses in the events of a repository, in order."""
        events = self.node.api("/events").raise_for_status().json()["items"]
        return [*dict.fromkeys(event["address"] for event in events if event.get("repository") == repository)]

    def _localize(self, text: str) -> str:
        return localize(text, self.address, self.node.address, self.node.directory)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with running_node(tmp_path_factory.mktemp("site"), gateways=1, start=False) as node:
        yield Site(node)


def push_and_pull_with_crane(site: Site, directory: Path, repository: str) -> str:
    """Push an image, check what a pull returns, and return the path of its layer."""
    workspace, image = Workspace(directory / "home", site.address), f"{site.address}/{repository}:v1"
    with tarfile.open(directory / "layer.tar", "w") as archive:
        entry = tarfile.TarInfo("data")
        entry.size = len(LAYER)
        archive.addfile(entry, io.BytesIO(LAYER))
    workspace.run("crane", "--insecure", "append", "-f", directory / "layer.tar", "-t", image)
    workspace.run("crane", "--insecure", "pull", "--format=oci", image, directory / "pulled")
    layer = max((directory / "pulled/blobs/sha256").iterdir(), key=lambda file: file.stat().st_size)
    with tarfile.open(layer) as archive:
        content = archive.extractfile("data")
        assert content
        assert content.read() == LAYER
    return f"/v2/{repository}/blobs/sha256:{layer.name}"


def test_default_health_check_of_haproxy_passes(site: Site) -> None:
    site.configure(X_FORWARDED_SETTINGS)
    config = re.sub("option httpchk .+", "option httpchk", HAPROXY)
    assert config != HAPROXY
    with site.proxy("haproxy", config):
        eventually(site.passes_haproxy_check)


@pytest.mark.parametrize("name", SETUPS)
def test_documented_configuration_works(site: Site, name: str, tmp_path: Path) -> None:
    settings, program, config = SETUPS[name]
    site.configure(settings)
    with site.proxy(program, config), site.client("127.0.0.2") as first, site.client("127.0.0.3") as second:
        if program == "haproxy":
            eventually(site.passes_haproxy_check)
        layer = push_and_pull_with_crane(site, tmp_path, name)
        ranges = "bytes=" + ",".join(f"{start:011}-{start + 9:011}" for start in range(0, 2_000_000, 2000))
        assert len(ranges) > 24_000
        response = first.get(layer, headers={"range": ranges})
        assert (response.status_code, response.content.lower().count(b"content-range: ")) == (206, 1000)
        assert first.post(f"/v2/{name}/blobs/uploads/").headers["location"].startswith(f"https://{site.address}/v2/")
        assert first.get("/api/v1/status", headers={"host": "localhost"}).status_code == 403
        first.headers.clear()
        assert first.get("/api/v1/status", headers={"host": "localhost"}).status_code == 403
        push_image(first, "first", name)
        push_image(second, "second", name)
        second.get(f"/v2/{name}/manifests/first", headers={"x-request-id": name}).raise_for_status()
    assert site.event_addresses(name) == ["127.0.0.1", "127.0.0.2", "127.0.0.3"]
    (logged,) = eventually(lambda: [line for line in site.node.events("request") if line["request_id"] == name])
    assert logged["client"] == "127.0.0.3"


def test_external_url_is_enough_for_a_proxy_that_is_not_trusted(site: Site, tmp_path: Path) -> None:
    site.configure(UNTRUSTED_SETTINGS)
    with site.proxy("nginx", NGINX), site.client("127.0.0.2") as client:
        push_and_pull_with_crane(site, tmp_path, "untrusted")
        response = client.post("/v2/a/blobs/uploads/", headers={"origin": "https://ui.example.com", "host": "other"})
        assert response.headers["location"].startswith(f"https://{site.address}/v2/")
        assert response.headers["access-control-allow-origin"] == "https://ui.example.com"
        push_image(client, "v2", "untrusted")
    assert site.event_addresses("untrusted") == ["127.0.0.1"]


def test_health_check_fails_while_the_node_drains(site: Site) -> None:
    site.configure(UNTRUSTED_SETTINGS)
    node, start = site.node, b"HEAD /healthz?scope=local HTTP/1.1\r\nHost: here\r\n"
    with socket.create_connection(split_address(node.address), 60) as connection:
        connection.sendall(start + b"\r\n" + start)  # The unfinished request keeps the connection open.
        assert connection.recv(4096).startswith(b"HTTP/1.1 200")
        node.signal(signal.SIGTERM)
        eventually(lambda: node.admin("/readyz").json()["registry"] == "draining")
        eventually(lambda: not is_listening(node.address))
        connection.sendall(b"\r\n")
        assert connection.recv(4096).startswith(b"HTTP/1.1 503")
    assert node.stop() == 0
