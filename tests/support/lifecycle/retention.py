"""A repository of an in-process node, with short ways to fill it and to run retention policies on it."""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import count
from typing import Any

from chaos.harness.images import IMAGE_INDEX, IMAGE_MANIFEST, digest_of, references
from tests.support.gateway.node import descriptor_for_digest, index
from tests.support.management import Json, ManagedNode, document

_seeds = count()


def policy(name: str = "policy", **spec: Any) -> Json:
    """Return a retention policy for `team/**` that never needs confirmation, unless `spec` says otherwise."""
    return document("RetentionPolicy", name, {"repositories": ["team/**"], "max_removed_percent": 100, **spec})


def signature_tag(digest: str) -> str:
    return f"{digest.replace(':', '-')}.sig"


@dataclass
class Repo:
    """One repository. An empty tag stands for a push by digest."""

    api: ManagedNode
    name: str = "team/app"
    pushed: list[str] = field(default_factory=list)

    async def image(self, tag: str = "", *, subject: str = "", seed: str = "", **fields: Any) -> str:
        fields |= {"subject": descriptor_for_digest(subject, IMAGE_MANIFEST)} if subject else {}
        self.pushed.append(await self.api.node.push_image(self.name, tag or "*", seed or str(next(_seeds)), **fields))
        return self.pushed[-1]

    async def images(self, *tags: str) -> list[str]:
        return [await self.image(tag) for tag in tags]

    async def index(self, tag: str, *children: str) -> str:
        """Push an index, and return its digest, or "" if one of its descendants is missing."""
        content = index(*children, annotations={"seed": str(next(_seeds))})
        reference = tag or digest_of(content)
        if (await self.api.node.push_manifest(self.name, reference, content, media_type=IMAGE_INDEX)).is_error:
            return ""
        self.pushed.append(digest_of(content))
        return digest_of(content)

    async def docker_push(self, tag: str) -> list[str]:
        """Push two children and then their index under one tag, as Docker 26 does. Return the digests in that order."""
        children = await self.images(tag, tag)
        return [*children, await self.index(tag, *children)]

    async def push_again(self, digest: str, tag: str = "") -> bool:
        """Push an existing manifest again, and return whether that succeeded."""
        found = await self.api.node.client.get(f"/v2/{self.name}/manifests/{digest}")
        media_type = found.headers["content-type"]
        return found.is_success and (
            (
                await self.api.node.push_manifest(self.name, tag or digest, found.content, media_type=media_type)
            ).is_success
        )

    async def delete(self, reference: str) -> bool:
        return (await self.api.node.client.delete(f"/v2/{self.name}/manifests/{reference}")).is_success

    async def pin(self, reference: str, seconds: int = 3600) -> bool:
        body = {"images": [{"repository": self.name, "reference": reference}], "seconds": seconds}
        return (await self.api.client.post("/pins", json=body)).is_success

    async def tags(self) -> dict[str, str]:
        names = (await self.api.node.client.get(f"/v2/{self.name}/tags/list")).json()["tags"]
        heads = {name: await self.api.node.client.head(f"/v2/{self.name}/manifests/{name}") for name in names}
        # A running policy can remove a tag after it has been listed.
        present = {name: response for name, response in heads.items() if response.status_code != 404}
        return {name: response.headers["docker-content-digest"] for name, response in present.items()}

    async def manifests(self) -> set[str]:
        """Return those of the pushed manifests that still exist."""
        client = self.api.node.client
        return {each for each in self.pushed if (await client.head(f"/v2/{self.name}/manifests/{each}")).is_success}

    async def pull(self, reference: str) -> set[str]:
        """Pull an image completely, which must succeed, and return the digests of its manifests."""
        response = (await self.api.node.client.get(f"/v2/{self.name}/manifests/{reference}")).raise_for_status()
        pulled = {digest_of(response.content)}
        for kind, digest in references(response.headers["content-type"], response.content):
            if kind == "manifest":
                pulled |= await self.pull(digest)
            else:
                (await self.api.node.client.head(f"/v2/{self.name}/blobs/{digest}")).raise_for_status()
        return pulled

    async def decisions(self) -> dict[str, str]:
        """Return the preview as "action: reason", by tag or digest."""
        rows = (await self.api.get("/retention/preview", repositories=self.name))["items"]
        return {row["tag"] or row["digest"]: f"{row['action']}: {row['reason']}" for row in rows}

    async def run(self, **fields: Any) -> Json:
        return await self.api.post("/retention/runs", **fields)
