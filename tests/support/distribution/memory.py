"""An `ImageSource` in memory, whose methods build images. Tests can also make it inconsistent."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import aiohttp

from chaos.harness import images
from consensus.model.manifest import parse_manifest
from consensus.model.names import Digest, Reference, RepositoryName, Tag
from consensus.system.tasks import run_all
from node.features.external.client.client import RemoteManifest
from node.features.external.client.copy import ImageCopier
from node.features.external.client.push import RegistryWriter
from node.features.external.client.session import RegistrySession, RemoteError
from node.features.external.client.spec import RemoteRegistry
from tests.support.content import typed_digest

CHUNK_BYTES = 64 * 1024


def entry(manifest: RemoteManifest) -> images.Json:
    """Return the descriptor of a manifest."""
    return images.descriptor_of(manifest.content, manifest.media_type)


class MemorySource:
    """All repositories share the manifests and blobs, and each has its own tags. `reads` counts the downloads."""

    def __init__(self) -> None:
        self.blobs: dict[Digest, bytes] = {}
        self.manifests: dict[Digest, RemoteManifest] = {}
        self.tagged = defaultdict[RepositoryName, dict[Tag, Digest]](dict)
        self.reads = Counter[Digest]()
        self._referrers = defaultdict[Digest | None, list[Digest]](list)

    def add(self, name: str, content: bytes, media_type: str = "") -> RemoteManifest:
        """Add a manifest. `name` is REPOSITORY:TAG, or "" for a manifest without a tag."""
        manifest = RemoteManifest(typed_digest(content), content, parse_manifest(content, media_type))
        self.manifests[manifest.digest] = manifest
        self._referrers[manifest.parsed.facts.subject].append(manifest.digest)
        if name:
            repository, tag = name.split(":")
            self.tagged[RepositoryName(repository)][Tag(tag)] = manifest.digest
        return manifest

    def image(self, name: str, *contents: bytes, **fields: Any) -> RemoteManifest:
        """Add an image with these layers. `fields` adds or replaces fields of the manifest."""
        rootfs = {"type": "layers", "diff_ids": [images.digest_of(each) for each in contents]}
        config = json.dumps({"architecture": "amd64", "os": "linux", "rootfs": rootfs}).encode()
        self.blobs |= {typed_digest(each): each for each in (config, *contents)}
        layers = [images.descriptor_of(each, images.LAYER) for each in contents]
        return self.add(name, images.build_manifest(images.descriptor_of(config, images.CONFIG), layers, **fields))

    def index(self, name: str, *children: RemoteManifest) -> RemoteManifest:
        """Add an index whose children have different platforms."""
        platforms = ({"platform": {"os": "linux", "architecture": each}} for each in ("amd64", "arm64", "s390x"))
        entries = [entry(child) | platform for child, platform in zip(children, platforms, strict=False)]
        return self.add(name, images.build_index(entries))

    def referrer(self, subject: RemoteManifest, content: bytes) -> RemoteManifest:
        """Add an artifact without a tag that refers to `subject`."""
        return self.image("", content, subject=entry(subject), artifactType="application/vnd.example.note")

    async def push_to(self, address: str, **credentials: Any) -> None:
        """Copy all tags to the registry at `host:port`."""
        async with registry_writer(address, **credentials) as writer:
            copier = ImageCopier(self, writer)
            for name, tags in self.tagged.items():
                await run_all(copier.copy(name, tag, name, [tag]) for tag in tags)

    async def resolve(self, repository: RepositoryName, reference: Reference) -> Digest | None:
        digest = self.tagged[repository].get(reference) if isinstance(reference, Tag) else reference
        return digest if digest in self.manifests else None

    async def manifest(self, repository: RepositoryName, reference: Reference) -> RemoteManifest | None:
        if (digest := await self.resolve(repository, reference)) is None:
            return None
        self.reads[digest] += 1
        return self.manifests[digest]

    async def blob(self, repository: RepositoryName, digest: Digest) -> tuple[int | None, AsyncGenerator[bytes]]:
        if (content := self.blobs.get(digest)) is None:
            raise RemoteError("returned 404 Not Found", 404)
        self.reads[digest] += 1

        async def chunks() -> AsyncGenerator[bytes]:
            for start in range(0, len(content), CHUNK_BYTES):
                yield content[start : start + CHUNK_BYTES]

        return len(content), chunks()

    async def tags(self, repository: RepositoryName) -> list[Tag]:
        return [*self.tagged[repository]]

    async def referrers(self, repository: RepositoryName, subject: Digest) -> list[Digest] | None:
        return self._referrers[subject]


@asynccontextmanager
async def registry_writer(address: str, *, single_post: bool = False, **fields: Any) -> AsyncIterator[RegistryWriter]:
    """Yield a client for the registry at `host:port`. `fields` are those of RemoteRegistry."""
    async with aiohttp.ClientSession(auto_decompress=False) as http:
        session = RegistrySession(http, RemoteRegistry(url=f"http://{address}", **fields))
        yield RegistryWriter(session, single_post=single_post)
