"""The content of a delivery: an event in the structured JSON format of CloudEvents 1.0, with details of its image."""

from __future__ import annotations

import asyncio
import re
import socket
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

from consensus.errors import InvalidName
from consensus.model.names import Digest, RepositoryName
from consensus.model.projects import project_of
from consensus.state.read.events import Event, EventType, changes_of, redact
from consensus.state.read.view import ReadTxn
from consensus.system import clock
from node.auth.kinds import PROJECT
from node.cluster.this_member import ThisMember
from node.config.addresses import split_address
from node.config.schema import Config
from node.errors import BlobUnknown, RegionDenied
from node.features.content.catalog.images import MAX_DOCUMENT_BYTES
from node.features.lifecycle.webhooks import queries
from node.features.lifecycle.webhooks.formats import Notification
from node.management.controllers import ControllerContext
from node.metadata.background_reads import LocalReader
from node.metadata.watch import EVENTS
from node.registry.checks import ContentChecks
from node.registry.images import queries as image_queries
from node.registry.images.description import JsonValue, kind_of, platform_of
from node.registry.purposes import Exemption, Requester
from node.telemetry.logs import timestamp
from replication.stores import StoreError

PARENT_WAIT_SECONDS = 2.0  # Clients push an index after its children.
MAX_PARENTS = 10
MAX_CHILDREN = 64  # This keeps a body below 32 KiB.

_DIGEST = re.compile(r"sha256:[0-9a-f]{64}|sha512:[0-9a-f]{128}")
_PLATFORM = re.compile(r"[A-Za-z0-9._/-]+")

_FIELDS = ("actor", "region", "repository", "tag", "digest", "previous", "resource", "detail", "other_repository")


class _Image(NamedTuple):
    """The `image` field of an event. `may_get_parent` is true without a tag, a parent and a subject."""

    fields: dict[str, Any]
    config: str
    may_get_parent: bool


def message_id(event: Event) -> str:
    """Return the id of an event. The hash tells apart events that got the same cursor before and after a restore."""
    return f"{event.cursor}-{event.hash[:6].hex()}"


def subject_of(event: Event) -> str:
    """Return the name of what an event is about, or "" for the cluster itself."""
    if not event.repository:
        return event.resource
    if event.type.startswith("repository."):
        return event.repository
    return f"{event.repository}:{event.tag}" if event.tag else f"{event.repository}@{event.digest}"


async def wait_for_parent(context: ControllerContext, event: Event) -> None:
    """If the event is about a manifest that was just pushed by digest, wait briefly for its index."""
    age_seconds = max(0, clock.cluster_ms() - event.time_ms) / 1000
    if event.type != EventType.MANIFEST_PUSHED or age_seconds >= PARENT_WAIT_SECONDS:
        return

    def is_settled(txn: ReadTxn) -> bool:
        image = _describe(event, txn)
        return not (image and image.may_get_parent)

    with suppress(TimeoutError):
        async with asyncio.timeout(PARENT_WAIT_SECONDS - age_seconds):
            await context.until(is_settled, EVENTS)


def as_seen_by(project: str, event: Event) -> Event:
    """Return an event without the name of another project's repository, or unchanged for a cluster-wide webhook."""
    if not project:
        return event
    return redact(event, lambda repository: project_of(repository) == project)


def registry_host(config: Config) -> str:
    """Return the host by which clients reach the registry. Without `http.external_url`, that is this node's."""
    if config.http.external_url:
        return config.http.external_url.rstrip("/").partition("://")[2]
    host, port = split_address(config.listen.address)
    listens_everywhere = host in ("0.0.0.0", "::")  # noqa: S104
    return f"{socket.gethostname()}:{port}" if listens_everywhere else config.listen.address


async def build_notification(
    read_local: LocalReader,
    this_member: ThisMember,
    requester: Requester,
    event: Event,
    registry: str,
    *,
    is_brief: bool = False,
) -> Notification:
    """Describe an event of the registry at the host `registry`. If it `is_brief`, it has no `image` and no `detail`."""
    data: dict[str, Any] = {"cursor": str(event.cursor)}
    data |= {name: getattr(event, name) for name in _FIELDS}
    if is_brief:
        data["detail"] = ""
    if event.type.startswith("drill."):
        changes = await read_local(partial(changes_of, cursors=[event.cursor]))
        data["drill"] = {change.field: change.new for change in changes[event.cursor]}

    image = None if is_brief else await read_local(partial(_describe, event))
    if image:
        checks = ContentChecks(this_member.region, read_local)
        repository = RepositoryName(event.repository)
        of_manifest = requester.exempt(Exemption.MOVES_NO_BLOB_DATA)
        await checks.authorize_read(of_manifest, repository, manifest=Digest.parse(event.digest), tag=event.tag)
        data["image"] = image.fields

        if image.config and not image.fields["platform"]:
            with suppress(StoreError, InvalidName, BlobUnknown, RegionDenied):
                of_config = requester.exempt(Exemption.RECORDED_BY_REQUEST)
                grant = await checks.authorize_read(of_config, repository, blob=Digest.parse(image.config))
                config = await this_member.read_blob(grant, MAX_DOCUMENT_BYTES)
                image.fields["platform"] = _valid_platform(_parse(config))

    cluster_id = await read_local(queries.cluster_id)
    attributes = {
        "specversion": "1.0",
        "id": message_id(event),
        "source": f"/meridian/clusters/{cluster_id}",
        "type": event.type,
        "subject": subject_of(event),
        "time": timestamp(event.time_ms),
        "datacontenttype": "application/json",
        "data": data,
    }
    cloud_event = {name: value for name, value in attributes.items() if value}
    project = await read_local(lambda txn: PROJECT.get(txn, project_of(event.repository)))
    is_public = project is not None and project.public
    created_ms = await read_local(partial(queries.repository_created_ms, event.repository))
    return Notification(event, cloud_event, registry, is_public, created_ms)


def _describe(event: Event, txn: ReadTxn) -> _Image | None:
    """Describe the manifest that an event names, if its repository has it now."""
    if not (event.repository and event.digest) or event.type.startswith("blob."):
        return None

    repository = txn.repository_id(RepositoryName(event.repository))
    digest = Digest.parse(event.digest)
    stored = queries.event_manifest(txn, repository, digest)
    if stored is None:
        return None

    manifest = _parse(stored.body)
    parents = image_queries.parents(txn, repository, digest, MAX_PARENTS, newest_first=True)
    newest_parent = queries.event_manifest(txn, repository, parents[0]) if parents else None
    fields = {
        "media_type": stored.media_type,
        "size_bytes": stored.image_bytes,
        "platform": _platform_in(_parse(newest_parent.body), event.digest) if newest_parent else "",
        "parents": [str(parent) for parent in parents],
        "children": _children(manifest),
    }
    config = manifest["config"]["digest"].text if kind_of(stored.artifact_type, manifest) == "image" else ""
    return _Image(fields, config, may_get_parent=not (stored.has_tag_or_subject or parents))


def _platform_in(index: JsonValue, digest: str) -> str:
    """Return the platform that an index states for one of its entries, or ""."""
    for entry in index["manifests"]:
        if entry["digest"].text == digest:
            return _valid_platform(entry["platform"])
    return ""


def _children(index: JsonValue) -> list[dict[str, str]]:
    """Return the first entries that have a valid digest. A manifest of an unknown type can contain any text there."""
    entries = (entry for entry in index["manifests"] if _DIGEST.fullmatch(entry["digest"].text))
    return [
        {"digest": entry["digest"].text, "platform": _valid_platform(entry["platform"])}
        for entry in islice(entries, MAX_CHILDREN)
    ]


def _valid_platform(value: JsonValue) -> str:
    platform = platform_of(value)
    return platform if _PLATFORM.fullmatch(platform) else ""


def _parse(content: bytes) -> JsonValue:
    return JsonValue.parse(content if len(content) <= MAX_DOCUMENT_BYTES else None, MAX_DOCUMENT_BYTES)
