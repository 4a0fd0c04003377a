"""The manifests of a repository as scans and admission see them: their kinds, their relatives and their results.

Reading them can take many milliseconds, so it must not happen on an event loop.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from functools import cache
from typing import Literal, NamedTuple, TypeVar

import msgspec

from consensus.errors import InvalidManifest, InvalidName
from consensus.model.manifest import is_opaque
from consensus.model.manifest_json import decode_document
from consensus.model.names import Digest, RepositoryName
from consensus.state import reachability
from consensus.state.scans.commands import JobKind
from consensus.state.view import ReadTxn
from node.errors import TooLarge

MAX_RELATIVES = 2000  # The manifests that one decision may read.
MAX_RELATIVES_BYTES = 32 * 1024 * 1024
MAX_ATTACHMENT_BYTES = 256 * 1024  # A larger manifest is never treated as a signature or an SBOM.
OWN_SBOM_ANNOTATION = "dev.meridian.scan.engine"

# The media types of layers. No container runtime unpacks any of these.
SIGNATURE_TYPE = re.compile(
    r"application/(vnd\.dev\.cosign\.simplesigning\.v1\+json|vnd\.dsse\.envelope\.v1\+json|jose\+json|cose"
    r"|vnd\.dev\.sigstore\.bundle(\.v0\.\d)?\+json)"
)
SBOM_TYPE = re.compile(r"(application|text)/(vnd\.cyclonedx|spdx)\+json")
_OTHER_ATTACHMENT_TYPE = re.compile(
    r"application/(vnd\.in-toto|vnd\.syft|(vnd\.)?openvex|sarif)\+json|application/vnd\.cyclonedx(\+xml)?|text/spdx"
)
_IMAGE_CONFIGS = ("application/vnd.oci.image.config.v1+json", "application/vnd.docker.container.image.v1+json")
_IMAGE_LAYERS = ("application/vnd.oci.image.layer.", "application/vnd.docker.image.rootfs.")

_MANIFEST = (
    "SELECT c.id, m.media_type, m.subject, m.time_ms, m.actor, c.bytes FROM contents c"
    " CROSS JOIN manifests m ON m.content = c.id AND m.repository = ? WHERE c.digest = ?"
)
_PARENTS = (
    "SELECT c.digest FROM manifest_children k INDEXED BY manifest_children_by_child"
    " CROSS JOIN contents c ON c.id = k.content WHERE k.repository = ? AND k.child = ? LIMIT ?"
)
_RESULT = "SELECT body, time_ms FROM job_results WHERE content = ? AND kind = ? AND scanner = ?"

T = TypeVar("T")


class LayerDescriptor(msgspec.Struct, rename="camel", frozen=True):
    """A layer or a configuration (image-spec, descriptor.md)."""

    digest: str
    size: int
    media_type: str | None = None
    annotations: dict[str, str | None] | None = None

    def has_type(self, *patterns: re.Pattern[str]) -> bool:
        """Return whether the media type, without its parameters, matches any of the patterns."""
        return any(each.fullmatch((self.media_type or "").partition(";")[0]) for each in patterns)


class _Document(msgspec.Struct, rename="camel"):
    config: LayerDescriptor | None = None
    layers: list[LayerDescriptor] | None = None
    manifests: msgspec.Raw = msgspec.Raw(b"null")
    annotations: dict[str, str | None] | None = None


class ManifestInfo(NamedTuple):
    """A manifest in a repository. An "attachment" has only layers such as signatures and SBOMs, whatever its tags."""

    content: int
    digest: Digest
    media_type: str
    size_bytes: int
    kind: Literal["index", "image", "attachment", "artifact"]
    subject: Digest | None
    pushed_ms: int
    pushed_by: str
    layers: list[LayerDescriptor]
    annotations: dict[str, str]

    @property
    def has_signatures(self) -> bool:
        """Whether it is an attachment with signatures or attestations."""
        return self.kind == "attachment" and any(each.has_type(SIGNATURE_TYPE) for each in self.layers)

    @property
    def is_own_sbom(self) -> bool:
        """Whether it is the SBOM of a scan by this registry."""
        return self.kind == "attachment" and self.subject is not None and OWN_SBOM_ANNOTATION in self.annotations

    @property
    def is_attached_sbom(self) -> bool:
        """Whether it is an SBOM that a user has attached."""
        return self.kind == "attachment" and not self.is_own_sbom and any(e.has_type(SBOM_TYPE) for e in self.layers)


class ManifestReader:
    """A reader of one repository within a transaction. Its methods raise TooLarge beyond MAX_RELATIVES."""

    def __init__(self, txn: ReadTxn, repository: RepositoryName) -> None:
        self.txn, self.repository, self._id = txn, repository, txn.repository_id(repository)
        self._count = self._bytes = 0
        self._scope: set[Digest] | None = None
        self.get = cache(self._get)
        self.attachments = cache(self._attachments)
        self.with_ancestors = cache(self._with_ancestors)

    def limit_to(self, digest: Digest) -> None:
        """From now on, ignore the indexes that a promotion of this manifest would not copy."""
        self._scope = {each.digest for each in self.with_descendants(digest)}

    def with_descendants(self, digest: Digest) -> list[ManifestInfo]:
        """Return a manifest and everything that it contains, as far as the repository has them."""

        def children(each: Digest) -> list[Digest]:
            if (found := self.get(each)) is None:
                return []
            return self.txn.inspect(lambda connection: reachability.children_of(connection, self._id, found.content))

        return [found for each in self._walk(digest, children) if (found := self.get(each))]

    def leaves(self, digest: Digest) -> list[ManifestInfo]:
        """Return the images and other artifacts that a manifest is or contains, without attachments."""
        return [each for each in self.with_descendants(digest) if each.kind in ("image", "artifact")]

    def result(self, of: ManifestInfo, kind: JobKind, type_: type[T], scanner: str = "") -> tuple[T, int] | None:
        """Return the result of a job and its Unix time in milliseconds, or None if there is none."""
        rows = self.txn.query(_RESULT, of.content, kind.value, scanner)
        return (msgspec.msgpack.decode(rows[0][0], type=type_), rows[0][1]) if rows else None

    def _with_ancestors(self, digest: Digest) -> list[Digest]:
        def parents(each: Digest) -> list[Digest]:
            rows = self.txn.query(_PARENTS, self._id, each.packed, MAX_RELATIVES + 1)
            found = [Digest.from_bytes(packed) for (packed,) in rows]
            return found if self._scope is None else [parent for parent in found if parent in self._scope]

        return self._walk(digest, parents)

    def _attachments(self, digest: Digest) -> list[ManifestInfo]:
        found = self.txn.inspect(lambda c: reachability.attachments(c, self._id, digest, MAX_RELATIVES + 1))
        manifests = (self.get(each) for each in dict.fromkeys(each for _, each in found))
        return [each for each in manifests if each and each.kind == "attachment"]

    def _walk(self, start: Digest, neighbors: Callable[[Digest], Iterable[Digest]]) -> list[Digest]:
        found, seen = [start], {start}
        for digest in found:
            found += (new := [each for each in neighbors(digest) if each not in seen])
            seen.update(new)
            self._check(len(found))
        return found

    def _get(self, digest: Digest) -> ManifestInfo | None:
        for content, media_type, subject, time_ms, actor, body in self.txn.query(_MANIFEST, self._id, digest.packed):
            self._count, self._bytes = self._count + 1, self._bytes + len(body)
            self._check(self._count)
            subject = Digest.from_bytes(subject) if subject else None
            artifact = ManifestInfo(content, digest, media_type, len(body), "artifact", subject, time_ms, actor, [], {})
            try:
                return artifact if is_opaque(media_type) else _classify(artifact, body)
            except (InvalidManifest, InvalidName):
                return artifact
        return None

    def _check(self, count: int) -> None:
        if count > MAX_RELATIVES or self._bytes > MAX_RELATIVES_BYTES:
            raise TooLarge(
                f"the image has too many platforms, indexes and attachments to check (the limits are {MAX_RELATIVES} "
                f"manifests and {MAX_RELATIVES_BYTES // 1024**2} MiB). Delete those that you do not need."
            )


def _classify(manifest: ManifestInfo, body: bytes) -> ManifestInfo:
    document = decode_document(body, lambda text: msgspec.json.decode(text, type=_Document))
    layers, annotations = document.layers or [], {k: v or "" for k, v in (document.annotations or {}).items()}
    manifest = manifest._replace(layers=layers, annotations=annotations)
    if bytes(document.manifests) != b"null":
        return manifest._replace(kind="artifact" if layers else "index")
    if layers and all(each.has_type(SIGNATURE_TYPE, SBOM_TYPE, _OTHER_ATTACHMENT_TYPE) for each in layers):
        return manifest if len(body) > MAX_ATTACHMENT_BYTES else manifest._replace(kind="attachment")
    has_image_config = document.config is not None and document.config.media_type in _IMAGE_CONFIGS
    is_image = has_image_config or any((each.media_type or "").startswith(_IMAGE_LAYERS) for each in layers)
    return manifest._replace(kind="image") if is_image else manifest
