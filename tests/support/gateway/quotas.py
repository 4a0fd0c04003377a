"""Documents and requests for the tests of quotas."""

from __future__ import annotations

from typing import Any

import httpx

from chaos.harness.images import digest_of
from tests.support.gateway.node import image
from tests.support.management import Json, ManagedNode, document


def settings(**spec: Any) -> Json:
    """Return the document of the cluster's settings."""
    return document("ClusterSettings", "default", spec)


def quota(**spec: Any) -> Json:
    """Return the document of the Quota of the project `team`."""
    return document("Quota", "team", spec)


async def upload(api: ManagedNode, repository: str, blob: bytes) -> httpx.Response:
    """Upload a blob in one request."""
    params = {"digest": digest_of(blob)}
    return await api.node.client.post(f"/v2/{repository}/blobs/uploads/", params=params, content=blob)


async def push(api: ManagedNode, repository: str, tag: str, *layers: bytes) -> httpx.Response:
    """Push an image, and return the first refusal or else the last response."""
    for blob in (b"{}", *layers):
        response = await upload(api, repository, blob)
        if response.status_code != 201:
            return response
    return await api.node.push_manifest(repository, tag, image(*layers))


async def promote(api: ManagedNode, source: str, *targets: str) -> httpx.Response:
    """Promote one image to each of the targets."""
    images = [{"source": source, "target": target} for target in targets]
    return await api.client.post("/promotions", json={"images": images})


def refusal(response: httpx.Response) -> tuple[str, str]:
    """Return the kind of limit that refused a request to the OCI API, and its name."""
    assert response.status_code == 403, response.text
    detail = response.json()["errors"][0]["detail"]
    return detail["kind"], detail["rule"]
