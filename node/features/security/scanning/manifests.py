"""The reader of the image graph, from which scans, admission and mirrors learn how manifests are related.

The graph has three kinds of edge:

- An *entry* of a parsed index carries trust. A signature, provenance, VEX statement or exception for the index also
  covers the entry. `with_ancestors` and `with_descendants` follow only entries.
- A *reference* is an entry, or any digest in the text of an opaque manifest. It keeps content from deletion, and
  copies follow it. `with_referenced` and `with_relatives` follow references, so they can only lead to a refusal.
- A `subject`, a cosign tag or a BuildKit annotation leads to an *attachment*. Any writer can add this edge, so it
  only shows where to look for evidence.

Reading the graph can take many milliseconds, so it must not happen on an event loop.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import cache
from typing import Literal, NamedTuple, TypeVar

import msgspec

from consensus.errors import InvalidManifest, InvalidName
from consensus.model.manifest import DOCKER_LIST, DOCKER_MANIFEST, OCI_INDEX, OCI_MANIFEST, is_foreign, is_opaque
from consensus.model.manifest_json import decode_document
from consensus.model.names import Digest, RepositoryName
from consensus.state import reachability
from consensus.state.scans.commands import Job, JobKind
from consensus.state.view import ReadTxn
from node.errors import TooLarge
from node.features.security.scanning.results import SignatureResult

MAX_RELATIVES = 2000  # The manifests that one decision may read.
MAX_RELATIVES_BYTES = 32 * 1024 * 1024
MAX_STEPS = 200_000  # The references that one decision may follow. Reading BYTES_PER_STEP of a result counts as one.
BYTES_PER_STEP = 256
MAX_ATTACHMENT_BYTES = 256 * 1024  # A larger manifest is never treated as a signature or an SBOM.
OWN_SBOM_ANNOTATION = "dev.meridian.scan.engine"

# The media types of layers. The writer chooses them, so they only select the check that a manifest gets.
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
_IMAGE_CONFIGS = (
    "application/vnd.oci.image.config.v1+json",
    "application/vnd.docker.container.image.v1+json",
    "application/octet-stream",  # Docker runs images with this type, and those without one.
    "",
)
# With these annotations, runtimes that pull lazily take a layer's files from within its blob or from another blob.
_LAZY_PULL_ANNOTATIONS = ("containerd.io/snapshot", "io.containers.", "io.github.containers.")
_IMAGE_FIELD = re.compile(r'"(fslayers|layers|manifests)"\s*+:\s*+\[')
_JSON_ESCAPE = re.compile(r"\\u([0-9a-fA-F]{4})")
_IMAGE_LAYERS = ("application/vnd.oci.image.layer.", "application/vnd.docker.image.rootfs.")

_MANIFEST = (
    "SELECT c.id, m.media_type, m.subject, m.time_ms, m.actor, c.bytes FROM contents c"
    " CROSS JOIN manifests m ON m.content = c.id AND m.repository = ? WHERE c.digest = ?"
)
_PARENTS = (
    "SELECT c.digest FROM manifest_children k INDEXED BY manifest_children_by_child"
    " CROSS JOIN contents c ON c.id = k.content WHERE k.repository = ? AND k.child = ? LIMIT ?"
)
_INDEXES = (
    "SELECT c.digest FROM manifest_children k INDEXED BY manifest_children_by_child"
    " CROSS JOIN manifests m USING (content, repository) CROSS JOIN contents c ON c.id = k.content"
    " WHERE k.repository = ? AND k.child = ? AND m.media_type IN (?, ?) LIMIT ?"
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
    """A manifest in a repository.

    `kind` follows from media types, which the writer chose. All layers of an "attachment" are labeled as documents
    such as signatures and SBOMs. `ManifestReader.content_problem` tells whether that is true.
    """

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
    config: LayerDescriptor | None = None
    resembles_image: bool = False  # It is opaque, but a client that guesses its type could find an image in it.

    @property
    def is_standard(self) -> bool:
        """Whether its bytes were validated as an OCI or Docker manifest or index when it was pushed."""
        return self.media_type in (OCI_MANIFEST, OCI_INDEX, DOCKER_MANIFEST, DOCKER_LIST)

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
        self.txn = txn
        self.repository = repository
        self._id = txn.repository_id(repository)
        self._count = self._bytes = self._steps = 0
        self._scope: set[Digest] | None = None
        self.get = cache(self._get)
        self.with_ancestors = cache(self._with_ancestors)
        self.with_descendants = cache(self._with_descendants)
        self.with_relatives = cache(self._with_relatives)
        self._parents = cache(self._read_parents)
        self._children = cache(self._read_children)
        self.with_referenced = cache(self._with_referenced)
        self._indexes = cache(self._read_indexes)
        self._attachments = cache(self._read_attachments)

    def limit_to(self, digest: Digest) -> None:
        """From now on, `with_ancestors` ignores the indexes that a promotion of this manifest would not copy."""
        self._scope = {part.digest for part in self.with_referenced(digest)}

    def leaves(self, digest: Digest) -> list[ManifestInfo]:
        """Return the images and other artifacts that a manifest is or contains, without attachments."""
        return [each for each in self.with_descendants(digest) if each.kind in ("image", "artifact")]

    def content_problem(self, manifest: ManifestInfo) -> str | None:
        """Return why a manifest is not of the kind that its media types declare, or "" if nothing contradicts them.

        Return None for an attachment whose blobs have not been checked yet. `verification_job` checks them.
        """
        if manifest.resembles_image:
            return f"it has the fields of an image, but the unsupported media type {manifest.media_type}"
        if manifest.kind != "attachment":
            return ""
        stored = self.result(manifest, JobKind.SIGNATURE, SignatureResult)
        return stored[0].content_problem if stored else None

    def verification_job(self, attachment: ManifestInfo) -> Job:
        """Return the job that checks the content of an attachment and verifies its signatures."""
        return Job(JobKind.SIGNATURE, self.repository, attachment.digest)

    def is_referrers_list(self, digest: Digest) -> bool:
        """Return whether an index lists only attachments of one subject (distribution-spec, referrers tag schema)."""
        entries = self.with_descendants(digest)[1:]
        if not all(entry.kind == "attachment" and entry.subject for entry in entries):
            return False
        return len({entry.subject for entry in entries}) == 1 and not self.absent_entries(digest)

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
        found = list[ManifestInfo]()
        text = str(digest)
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
        """Return a manifest and then its entries at any depth, as far as the repository has them."""

        def entries(parent: Digest) -> list[Digest]:
            manifest = self.get(parent)
            return self._children(parent) if manifest and manifest.kind == "index" else []

        return [found for part in self._walk([digest], entries) if (found := self.get(part))]

    def _with_ancestors(self, digest: Digest) -> list[Digest]:
        """Return a manifest and the indexes that contain it."""

        def parents(child: Digest) -> list[Digest]:
            return [each for each in self._spend(self._indexes(child)) if self._scope is None or each in self._scope]

        return self._walk([digest], parents)

    def _with_referenced(self, digest: Digest) -> list[ManifestInfo]:
        """Return a manifest and then all manifests in the repository that it keeps from deletion."""
        return [found for part in self._walk([digest], self._children) if (found := self.get(part))]

    def _with_relatives(self, digest: Digest) -> list[Digest]:
        """Return a manifest, everything that it references, and the manifests that reference any of those."""
        return self._walk((part.digest for part in self.with_referenced(digest)), self._parents)

    def _read_children(self, digest: Digest) -> list[Digest]:
        if (found := self.get(digest)) is None:
            return []
        return self.txn.inspect(lambda connection: reachability.children_of(connection, self._id, found.content))

    def _read_parents(self, digest: Digest) -> list[Digest]:
        return [Digest.from_bytes(e) for (e,) in self.txn.query(_PARENTS, self._id, digest.packed, MAX_RELATIVES + 1)]

    def _read_indexes(self, entry: Digest) -> list[Digest]:
        rows = self.txn.query(_INDEXES, self._id, entry.packed, OCI_INDEX, DOCKER_LIST, MAX_RELATIVES + 1)
        return [Digest.from_bytes(packed) for (packed,) in rows]

    def _read_attachments(self, digest: Digest) -> list[ManifestInfo]:
        found = self.txn.inspect(lambda c: reachability.attachments(c, self._id, digest, MAX_RELATIVES + 1))
        # A tag without a suffix is for a list of referrers. Promotions and mirrors do not copy a signature under it.
        attached = [target for tag, target in self._spend(found) if tag is None or "." in tag.value]
        manifests = map(self.get, dict.fromkeys(attached))
        return [manifest for manifest in manifests if manifest and manifest.kind == "attachment"]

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
            if not is_opaque(media_type):
                with suppress(InvalidManifest, InvalidName):
                    return _classify(artifact, body)
            return artifact._replace(resembles_image=_has_image_fields(body))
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
    layers = document.layers or []
    annotations = {k: v or "" for k, v in (document.annotations or {}).items()}
    manifest = manifest._replace(layers=layers, annotations=annotations, config=document.config)
    if document.manifests is not None:
        return manifest._replace(kind="artifact" if layers else "index", entries=document.manifests)
    if document.config is None:
        return manifest

    is_checkable = len(body) <= MAX_ATTACHMENT_BYTES and not document.config.is_foreign
    if is_checkable and layers and all(map(_is_labeled_as_document, layers)):
        return manifest._replace(kind="attachment")

    # Podman ignores the type of the config in a Docker manifest.
    has_image_config = manifest.media_type == DOCKER_MANIFEST or (document.config.media_type or "") in _IMAGE_CONFIGS
    has_image_layer = any((layer.media_type or "").startswith(_IMAGE_LAYERS) for layer in layers)
    return manifest._replace(kind="image") if has_image_config or has_image_layer else manifest


def _is_labeled_as_document(layer: LayerDescriptor) -> bool:
    is_pulled_lazily = any(name.startswith(_LAZY_PULL_ANNOTATIONS) for name in layer.annotations or ())
    return layer.has_type(*_ATTACHMENT_TYPES) and not layer.is_foreign and not is_pulled_lazily


def _has_image_fields(body: bytes) -> bool:
    """Search the text instead of parsing it, because Go accepts keys in any case, and JSON that msgspec rejects."""
    text = body.decode(errors="replace")
    unescaped = _JSON_ESCAPE.sub(lambda escape: chr(int(escape[1], 16)), text)
    return _IMAGE_FIELD.search(unescaped.casefold()) is not None
