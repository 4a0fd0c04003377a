"""A real registry behind a faulty proxy, as the upstream of a test."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import httpx

from chaos.harness.images import ANY_MANIFEST, digest_of
from chaos.harness.node import NodeProcess, Settings
from consensus.system import entropy
from tests.support.distribution.proxy import FaultyProxy, faulty_proxy
from tests.support.security.images import Pushable, image_of
from tests.support.security.remote import apply_resource, push
from tests.support.waiting import eventually

ALLOW_LOOPBACK: Settings = {"outbound.allowed_networks": ["127.0.0.0/8"]}
STORED_ONLY = {"cache-control": "only-if-cached"}


@dataclass(frozen=True)
class Origin:
    """The upstream `name`, whose prefix is the same. `client` reaches the registry without the proxy."""

    name: str
    client: httpx.Client
    proxy: FaultyProxy

    def apply(self, node: NodeProcess, **spec: Any) -> None:
        """Create or replace the Upstream resource."""
        apply_resource(node, "Upstream", self.name, **{"url": self.proxy.url, "prefix": self.name} | spec)

    def publish(self, tag: str, item: Pushable | None = None, repository: str = "") -> Pushable:
        """Push an image, by default a new one, to the repository that has the same name as the upstream."""
        item = item or new_image()
        push(self.client, repository or self.name, item, tag)
        return item

    def cache(self, client: httpx.Client, tag: str, item: Pushable | None = None) -> Pushable:
        """Publish an image, and pull its tag from Meridian until it is stored. An index gets no platforms."""
        item = self.publish(tag, item)

        def is_cached() -> bool:
            get_manifest(client, self.cached, tag)
            for blob in item.blobs:
                client.head(f"/v2/{self.cached}/blobs/{digest_of(blob)}")
            return is_stored(client, self.cached, item.digest)

        eventually(is_cached)
        return item

    @property
    def cached(self) -> str:
        """The name under which Meridian stores the repository of `publish`."""
        return f"{self.name}/{self.name}"


@contextmanager
def origin_at(address: str) -> Iterator[Origin]:
    """Yield a new upstream for the registry at `host:port`, which must not require credentials."""
    with faulty_proxy(address) as proxy, httpx.Client(base_url=f"http://{address}", trust_env=False) as client:
        client.event_hooks["request"] = [_keep_upload_state]
        client.event_hooks["response"] = [_remember_upload_state]
        yield Origin(f"up{entropy.token_bytes(4).hex()}", client, proxy)


_UPLOAD_QUERIES: dict[str, httpx.QueryParams] = {}


def _remember_upload_state(response: httpx.Response) -> None:
    if response.status_code == 202:
        location = httpx.URL(response.headers.get("location", ""))
        _UPLOAD_QUERIES[location.path] = location.params


def _keep_upload_state(request: httpx.Request) -> None:
    """Restore the query of an upload URL, which httpx replaces when the digest is added."""
    request.url = request.url.copy_merge_params(_UPLOAD_QUERIES.pop(request.url.path, {}))


def new_image(*sizes: int) -> Pushable:
    """Return an image with random layers of these sizes, or with one small layer."""
    config = json.dumps({"id": entropy.new_uuid()}).encode()
    return image_of(*map(entropy.token_bytes, sizes or (1000,)), config=config)


def get_manifest(client: httpx.Client, repository: str, reference: str, **headers: str) -> httpx.Response:
    return client.get(f"/v2/{repository}/manifests/{reference}", headers={"accept": ANY_MANIFEST, **headers})


def pull(client: httpx.Client, repository: str, reference: str) -> str:
    """Pull an image with its blobs, verify them, and return its digest."""
    response = get_manifest(client, repository, reference)
    assert response.status_code == 200, response.text
    assert response.headers["docker-content-digest"] == digest_of(response.content)
    for each in (response.json()["config"], *response.json()["layers"]):
        blob = client.get(f"/v2/{repository}/blobs/{each['digest']}")
        assert (blob.status_code, digest_of(blob.content)) == (200, each["digest"]), blob.text[:300]
    return digest_of(response.content)


def is_stored(client: httpx.Client, repository: str, reference: str) -> bool:
    """Return whether Meridian has committed a manifest."""
    return get_manifest(client, repository, reference, **STORED_ONLY).status_code == 200


def message_of(response: httpx.Response) -> str:
    return str(response.json()["errors"][0]["message"])
