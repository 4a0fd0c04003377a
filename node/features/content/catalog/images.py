"""The operations that list and describe images. Here, an image is any manifest, including a chart or a signature."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Literal, NamedTuple

from msgspec.structs import replace

from consensus.errors import InvalidName
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.tag_order import UNDATED
from consensus.state.read.catalog import ListedTag
from consensus.state.read.view import ReadTxn
from node import errors
from node.access import Action, ReadGrant
from node.errors import NotFound
from node.features.content.catalog import queries
from node.features.content.catalog.api import require_repository
from node.features.content.catalog.search import SortedQuery
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.registry.images import description
from node.registry.images.description import ImageKind, ImageLayer, JsonValue
from node.registry.images.queries import referrers
from node.registry.purposes import Exemption, Purpose
from node.schemas.api import Page, Repository, Time
from node.schemas.base import Schema
from node.schemas.images import ImageQuery
from node.telemetry.logs import timestamp
from replication.peers.messages import TransferCause, TransferReason
from replication.stores import StoreError

MAX_ATTACHMENTS = 20
MAX_DOCUMENT_BYTES = 1024 * 1024  # Larger manifests and configurations are not parsed.
MAX_LISTED_DOCUMENT_BYTES = 64 * 1024  # The same limit in a list.

_COSIGN_TAGS: dict[str, ImageKind] = {".sig": "signature", ".att": "attestation", ".sbom": "sbom"}


class ImagesQuery(SortedQuery, frozen=True, kw_only=True):
    """A request for a page of a repository's images.

    Attributes:
        view: With "tags", there is one item per tag, except for the `sha256-*` tags that attach artifacts to images.
            "untagged" lists the manifests that have no tag and belong to no other manifest. "all" lists every manifest.
            Those two views ignore `text`.
    """

    repository: Repository
    view: Literal["tags", "untagged", "all"] = "tags"


class RelatedImage(Schema, frozen=True):
    """A manifest that is attached to an image, or the entry of an index for one platform."""

    kind: ImageKind
    digest: str
    size_bytes: int
    artifact_type: str = ""
    platform: str = ""


class ImageSummary(Schema, frozen=True):
    """A tag or a manifest.

    Attributes:
        tags: The tag that this item stands for, or else up to 20 of the manifest's tags.
        size_bytes: The size of the manifest, its blobs and its child manifests with their blobs.
        platforms: The platforms. The list is empty while this region lacks the configuration of a single image.
        attachments: Up to 20 referrers, followed by the artifacts that cosign and BuildKit attach in their own ways.
        updated: The time at which the tag was last set, or else the time of the manifest's first push. For an
            imported tag, it is the time that its source gave.
        undated: Whether the tag was imported without a time. `updated` is then the time of the import.
    """

    tags: tuple[str, ...]
    digest: str
    kind: ImageKind
    media_type: str
    artifact_type: str
    size_bytes: int
    platforms: tuple[str, ...]
    attachments: tuple[RelatedImage, ...]
    updated: Time
    updated_by: str
    undated: bool = False


class ImageDetails(Schema, frozen=True):
    """The content of a manifest and its configuration. Lists have up to 200 items, and long texts are shortened.

    Attributes:
        subject: The digest of the manifest that this one is attached to, or "".
        children: The entries of an index, without its attestations.
        properties: The main values of the configuration, keyed by labels for people.
        notes: Sentences that explain what is left out.
    """

    summary: ImageSummary
    subject: str
    children: tuple[RelatedImage, ...]
    layers: tuple[ImageLayer, ...]
    properties: dict[str, str]
    environment: tuple[str, ...]
    labels: dict[str, str]
    annotations: dict[str, str]
    notes: tuple[str, ...]


class _Loaded(NamedTuple):
    """An image without its configuration. `config` is the digest of that, if it should be read."""

    summary: ImageSummary
    manifest: JsonValue
    config: Digest | None
    note: str


@operation("GET", "/repositories/{repository}/images", Action.PULL, NotFound)
async def list_images(services: Services, query: ImagesQuery) -> Page[ImageSummary]:
    """List the tags or manifests of a repository, sorted, with their platforms and attached artifacts.

    A configuration that this region lacks is fetched in the background.
    """

    def read(txn: ReadTxn) -> list[_Loaded]:
        repository = require_repository(txn, query.repository)
        loader = _Loader(txn, query.repository)
        listing = queries.Listing(query.text.lower(), query.offset, query.limit + 1, query.sort, query.descending)
        if query.view == "tags":
            return [
                loader.load(Digest.from_bytes(tag.digest), MAX_LISTED_DOCUMENT_BYTES, tag)
                for tag in queries.find_tags(txn, repository, listing)
            ]
        digests = queries.find_manifests(txn, repository, listing, only_untagged=query.view == "untagged")
        return [loader.load(Digest.from_bytes(packed), MAX_LISTED_DOCUMENT_BYTES) for packed in digests]

    images = await read_in_background(services, read)
    repository = RepositoryName(query.repository)
    requester = services.requester(Purpose.DESCRIPTION).exempt(Exemption.MOVES_NO_BLOB_DATA)
    await services.registry.checks.authorize_read(requester, repository)

    try:
        configs = await _read_configs(services, repository, images, MAX_LISTED_DOCUMENT_BYTES)
    except errors.RegionDenied:
        return query.page([image.summary for image in images])
    summaries = [_with_platform(image.summary, config) for image, config in zip(images, configs, strict=True)]
    return query.page(summaries)


@operation("GET", "/images/{repository}/manifests/{reference}", Action.PULL, NotFound)
async def describe_image(services: Services, query: ImageQuery) -> ImageDetails:
    """Get the platforms, layers, build steps, configuration and attached artifacts of a tag or manifest.

    The read is audited, but does not count as a pull. A configuration that this region lacks is fetched in the
    background.
    """
    repository, reference = query.parse()

    def read(txn: ReadTxn) -> tuple[_Loaded, list[RelatedImage]]:
        view = txn.resolve(repository, reference)
        if view is None:
            raise NotFound(f"manifest {reference} not found in repository {repository}")
        loader = _Loader(txn, repository.value)
        tag = queries.get_tag(txn, loader.repository_id, reference.value) if isinstance(reference, Tag) else None
        image = loader.load(view.digest, MAX_DOCUMENT_BYTES, tag)
        return image, loader.entries(image.manifest, attestations=False)

    image, children = await read_in_background(services, read)
    requester = services.requester(Purpose.DESCRIPTION).exempt(Exemption.MOVES_NO_BLOB_DATA)
    tag = reference.value if isinstance(reference, Tag) else ""
    digest = Digest.parse(image.summary.digest)
    await services.registry.checks.authorize_read(requester, repository, manifest=digest, tag=tag)

    manifest = image.manifest
    config, note = await _read_config(services, repository, image)
    notes = [text for text in (image.note, note) if text]
    summary = _with_platform(image.summary, config)
    config = config or JsonValue()
    if manifest["layers"].is_cut or manifest["manifests"].is_cut or config["history"].is_cut:
        notes.append(f"Only the first {description.MAX_ITEMS} layers, build steps or platforms are listed.")

    return ImageDetails(
        summary=summary,
        subject=manifest["subject"]["digest"].text,
        children=tuple(children),
        layers=description.layers_of(manifest, config),
        properties=description.properties_of(summary.kind, config),
        environment=tuple(variable.text for variable in config["config"]["Env"]),
        labels=config["config"]["Labels"].pairs,
        annotations=manifest["annotations"].pairs,
        notes=tuple(notes),
    )


class _Loader:
    """The reader of one repository's images within a transaction."""

    def __init__(self, txn: ReadTxn, repository: str) -> None:
        self._txn = txn
        self._name = RepositoryName(repository)
        self.repository_id = require_repository(txn, repository)
        self._get = partial(queries.get_manifest, txn, self.repository_id)

    def load(self, digest: Digest, max_bytes: int, tag: ListedTag | None = None) -> _Loaded:
        row = self._get(digest.packed)
        assert row
        source = queries.manifest_bytes(self._txn, row.content, max_bytes)
        manifest = JsonValue.parse(source, max_bytes)
        kind = description.kind_of(row.artifact_type, manifest)
        runnable = [entry for entry in manifest["manifests"] if not description.is_attestation(entry)]
        platforms = [description.platform_of(entry["platform"]) for entry in runnable]

        last_change = tag or row
        source_ms = tag.source_ms if tag else None
        summary = ImageSummary(
            tags=(tag.name,) if tag else tuple(sorted((row.tags or "").split())),
            digest=str(digest),
            kind=kind,
            media_type=row.media_type,
            artifact_type=row.artifact_type or "",
            size_bytes=row.image_bytes,
            platforms=tuple(dict.fromkeys(filter(None, platforms))),
            attachments=(*self._referrers(digest), *self.entries(manifest, attestations=True)[:MAX_ATTACHMENTS]),
            updated=timestamp(source_ms or last_change.time_ms),
            updated_by=last_change.actor,
            undated=source_ms == UNDATED,
        )

        config = _digest(manifest["config"]) if kind in ("image", "chart", "model") else None
        blob = self._txn.blob(self._name, config) if config else None
        if blob and blob.size_bytes > max_bytes:
            return _Loaded(summary, manifest, config=None, note="The configuration is too large to show.")
        if source is None or manifest.is_too_complex:
            return _Loaded(summary, manifest, config=None, note="The manifest is too large to show.")
        return _Loaded(summary, manifest, config=config if blob else None, note="")

    def entries(self, index: JsonValue, *, attestations: bool) -> list[RelatedImage]:
        """Return either the attestations in an index or its other entries, if the repository has them."""
        related = []
        for entry in index["manifests"]:
            if description.is_attestation(entry) != attestations:
                continue
            digest = _digest(entry)
            row = self._get(digest.packed) if digest else None
            if row is None:
                continue

            if attestations:
                related.append(RelatedImage("attestation", str(digest), row.image_bytes))
            else:
                kind = description.kind_of(row.artifact_type, JsonValue())
                platform = description.platform_of(entry["platform"])
                related.append(RelatedImage(kind, str(digest), row.image_bytes, platform=platform))
        return related

    def _referrers(self, subject: Digest) -> list[RelatedImage]:
        """Return the manifests that are attached by their subject or by a cosign tag, whose suffix gives the kind."""
        related: dict[Digest, RelatedImage] = {}
        for digest in referrers(self._txn, self.repository_id, subject, MAX_ATTACHMENTS):
            if row := self._get(digest.packed):
                kind = description.kind_of(row.artifact_type, JsonValue())
                related[digest] = RelatedImage(kind, str(digest), row.image_bytes, row.artifact_type or "")

        for suffix, kind in _COSIGN_TAGS.items():
            if tag := queries.get_tag(self._txn, self.repository_id, f"{subject.algorithm}-{subject.hex}{suffix}"):
                digest = Digest.from_bytes(tag.digest)
                related[digest] = RelatedImage(kind, str(digest), tag.image_bytes)
        return list(related.values())


async def _read_config(services: Services, repository: RepositoryName, image: _Loaded) -> tuple[JsonValue | None, str]:
    """Return an image's configuration, and the reason why it is not shown or ""."""
    try:
        (config,) = await _read_configs(services, repository, [image], MAX_DOCUMENT_BYTES)
    except errors.RegionDenied:
        return None, "The configuration is not shown, because a residency rule denies this repository in this region."
    if config is None and image.config:
        return None, "The configuration is not in this region yet. It has been requested from another region."
    if config is not None and config.is_too_complex:
        return config, "The configuration is too large to show."
    return config, ""


async def _read_configs(
    services: Services, repository: RepositoryName, images: Sequence[_Loaded], max_bytes: int
) -> list[JsonValue | None]:
    """Return the configuration of each image if this member has it, and queue the others for fetching.

    Raises:
        RegionDenied: a residency rule denies the repository in this region.
    """
    requester = services.requester(Purpose.DESCRIPTION).exempt(Exemption.RECORDED_BY_REQUEST)
    grants = []
    for digest in {image.config for image in images if image.config}:
        with suppress(errors.BlobUnknown):
            grants.append(await services.registry.checks.authorize_read(requester, repository, blob=digest))

    found: dict[Digest | None, JsonValue] = {}

    async def read(grant: ReadGrant) -> None:
        with suppress(StoreError):
            content = await services.this_member.read_blob(grant, max_bytes)
            found[grant.digest] = JsonValue.parse(content, max_bytes)

    await asyncio.gather(*map(read, grants))

    missing = [grant.digest for grant in grants if grant.digest not in found]
    if missing:
        with suppress(StoreError):
            await services.this_member.request_fetch(
                missing, TransferReason(TransferCause.INTERNAL_READ, repository.value)
            )
    return [found.get(image.config) for image in images]


def _with_platform(summary: ImageSummary, config: JsonValue | None) -> ImageSummary:
    platform = description.platform_of(config) if config and summary.kind == "image" else ""
    return replace(summary, platforms=(platform,)) if platform else summary


def _digest(descriptor: JsonValue) -> Digest | None:
    with suppress(InvalidName):
        return Digest.parse(descriptor["digest"].text)
    return None
