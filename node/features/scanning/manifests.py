"""The manifests of a repository as scans and admission see them: their kinds, their relatives and their results.

Reading them can take many milliseconds, so it must not happen on an event loop.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from typing import Literal, NamedTuple, TypeVar

import msgspec

from consensus.errors import InvalidManifest, InvalidName
from consensus.model.manifest import is_foreign, is_opaque
from consensus.model.manifest_json import decode_document
from consensus.model.names import Digest, RepositoryName
from consensus.state import reachability
from consensus.state.scans.commands import JobKind
from consensus.state.view import ReadTxn
from node.errors import TooLarge

MAX_RELATIVES = 2000  # The manifests that one decision may read.
MAX_RELATIVES_BYTES = 32 * 1024 * 1024
MAX_STEPS = 200_000  # The references that one decision may follow. Reading BYTES_PER_STEP of a result counts as one.
BYTES_PER_STEP = 256
MAX_ATTACHMENT_BYTES = 256 * 1024  # A larger manifest is never treated as a signature or an SBOM.
OWN_SBOM_ANNOTATION = "dev.meridian.scan.engine"

# The media types of layers. No container runtime unpacks any of these.
SIGNATURE_TYPE = re.compile(
    r"application/(vnd\.dev\.cosign\.simplesigning\.v1\+json|vnd\.dsse\.envelope\.v1\+json|jose\+json|cose"
    r"|vnd\.dev\.sigstore\.bundle(\.v0\.\d)?\+json)"
)
_SBOM_TYPE = re.compile(r"(application|text)/(vnd\.cyclonedx|spdx)\+json")
_OTHER_ATTACHMENT_TYPE = re.compile(
    r"application/(vnd\.in-toto|vnd\.syft|(vnd\.)?openvex|sarif)\+json|application/vnd\.cyclonedx(\+xml)?|text/spdx"
)
_ATTACHMENT_TYPES = (SIGNATURE_TYPE, _SBOM_TYPE, _OTHER_ATTACHMENT_TYPE)
# cosign and BuildKit name the type of an attestation in these annotations.
_PREDICATE_ANNOTATIONS = ("predicateType", "dev.sigstore.bundle.predicateType", "in-toto.io/predicate-type")
_BUILDKIT_SUBJECT = "vnd.docker.reference.digest"  # An annotation of an attestation's entry in its index.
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
    """A layer, a configuration or an entry of an index (image-spec, descriptor.md)."""

    digest: str
    size: int
    media_type: str | None = None
    annotations: dict[str, str | None] | None = None
    urls: list[str | None] | None = None

    @property
    def is_foreign(self) -> bool:
        """Whether the push did not have to prove access to the layer. It may belong to others, so it is never read."""
        return is_foreign(self.media_type, self.urls)

    def has_type(self, *patterns: re.Pattern[str]) -> bool:
        """Return whether the media type, without its parameters, matches any of the patterns."""
        return any(each.fullmatch((self.media_type or "").partition(";")[0]) for each in patterns)


class _Document(msgspec.Struct, rename="camel"):
    config: LayerDescriptor | None = None
    layers: list[LayerDescriptor] | None = None
    manifests: list[LayerDescriptor] | None = None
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
    entries: Sequence[LayerDescriptor] = ()  # Those of an index.

    @property
    def has_signatures(self) -> bool:
        """Whether it is an attachment with signatures or attestations."""
        return self.kind == "attachment" and any(each.has_type(SIGNATURE_TYPE) for each in self.layers)

    @property
    def is_own_sbom(self) -> bool:
        """Whether it is the SBOM of a scan by this registry."""
        return self.kind == "attachment" and self.subject is not None and OWN_SBOM_ANNOTATION in self.annotations

    @property
    def sbom_layers(self) -> list[LayerDescriptor]:
        """The SBOMs that a user has attached, plain or as attestations. They only add findings, so none is verified."""

        def is_sbom(layer: LayerDescriptor) -> bool:
            types = " ".join((layer.annotations or {}).get(name) or "" for name in _PREDICATE_ANNOTATIONS) + shared
            return layer.has_type(_SBOM_TYPE) or "cyclonedx" in types or "spdx" in types

        shared = " ".join(self.annotations.get(name, "")[:200] for name in _PREDICATE_ANNOTATIONS)
        return [*filter(is_sbom, self.layers)] if self.kind == "attachment" and not self.is_own_sbom else []


class ManifestReader:
    """A reader of one repository within a transaction. Its methods raise TooLarge beyond the limits above."""

    def __init__(self, txn: ReadTxn, repository: RepositoryName) -> None:
        self.txn, self.repository, self._id = txn, repository, txn.repository_id(repository)
        self._count = self._bytes = self._steps = 0
        self._scope: set[Digest] | None = None
        self.get = cache(self._get)
        self.with_ancestors, self.with_descendants = cache(self._with_ancestors), cache(self._with_descendants)
        self.with_relatives = cache(self._with_relatives)
        self._parents, self._children = cache(self._read_parents), cache(self._read_children)
        self._attachments = cache(self._read_attachments)

    def limit_to(self, digest: Digest) -> None:
        """From now on, `with_ancestors` ignores the indexes that a promotion of this manifest would not copy."""
        self._scope = {each.digest for each in self.with_descendants(digest)}

    def leaves(self, digest: Digest) -> list[ManifestInfo]:
        """Return the images and other artifacts that a manifest is or contains, without attachments."""
        return [each for each in self.with_descendants(digest) if each.kind in ("image", "artifact")]

    def absent_entries(self, digest: Digest) -> list[str]:
        """Return the digests that an index lists, at any depth, but that are not among its manifests here.

        A client may still get such an entry from the blobs, from a URL or from the index itself, and run it.
        """
        parts = self.with_descendants(digest)
        present = {str(each.digest) for each in parts}
        return [entry.digest for each in parts for entry in self._spend(each.entries) if entry.digest not in present]

    def attachments(self, digest: Digest) -> Sequence[ManifestInfo]:
        """Return the attachments that refer to a manifest by their subject or their tag."""
        return self._spend(self._attachments(digest))

    def attached_sboms(self, digest: Digest) -> list[ManifestInfo]:
        """Return the SBOMs that users have attached to a manifest or its indexes, or that BuildKit has added."""
        found, text = list[ManifestInfo](), str(digest)
        for holder in filter(None, map(self.get, self.with_ancestors(digest))):
            found += self.attachments(holder.digest)
            for entry in self._spend(holder.entries):
                if (entry.annotations or {}).get(_BUILDKIT_SUBJECT) == text:
                    found += filter(None, [self.get(Digest.parse(entry.digest))])
        return [each for each in found if self._spend(each.layers) and each.sbom_layers]

    def result(self, of: ManifestInfo, kind: JobKind, type_: type[T], scanner: str = "") -> tuple[T, int] | None:
        """Return the result of a job and its Unix time in milliseconds, or None if there is none."""
        rows = self.txn.query(_RESULT, of.content, kind.value, scanner)
        self._spend(range(len(rows[0][0]) // BYTES_PER_STEP if rows else 0))
        return (msgspec.msgpack.decode(rows[0][0], type=type_), rows[0][1]) if rows else None

    def _with_descendants(self, digest: Digest) -> list[ManifestInfo]:
        """Return a manifest and everything that it contains, as far as the repository has them."""
        return [found for each in self._walk([digest], self._children) if (found := self.get(each))]

    def _with_ancestors(self, digest: Digest) -> list[Digest]:
        """Return a manifest and the indexes that contain it."""

        def parents(child: Digest) -> list[Digest]:
            return [each for each in self._spend(self._parents(child)) if self._scope is None or each in self._scope]

        return self._walk([digest], parents)

    def _with_relatives(self, digest: Digest) -> list[Digest]:
        """Return a manifest, everything that it contains, and the indexes that contain any of those."""
        return self._walk((each.digest for each in self.with_descendants(digest)), self._parents)

    def _read_children(self, digest: Digest) -> list[Digest]:
        if (found := self.get(digest)) is None:
            return []
        return self.txn.inspect(lambda connection: reachability.children_of(connection, self._id, found.content))

    def _read_parents(self, digest: Digest) -> list[Digest]:
        return [Digest.from_bytes(e) for (e,) in self.txn.query(_PARENTS, self._id, digest.packed, MAX_RELATIVES + 1)]

    def _read_attachments(self, digest: Digest) -> list[ManifestInfo]:
        found = self.txn.inspect(lambda c: reachability.attachments(c, self._id, digest, MAX_RELATIVES + 1))
        manifests = (self.get(each) for each in dict.fromkeys(each for _, each in self._spend(found)))
        return [each for each in manifests if each and each.kind == "attachment"]

    def _walk(self, start: Iterable[Digest], neighbors: Callable[[Digest], list[Digest]]) -> list[Digest]:
        seen = set(found := [*start])
        for digest in found:
            found += (new := [each for each in self._spend(neighbors(digest)) if each not in seen])
            seen.update(new)
            self._check(len(found))
        return found

    def _spend(self, items: Sequence[T]) -> Sequence[T]:
        """Count the items as steps, and return them."""
        self._steps += 1 + len(items)
        self._check(0)
        return items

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
        if count > MAX_RELATIVES or self._bytes > MAX_RELATIVES_BYTES or self._steps > MAX_STEPS:
            raise TooLarge(
                f"the image has too many platforms, indexes and attachments to check (the limits are {MAX_RELATIVES} "
                f"manifests, {MAX_RELATIVES_BYTES // 1024**2} MiB and {MAX_STEPS} references). Delete those that you "
                "do not need."
            )


def _classify(manifest: ManifestInfo, body: bytes) -> ManifestInfo:
    document = decode_document(body, lambda text: msgspec.json.decode(text, type=_Document))
    layers, annotations = document.layers or [], {k: v or "" for k, v in (document.annotations or {}).items()}
    manifest = manifest._replace(layers=layers, annotations=annotations)
    if document.manifests is not None:
        return manifest._replace(kind="artifact" if layers else "index", entries=document.manifests)
    if layers and all(each.has_type(*_ATTACHMENT_TYPES) and not each.is_foreign for each in layers):
        return manifest if len(body) > MAX_ATTACHMENT_BYTES else manifest._replace(kind="attachment")
    has_image_config = document.config is not None and document.config.media_type in _IMAGE_CONFIGS
    is_image = has_image_config or any((each.media_type or "").startswith(_IMAGE_LAYERS) for each in layers)
    return manifest._replace(kind="image") if is_image else manifest
