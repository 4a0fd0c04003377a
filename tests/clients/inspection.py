"""Reads a registry with plain requests, so that tests can check what a client did without trusting another client."""

from __future__ import annotations

from dataclasses import dataclass

import httpx

from chaos.harness.client import NO_TLS
from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, digest_of
from tests.clients.layouts import DOCKER_LIST, DOCKER_MANIFEST, children_of
from tests.clients.security import Security

ACCEPT = ", ".join([IMAGE_INDEX, IMAGE_MANIFEST, DOCKER_LIST, DOCKER_MANIFEST])


@dataclass(frozen=True)
class RegistryInspector:
    """A reader of the registry at host:port that verifies the responses."""

    registry: str
    security: Security | None = None

    def client(self) -> httpx.Client:
        """Return a new client for the paths under /v2/, which uses Basic authentication if that is needed."""
        scheme, tls, auth = "http", NO_TLS, None
        if self.security:
            scheme, tls, auth = "https", self.security.certificate.client_context(), self.security.robot
        return httpx.Client(
            base_url=f"{scheme}://{self.registry}/v2/", auth=auth, trust_env=False, timeout=60, verify=tls
        )

    def request(self, method: str, path: str) -> httpx.Response:
        """Send one request for a path under /v2/."""
        with self.client() as client:
            return client.request(method, path, headers={"Accept": ACCEPT})

    def exists(self, path: str) -> bool:
        """Return whether a HEAD request finds `path`. Any status other than 200 or 404 fails the test."""
        status = self.request("HEAD", path).status_code
        assert status in (200, 404), f"HEAD {path}: {status}"
        return status == 200

    def digest(self, repository: str, reference: str) -> str:
        """Return the digest of a manifest, computed from its bytes."""
        response = self.request("GET", f"{repository}/manifests/{reference}")
        assert response.status_code == 200, f"{repository}:{reference}: {response.status_code} {response.text}"
        assert response.headers["Docker-Content-Digest"] == digest_of(response.content)
        return digest_of(response.content)

    def tags(self, repository: str) -> list[str]:
        """Return the repository's tags in the registry's order, or an empty list if the repository is unknown."""
        response = self.request("GET", f"{repository}/tags/list")
        return list(response.json()["tags"] or []) if response.status_code == 200 else []

    def tree(self, repository: str, reference: str) -> dict[str, bytes]:
        """Return all content reachable from a manifest, by digest, verifying each digest."""
        pending = [("manifests", self.digest(repository, reference))]
        contents: dict[str, bytes] = {}
        while pending:
            kind, digest = pending.pop()
            response = self.request("GET", f"{repository}/{kind}/{digest}")
            assert response.status_code == 200, f"{repository}@{digest}: {response.status_code}"
            assert digest_of(response.content) == digest
            contents[digest] = response.content
            child_kind = "manifests" if kind == "manifests" and "manifests" in response.json() else "blobs"
            children = children_of(response.content) if kind == "manifests" else []
            pending += [(child_kind, child) for child in children if child not in contents]
        return contents
