"""The comparison of two images."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import Annotated, NamedTuple

from msgspec import Meta

from consensus.model.names import Digest, RepositoryName
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.access import Action
from node.errors import BlobUnknown, NotFound, RegionDenied, TooLarge
from node.features.content.catalog.api import require_repository
from node.features.content.catalog.images import MAX_DOCUMENT_BYTES
from node.features.content.catalog.queries import get_manifest
from node.features.reports import changes
from node.features.reports.changes import Differences, FindingChange, ImageScan, LayerChange, ValueChange
from node.features.reports.platforms import (
    PlatformName,
    images_by_platform,
    match_platform,
    parse_manifest,
    require_platform,
)
from node.features.security.scanning.api import ImageSelector
from node.features.security.scanning.report import ReportBuilder
from node.features.security.scanning.settings import ScanSettings
from node.management.operation import operation
from node.management.reads import read_in_background
from node.management.services import Services
from node.registry.checks import require_access
from node.registry.images.description import JsonValue, layers_of, platform_of
from node.registry.images.graph import ManifestReader
from node.registry.images.manifests import ManifestInfo
from node.registry.purposes import Exemption, Purpose
from node.schemas.api import Repository
from node.schemas.base import Schema
from replication.stores import StoreError

FETCH_SECONDS = 3.0  # How long a comparison waits for a configuration from another region.


class ComparisonQuery(ImageSelector, frozen=True):
    """A request to compare an old image with the new one in `reference`. `old_repository` defaults to `repository`."""

    old_reference: Annotated[str, Meta(max_length=255, description="The tag or digest of the old image.")]
    old_repository: Repository = ""
    platform: PlatformName = ""


class ComparedImage(Schema, frozen=True):
    """One side of a comparison.

    Attributes:
        digest, size_bytes: Those of the whole image or index.
        platform, platform_digest, platform_size_bytes: Those of the image whose content was compared.
    """

    repository: str
    digest: str
    size_bytes: int
    platform: str
    platform_digest: str
    platform_size_bytes: int


class ImageComparison(Schema, frozen=True):
    """The differences between two images.

    Attributes:
        identical: Whether the digests are equal. Findings can still differ between repositories.
        platforms: The platforms whose digests differ, or null if neither side is an index. The other parts are about
            one platform: the requested one, or else the first that both sides have and that differs.
        configuration: The configurations, and the annotations of the manifests.
    """

    old: ComparedImage
    new: ComparedImage
    identical: bool
    platforms: Differences[ValueChange] | None
    layers: Differences[LayerChange]
    configuration: Differences[ValueChange]
    packages: Differences[ValueChange]
    findings: Differences[FindingChange]


class _Config(NamedTuple):
    """A configuration, or the reason why it is not available."""

    content: bytes = b""
    problem: str = ""


class _Side(NamedTuple):
    """A requested manifest with its images by platform. `platform` and `config` belong to the selected one."""

    repository: RepositoryName
    root: ManifestInfo
    images: dict[str, ManifestInfo]
    has_absent_entries: bool
    platform: str = ""
    config: _Config = _Config()

    @property
    def image(self) -> ManifestInfo:
        return self.images[self.platform]


@operation("GET", "/comparisons/{repository}", Action.PULL, NotFound, TooLarge)
async def compare_images(services: Services, query: ComparisonQuery) -> ImageComparison:
    """Compare two images by layers, size, configuration, packages and findings.

    The caller must be allowed to pull from both repositories. The reads are audited, and do not count as pulls. A
    configuration that this region lacks is fetched, but no scan is requested.
    """
    old_selector = ImageSelector(query.old_repository or query.repository, query.old_reference)
    old = await _load(services, old_selector)
    new = await _load(services, query)

    old_platform, new_platform = _choose_platforms(old, new, query.platform)
    old = await _select(services, old, old_platform)
    new = await _select(services, new, new_platform)
    return await read_in_background(services, partial(_compare, old, new))


async def _load(services: Services, selector: ImageSelector) -> _Side:
    requester = services.requester(Purpose.DESCRIPTION).exempt(Exemption.MOVES_NO_BLOB_DATA)
    require_access(requester, RepositoryName.parse(selector.repository).value, Action.PULL)

    def read(txn: ReadTxn) -> _Side:
        repository, digest = selector.resolve(txn)
        reader = ManifestReader(txn, repository)
        root = reader.get(digest)
        assert root
        return _Side(repository, root, images_by_platform(reader, digest), bool(reader.absent_entries(digest)))

    side = await read_in_background(services, read)
    await services.registry.checks.authorize_read(requester, side.repository, manifest=side.root.digest)
    if side.images:
        return side

    config = await _read_config(services, side.repository, side.root)
    platform = platform_of(JsonValue.parse(config.content, MAX_DOCUMENT_BYTES)) or "unknown"
    return side._replace(images={platform: side.root}, platform=platform, config=config)


def _choose_platforms(old: _Side, new: _Side, wanted: str) -> tuple[str, str]:
    """Prefer a platform that both sides have and that differs. A single image has its platform already."""
    if wanted:
        old_platform = old.platform or require_platform(old.images, wanted)
        return old_platform, new.platform or require_platform(new.images, wanted)

    pairs = [(name, name) for name in new.images if name in old.images]
    for old_name, new_name in pairs:
        if old.images[old_name].digest != new.images[new_name].digest:
            return old_name, new_name
    if pairs:
        return pairs[0]

    old_platform = match_platform(old.images, new.platform) or next(iter(old.images))
    return old_platform, match_platform(new.images, old_platform) or next(iter(new.images))


async def _select(services: Services, side: _Side, platform: str) -> _Side:
    if side.platform:
        return side
    config = await _read_config(services, side.repository, side.images[platform])
    return side._replace(platform=platform, config=config)


async def _read_config(services: Services, repository: RepositoryName, image: ManifestInfo) -> _Config:
    if image.config is None or image.config.is_foreign:
        return _Config(problem="is not stored in this registry")
    if image.config.size > MAX_DOCUMENT_BYTES:
        return _Config(problem="is too large to compare")

    requester = services.requester(Purpose.DESCRIPTION).exempt(Exemption.RECORDED_BY_REQUEST)
    digest = Digest.parse(image.config.digest)
    try:
        grant = await services.registry.checks.authorize_read(requester, repository, blob=digest)
    except RegionDenied:
        return _Config(problem="is kept out of this region by a residency rule")
    except BlobUnknown:
        return _Config(problem="is not stored in this registry")

    with suppress(StoreError, TimeoutError):
        async with asyncio.timeout(FETCH_SECONDS):
            await services.this_member.fetch([digest], repository.value)
        return _Config(await services.this_member.read_blob(grant, MAX_DOCUMENT_BYTES))
    return _Config(problem="could not be fetched to this region; retry later")


def _compare(old: _Side, new: _Side, txn: ReadTxn) -> ImageComparison:
    old_summary = _summarize(txn, old)
    new_summary = _summarize(txn, new)
    old_scan = _scan_of(txn, old)
    new_scan = _scan_of(txn, new)
    return ImageComparison(
        old=old_summary,
        new=new_summary,
        identical=old.root.digest == new.root.digest,
        platforms=_compare_platforms(old, new),
        layers=changes.compare_layers(old.image, new.image, _commands(txn, old) | _commands(txn, new)),
        configuration=_compare_configs(old, new),
        packages=changes.compare_packages(old_scan, new_scan),
        findings=changes.compare_findings(old_scan, new_scan),
    )


def _summarize(txn: ReadTxn, side: _Side) -> ComparedImage:
    repository_id = require_repository(txn, side.repository.value)
    root = get_manifest(txn, repository_id, side.root.digest.packed)
    image = get_manifest(txn, repository_id, side.image.digest.packed)
    if root is None or image is None or image.content != side.image.content:
        raise NotFound(f"{side.repository}@{side.root.digest} has just been deleted")
    return ComparedImage(
        repository=side.repository.value,
        digest=str(side.root.digest),
        size_bytes=root.image_bytes,
        platform=side.platform,
        platform_digest=str(side.image.digest),
        platform_size_bytes=image.image_bytes,
    )


def _scan_of(txn: ReadTxn, side: _Side) -> ImageScan:
    reader = ManifestReader(txn, side.repository)
    builder = ReportBuilder(reader, side.image.digest, ScanSettings(txn), clock.cluster_ms())
    return ImageScan(builder.report, builder.packages)


def _commands(txn: ReadTxn, side: _Side) -> dict[str, str]:
    manifest = parse_manifest(ManifestReader(txn, side.repository), side.image)
    config = JsonValue.parse(side.config.content, MAX_DOCUMENT_BYTES)
    return {layer.digest: layer.command or layer.file for layer in layers_of(manifest, config)}


def _compare_platforms(old: _Side, new: _Side) -> Differences[ValueChange] | None:
    if "index" not in (old.root.kind, new.root.kind):
        return None

    notes = []
    digests = []
    for label, side in (("old", old), ("new", new)):
        digests.append({name: str(image.digest) for name, image in side.images.items()})
        if side.has_absent_entries:
            notes.append(f"the {label} index also lists images that are not stored here, which count as absent")
    return changes.compare_values(digests[0], digests[1], notes)


def _compare_configs(old: _Side, new: _Side) -> Differences[ValueChange]:
    values = []
    for label, side in (("old", old), ("new", new)):
        settings = changes.settings_of(side.config.content)
        if settings is None:
            problem = side.config.problem or "has an unknown format"
            return Differences("unknown", (f"the configuration of the {label} image {problem}",))

        settings |= {f"annotations.{name}": value for name, value in side.image.annotations.items()}
        if side.root is not side.image:
            settings |= {f"index.annotations.{name}": value for name, value in side.root.annotations.items()}
        values.append(settings)
    return changes.compare_values(values[0], values[1])
