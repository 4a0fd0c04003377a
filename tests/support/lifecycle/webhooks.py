"""Runs the webhook controller on an in-process node, and makes the changes that it reports."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from typing import Any, cast

import httpx

from chaos.harness import oci
from chaos.harness.images import digest_of
from node.features.lifecycle.webhooks.controller import deliver_webhooks
from node.metadata.rpc import MetadataClient
from tests.support.gateway.controllers import controller_context
from tests.support.lifecycle.receiver import SECRET
from tests.support.management import Json, ManagedNode, document
from tests.support.registries import PLAIN_MEDIA_TYPE
from tests.support.waiting import until


@dataclass
class FakeLeases:
    """A metadata server that reports the stable index `stable`, or is standalone while that is None."""

    stable: int | None = None

    async def wait_stable(self, index: int) -> None:
        await until(lambda: self.stable is None or self.stable >= index)


@asynccontextmanager
async def delivering(api: ManagedNode, leases: FakeLeases | None = None) -> AsyncIterator[None]:
    """Run the controller for the duration of the block, as one leader would."""
    context = replace(controller_context(api, "webhooks"), metadata=cast(MetadataClient, leases or FakeLeases()))
    task = asyncio.create_task(deliver_webhooks(context))
    try:
        yield
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


def webhook(url: str, name: str = "deploy", **spec: Any) -> Json:
    """Return a webhook that has a secret and selects `tag.*`, unless `spec` overrides that."""
    return document("Webhook", name, {"url": url, "events": ["tag.*"], "secret": SECRET, **spec})


async def put_manifest(
    api: ManagedNode, content: bytes, tag: str = "", media_type: str = PLAIN_MEDIA_TYPE, repository: str = "team/app"
) -> str:
    """Push a manifest, by digest unless there is a tag, and return its digest."""
    request = oci.put_manifest(repository, tag or digest_of(content), content, media_type)
    response = await oci.send(api.client, request, "http://localhost")
    assert response.status_code == 201, response.text
    return digest_of(content)


async def put_blob(api: ManagedNode, content: bytes) -> httpx.Response:
    """Upload a blob to team/app."""
    return (await oci.send(api.client, oci.post_blob("team/app", content), "http://localhost")).raise_for_status()


async def set_tags(api: ManagedNode, *tags: str, repository: str = "team/app") -> list[str]:
    """Point each tag at a manifest of its own, and return the subjects of the `tag.set` events."""
    for tag in tags:
        await put_manifest(api, tag.encode(), tag, repository=repository)
    return [f"{repository}:{tag}" for tag in tags]
