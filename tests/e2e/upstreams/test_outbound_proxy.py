"""Real nodes and commands with an outbound proxy and private CAs. tests/deploy repeats this with tinyproxy."""

from __future__ import annotations

import socket
from http.server import ThreadingHTTPServer
from pathlib import Path

import pytest

from chaos.harness.images import digest_of
from tests.support.cli import meridian
from tests.support.distribution.origin import new_image, pull
from tests.support.distribution.servers import QuietHandler
from tests.support.identity.issuer import FakeIssuer
from tests.support.nodes import running_cluster, running_node
from tests.support.outbound.proxy import PASSWORD, ForwardProxy, serving, use_tls
from tests.support.security.images import Pushable
from tests.support.security.remote import push

pytestmark = pytest.mark.slow


class _RedirectingRegistry(ThreadingHTTPServer):
    """A registry with the image app:v1, whose blobs are on another host."""

    def __init__(self, image: Pushable, storage_url: str) -> None:
        class Handler(QuietHandler):
            def do_GET(self) -> None:
                if "/blobs/" in self.path:
                    self.respond(307, location=storage_url + self.path)
                elif self.path in ("/v2/app/manifests/v1", f"/v2/app/manifests/{image.digest}"):
                    headers = {"content-type": image.media_type, "docker-content-digest": image.digest}
                    self.respond(200, image.manifest, **headers)
                elif self.path.startswith("/v2/app/tags/list"):
                    self.respond(200, b'{"tags": []}' if "last=" in self.path else b'{"tags": ["v1"]}')
                else:
                    self.respond(200 if self.path == "/v2/" else 404)

            do_HEAD = do_GET

        super().__init__(("127.0.0.1", 0), Handler)


def test_import_uses_the_proxy_and_trusts_a_private_ca_besides_that_of_the_storage(tmp_path: Path) -> None:
    image = new_image()
    storage = FakeIssuer()
    storage_ca = use_tls(storage, tmp_path, "storage.example.com")
    storage.responses = {f"/v2/app/blobs/{digest_of(blob)}": (200, blob) for blob in image.blobs}
    registry = _RedirectingRegistry(image, f"https://storage.example.com:{storage.server_port}")
    registry_ca = use_tls(registry, tmp_path, "registry.example.com")
    source = f"registry.example.com:{registry.server_port}"

    with serving(storage), serving(registry), serving(ForwardProxy()) as proxy, running_node(tmp_path / "node") as node:
        command = ("image", "import", f"https://{source}", "--repository", "app", "--source-ca", str(registry_ca))
        variables = {"SSL_CERT_FILE": str(storage_ca), "HTTP_PROXY": proxy.url}
        refused = meridian(*command, cwd=node.directory, HTTPS_PROXY=f"other:{PASSWORD}@{proxy.address}", **variables)
        assert "status 407" in refused.stderr
        assert PASSWORD not in refused.stderr

        result = meridian(*command, cwd=node.directory, HTTPS_PROXY=proxy.url, **variables)
        assert result.returncode == 0, result
        with node.client() as client:
            assert pull(client, "app", "v1") == image.digest
    assert set(proxy.requests) == {f"CONNECT {source}", f"CONNECT storage.example.com:{storage.server_port}"}


def test_members_never_use_the_proxy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as proxy:
        url = f"http://127.0.0.1:{proxy.getsockname()[1]}"
        for name in ("grpc_proxy", "http_proxy", "https_proxy", "all_proxy"):
            monkeypatch.setenv(name, url)
            monkeypatch.setenv(name.upper(), url)
        for name in ("no_proxy", "NO_PROXY", "no_grpc_proxy"):
            monkeypatch.delenv(name, raising=False)

        with running_cluster(tmp_path, "eu-1", "us-1", gateways=1) as cluster:
            first, second = cluster.nodes.values()
            with first.client() as writer, second.client() as reader:
                digest = push(writer, "app", new_image(), "v1")
                assert pull(reader, "app", "v1") == digest

        proxy.setblocking(False)
        with pytest.raises(BlockingIOError):
            proxy.accept()
