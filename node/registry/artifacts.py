"""The OCI artifacts that the registry creates itself, such as SBOMs and advisories (image-spec, manifest.md)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from hashlib import sha256
from typing import Any

import msgspec

from consensus.model.manifest import OCI_MANIFEST, parse_manifest
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.proposer import Proposer
from consensus.state.commands.blobs import RecordBlobs
from consensus.state.commands.manifests import PutManifest
from consensus.system import clock
from node.access import SystemCaller
from node.metadata.outcomes import propose_or_raise
from node.registry.checks import ContentChecks
from node.registry.purposes import Purpose, Requester
from node.registry.rules import Addition, ArrivingBlob
from node.storage.base import require_not_erased
from node.telemetry.audit import no_audit
from replication.stores import BlobStore, StoreError, UploadStore

EMPTY_TYPE = "application/vnd.oci.empty.v1+json"
EMPTY_CONTENT = b"{}"

_REQUESTER = Requester(Purpose.OWN_ARTIFACT, SystemCaller("artifacts"), no_audit)

Descriptor = Mapping[str, Any]


def descriptor(media_type: str, digest: Digest, size_bytes: int) -> Descriptor:
    """Return an OCI descriptor."""
    return {"mediaType": media_type, "digest": str(digest), "size": size_bytes}


class ArtifactWriter:
    """A writer into this member's store. Methods raise the errors of `authorize_add`, of stores and of logs."""

    def __init__(self, uploads: UploadStore, blobs: BlobStore, proposer: Proposer, checks: ContentChecks) -> None:
        self._uploads = uploads
        self._blobs = blobs
        self._proposer = proposer
        self._checks = checks

    async def put_blob(self, repository: RepositoryName, content: bytes) -> Digest:
        """Store a blob and link it to the repository."""
        digest = _digest_of(content)
        await self._checks.authorize_add(_REQUESTER, Addition(repository, arriving=ArrivingBlob(digest, len(content))))
        upload = await self._uploads.begin()
        try:
            await upload.write(content)
            started = clock.monotonic()
            blob = await upload.commit(digest)
            await propose_or_raise(self._proposer, RecordBlobs(repository, self._blobs.store_id, (blob,)))
            await require_not_erased(self._blobs, digest, blob.size_bytes, started)
        finally:
            with suppress(StoreError):  # Upload expiry removes any leftovers.
                await upload.abort()
        return digest

    async def put_artifact(
        self,
        repository: RepositoryName,
        artifact_type: str,
        layers: Sequence[Descriptor],
        tag: Tag | None = None,
        **fields: object,
    ) -> Digest:
        """Push a manifest for up to 400 layers that the repository has. `fields` are added to the manifest.

        Raises:
            ManifestIncomplete: the repository lacks a layer.
            RuleViolated: a quota or a tag rule forbids the push.
        """
        config = descriptor(EMPTY_TYPE, await self.put_blob(repository, EMPTY_CONTENT), len(EMPTY_CONTENT))
        head = {"schemaVersion": 2, "mediaType": OCI_MANIFEST, "artifactType": artifact_type}
        content = msgspec.json.encode({**head, "config": config, "layers": layers, **fields})

        digest = _digest_of(content)
        facts = parse_manifest(content, OCI_MANIFEST).facts
        tags = (tag,) if tag else ()
        await propose_or_raise(self._proposer, PutManifest(repository, digest, len(content), content, facts, tags))
        return digest


def _digest_of(content: bytes) -> Digest:
    return Digest("sha256", sha256(content).hexdigest())
