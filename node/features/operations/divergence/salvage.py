"""Recovery of the writes that only a halted member has, by making them again on the cluster as an ordinary client.

The two histories have the same events up to some cursor, which their hash chains reveal. This member's later events
name the objects that it changed, and its state has their final values. Those values are written to the cluster, unless
the cluster's own later events name the same object. A value that the cluster already has is left alone, so a replay is
safe to repeat. Nothing is written under a name that renames have given to different repositories in the two histories.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import closing, suppress
from functools import partial
from typing import Literal, get_args

import httpx
import msgspec

from consensus.errors import DECODE_ERRORS
from consensus.model import globs
from consensus.model.names import Digest, RepositoryName, Tag
from consensus.model.policy import RESIDENCY_KIND
from consensus.model.projects import PROJECT_KIND, repositories_of, split_name
from consensus.state.commands.scans import NoticeType
from consensus.state.read import events
from consensus.state.read.catalog import RepositoryTexts, read_texts
from consensus.state.read.events import Event, EventType
from consensus.state.read.resources import get_resource
from consensus.state.read.view import ReadTxn
from node.auth.kinds import ROBOT, USER
from node.auth.state import EXTERNAL_USER
from node.features.content.history.events import EventPage, EventRecord
from node.features.operations.divergence import queries
from node.features.operations.divergence.renames import Renames, new_name
from node.features.security.admission.kinds import admission_policies
from node.features.security.scanning.signatures import ADMISSION_KIND
from node.features.security.scanning.suppression.withdrawals import WITHDRAWALS_KIND
from node.management.operation import PREFIX
from node.registry.images import queries as image_queries
from node.resources.kinds import KindCatalog
from node.schemas.api import MAX_PAGE_SIZE, ErrorResponse, Page
from node.schemas.base import Schema
from node.schemas.resources import ResourceDocument
from node.telemetry.logs import timestamp
from replication.stores import BlobNotFound, BlobReader, BlobStore, StoreError

CHUNK_BYTES = 1024 * 1024

Status = Literal["missing", "replayed", "present", "conflict", "failed", "skipped"]

# Residency rules must be in effect before blobs move, and nothing can be deleted while it is referenced.
_REPLAY_ORDER = ("resource", "manifest.pushed", "manifest.restored", "tag", "manifest.deleted", "blob")
_NOT_WRITES = (EventType.IMAGE_REPLICATED, *get_args(NoticeType))  # They name an image, but do not change it.
_REPEAT_REVOCATION = "credentials are not replayed, so repeat the changes to this account, including any revocation"


class SalvageError(Exception):
    """The histories cannot be compared, or one write cannot be replayed."""


class Write(Schema, frozen=True):
    """This member's last change to one object after the histories parted. The fields are those of its event."""

    type: str
    name: str
    digest: str
    time: str
    actor: str
    status: Status
    reason: str = ""


class Salvage:
    """The comparison of a halted member's state (`txn`) with the cluster that `http` reaches.

    With `replay`, the missing writes are made on the cluster, with blobs from `blobs`. A replayed manifest gets a new
    pusher and age. If an admission policy depends on those, it is replayed only with `as_new_pushes`.
    """

    def __init__(
        self,
        txn: ReadTxn,
        blobs: BlobStore,
        http: httpx.AsyncClient,
        *,
        kinds: KindCatalog,
        replay: bool,
        as_new_pushes: bool = False,
    ) -> None:
        self._kinds = {kind.name: kind for kind in kinds.public}
        self._txn = txn
        self._blobs = blobs
        self._http = http
        self._replay = replay
        self._as_new_pushes = as_new_pushes
        self._cursor = 0  # The cluster's events have been read up to here.
        self._changed: dict[str, str] = {}  # The type of the cluster's last change to each object.
        self._tagged: set[str] = set()  # Manifests that must not be deleted, because a tag may still point at them.
        self._own_renames = Renames()  # The two attributes above use the current names of this member.
        self._cluster_renames = Renames()
        self._rename_events: list[Event] = []
        self._purged: set[str] = set()  # The digests that the cluster has purged from any repository.
        self._revoked: set[str] = set()  # The accounts whose credentials only this member may have revoked.
        self._missing_limits: dict[str, ResourceDocument] = {}  # This member's resources that were not replayed.
        self._listed: dict[str, list[ResourceDocument]] = {}  # The cluster's resources by kind, after their replay.

    async def has_common_history(self) -> bool:
        """Return whether the cluster has any of this member's events, or the member has none. Raises as `run` does."""
        return events.latest_cursor(self._txn) == 0 or await self._last_common_cursor() > 0

    async def run(self) -> list[Write]:
        """Return the writes that this member made after the histories parted, each with its outcome.

        Raises:
            SalvageError, httpx.HTTPError: the cluster's events cannot be read.
        """
        self._cursor = await self._last_common_cursor()
        latest: dict[str, Event] = {}
        original: dict[str, str] = {}  # The targets that the tags had when the histories parted.
        for event in self._own_events():
            name = _name(event)
            latest.pop(name, None)  # This keeps the objects in the order of their last changes.
            latest[name] = event
            original.setdefault(name, event.previous)
            if _may_revoke_credentials(event):
                self._revoked.add(name)

        writes = []
        for event in sorted(latest.values(), key=_replay_position):
            try:
                status, reason = await self._salvage(event)
            except (SalvageError, StoreError, httpx.HTTPError) as error:
                status = "failed"
                reason = str(error) or repr(error)
                self._tagged.add(f"{event.repository}@{original[_name(event)]}")

            write = Write(
                type=event.type,
                name=_name(event),
                digest=event.digest,
                time=timestamp(event.time_ms),
                actor=event.actor,
                status=status,
                reason=reason,
            )
            writes.append(write)
        return writes

    def _own_events(self) -> Iterator[Event]:
        """Yield this member's events since the histories parted. All except renames have their current repository."""
        self._rename_events = list(filter(new_name, _events_after(self._txn, self._cursor)))
        for event in self._rename_events:
            self._own_renames.follow(event)

        earlier = Renames()
        for event in _events_after(self._txn, self._cursor):
            earlier.follow(event)
            if new_name(event):
                yield event
            elif event.type != EventType.REPOSITORY_RENAMED:
                yield event._replace(repository=self._own_renames.current(earlier.original(event.repository)))

    def _own_name(self, cluster_name: str) -> str:
        return self._own_renames.current(self._cluster_renames.original(cluster_name))

    def _is_repeated(self, rename: Event) -> bool:
        return all(self._own_name(name) == name for name in (rename.repository, new_name(rename)))

    async def _last_common_cursor(self) -> int:
        """Find by bisection the last event that both histories have."""
        newest = _event_page(await self._get_events("latest", 1)).cursor
        low = events.anchor(self._txn).cursor
        high = min(events.latest_cursor(self._txn), int(newest))
        while low < high:
            middle = (low + high + 1) // 2
            if await self._is_common(middle) is False:
                high = middle - 1
            else:  # The event is common, or the cluster has trimmed it.
                low = middle

        if low == 0:
            return 0
        if low != high or not await self._is_common(low):
            raise SalvageError("cannot tell where the histories parted, because the events of that time are trimmed")
        return low

    async def _is_common(self, cursor: int) -> bool | None:
        """Return whether the cluster has this member's event at `cursor`, or None if it has trimmed that cursor."""
        response = await self._get_events(cursor - 1, 1)
        if response.status_code == 410:
            return None
        (event,) = _event_page(response).items
        return queries.event_hash(self._txn, cursor) == bytes.fromhex(event.hash)

    async def _get_events(self, after: int | str, limit: int) -> httpx.Response:
        return await self._http.get(f"{PREFIX}/events", params={"after": after, "limit": limit})

    async def _read_changes(self) -> None:
        """Read the cluster's new events. Call this after reading the value on which a conditional write relies."""
        while True:
            page = _event_page(await self._get_events(self._cursor, MAX_PAGE_SIZE))
            for record in page.items:
                self._cluster_renames.follow(record)
                event = msgspec.structs.replace(record, repository=self._own_name(record.repository))
                if event.type not in (*_NOT_WRITES, EventType.REPOSITORY_RENAMED):
                    self._changed[_name(event)] = event.type
                if event.type.endswith(".purged"):
                    self._purged.add(event.digest)
                if event.type == EventType.RESOURCE_DELETED:
                    self._revoked.discard(event.resource)
                if event.type == "tag.set":
                    self._tagged.add(f"{event.repository}@{event.digest}")

            self._cursor = int(page.cursor)
            if page.next is None:
                return

    async def _salvage(self, event: Event) -> tuple[Status, str]:
        if event.type.startswith("resource."):
            status, reason = await self._salvage_resource(event)
            if status not in ("conflict", "failed"):
                self._missing_limits.pop(event.resource, None)
            return status, reason
        if not event.repository:
            return "skipped", "changes to the cluster itself are not replayed; see `meridian status`"
        if event.type == EventType.REPOSITORY_RENAMED:
            await self._read_changes()
            if self._is_repeated(event):
                return "present", ""
            return "failed", f"run `meridian repo rename {event.repository} {new_name(event)}`, and salvage again"
        if event.type.startswith("repository."):
            return await self._salvage_texts(event)
        if event.type.endswith(".purged"):
            return "failed", "purges are not replayed, so purge the image again on the cluster"
        return await self._salvage_content(event)

    async def _salvage_texts(self, event: Event) -> tuple[Status, str]:
        """Salvage the description and README. The tags and manifests of a deletion or restore have their own events."""
        name = event.repository
        repository_id = self._txn.repository_id(RepositoryName(name)) or 0
        wanted = self._txn.inspect(partial(read_texts, repository=repository_id))

        url = f"{PREFIX}/repository-descriptions/{name}"
        response = await self._http.get(url)
        fields = {} if response.status_code == 404 else _checked(response).json()
        current = RepositoryTexts(fields.get("description", ""), fields.get("readme", ""))

        await self._read_changes()
        if self._own_name(name) != name:
            return _rename_conflict(name)
        if current == wanted and event.type == EventType.REPOSITORY_DESCRIBED:
            return "present", ""
        if current == wanted:
            return "skipped", "its tags and manifests are listed separately"
        if name in self._changed:
            return "conflict", "the cluster has described, deleted or restored the repository since"
        if event.type == EventType.REPOSITORY_DELETED:  # Repeating it could delete the cluster's newer images.
            return "failed", f"a replay leaves its description and README, which `meridian repo delete {name}` removes"
        await self._require_limits(name)
        if not self._replay:
            return "missing", ""

        _checked(await self._http.put(url, json=wanted._asdict()))
        return "replayed", ""

    async def _cluster_resources(self, kind: str) -> list[ResourceDocument]:
        if kind not in self._listed:
            documents: list[ResourceDocument] = []
            after: str | None = ""
            while after is not None:
                response = await self._http.get(f"{PREFIX}/resources/{kind}", params={"after": after})
                page = msgspec.json.decode(_checked(response).content, type=Page[ResourceDocument])
                documents += page.items
                after = page.next
            self._listed[kind] = documents
        return self._listed[kind]

    async def _require_limits(self, repository: str) -> None:
        for resource, own in self._missing_limits.items():
            if not _restricts(own, repository):
                continue
            others = await self._cluster_resources(own.kind)
            if not any(_restricts(other, repository) and _has_same_effect(own, other) for other in others):
                advice = "apply that first" if own.kind == PROJECT_KIND else "apply that first, under any name"
                raise SalvageError(f"it could be exposed without this member's version of {resource}, so {advice}")

    async def _require_same_verdict(self, repository: RepositoryName, digest: Digest) -> None:
        """Refuse a push whose new pusher and age could admit a blocked image, or block an admitted one."""
        if self._as_new_pushes:
            return

        own_policies = admission_policies(self._txn).of(repository.value)
        expressions = [(name, policy.expression) for name, policy in own_policies.items() if policy.mode == "enforce"]
        documents = await self._cluster_resources(ADMISSION_KIND)
        enforced = [document for document in documents if _restricts(document, repository.value)]
        expressions += [(document.name, document.spec.get("expression", "")) for document in enforced]

        names = [name for name, expression in expressions if "pushed_by" in expression or "age_seconds" in expression]
        if names and not await self._digest_at(f"/v2/{repository}/manifests/{digest}"):
            raise SalvageError(
                f"{ADMISSION_KIND} {names[0]} depends on the pusher or the age, which a replay changes. Have the image "
                "pushed again, or accept the change with --as-new-pushes"
            )

    async def _salvage_content(self, event: Event) -> tuple[Status, str]:
        repository = RepositoryName(event.repository)
        digest = Digest.parse(event.digest)
        is_blob = event.type == EventType.BLOB_DELETED
        is_deletion = event.type.endswith(".deleted")
        if is_blob and self._txn.blob(repository, digest):
            return "skipped", "the blob was pushed again afterwards"

        url = f"/v2/{repository}/{'blobs' if is_blob else 'manifests'}/{event.tag or digest}"
        current = await self._digest_at(url)
        wanted = None if is_deletion else event.digest
        await self._read_changes()
        if self._own_name(event.repository) != event.repository:
            return _rename_conflict(event.repository)
        if current == wanted:
            return "present", ""

        if _name(event) in self._changed:
            return "conflict", f"the cluster has changed it since, and now has {current or 'nothing'} there"
        if event.type == EventType.MANIFEST_DELETED and _name(event) in self._tagged:
            return "conflict", "the deletion would remove a tag that the cluster has set or still needs"
        if not is_deletion and self._changed.get(f"{repository}@{digest}") == EventType.MANIFEST_DELETED:
            return "conflict", "the cluster has deleted the manifest since"
        if not is_deletion:
            await self._require_limits(event.repository)
            await self._require_same_verdict(repository, digest)

        if not self._replay:
            return "missing", ""
        condition = {"if-match": f'"{current}"'} if current else {"if-none-match": "*"}
        if is_deletion:
            response = await self._http.delete(url, headers=condition)
        else:
            tag = Tag(event.tag) if event.tag else None
            response = await self._push(repository, digest, tag, condition)
        return _outcome(response, conflict_status=412)

    async def _salvage_resource(self, event: Event) -> tuple[Status, str]:
        kind_name, _, name = event.resource.partition("/")
        kind = self._kinds.get(kind_name)
        await self._read_changes()
        if kind is None and event.resource in self._revoked:
            return "failed", _REPEAT_REVOCATION
        if kind_name == WITHDRAWALS_KIND:
            return (
                "failed",
                "if `meridian image scan` suppresses a finding of this image again, repeat its VEX withdrawal",
            )
        if kind is None:
            return "skipped", "the cluster manages this kind itself"

        stored = get_resource(self._txn, kind_name, name)
        project, short_name = split_name(name)
        url = f"{PREFIX}/resources/{kind_name}/{short_name}"
        scope = {"project": project} if project else {}
        wanted = {"spec": kind.without_secrets(stored.spec), "owner": stored.owner} if stored else {}
        if stored:
            self._missing_limits[event.resource] = ResourceDocument(
                kind=kind_name, project=project, name=short_name, spec=kind.without_secrets(stored.spec)
            )

        response = await self._http.get(url, params=scope)
        current = {} if response.status_code == 404 else _checked(response).json()
        if kind_name == PROJECT_KIND and not current.get("spec", {}).get("public"):
            self._missing_limits.pop(event.resource, None)
        if stored and current and event.resource in self._revoked:
            return "failed", _REPEAT_REVOCATION
        has_secrets = stored is not None and wanted["spec"] != msgspec.json.decode(stored.spec)
        actual = {"spec": current["spec"], "owner": current.get("owner", "")} if current else {}
        if not has_secrets and wanted == actual:
            return "present", ""

        await self._read_changes()
        if event.resource in self._changed:
            return "conflict", "the cluster has changed it since"
        if any(rename.cursor < event.cursor and not self._is_repeated(rename) for rename in self._rename_events):
            return "failed", "it could expose a repository that was renamed before, so repeat that rename first"
        if has_secrets and current and kind_name in (USER.name, ROBOT.name):
            return "failed", _REPEAT_REVOCATION
        if has_secrets:
            return "failed", "it has secret fields, so apply it again from its source"
        if not self._replay:
            return "missing", ""

        version = {"version": current.get("version", 0)}
        if stored:
            response = await self._http.put(url, json=wanted | version | scope)
        else:
            response = await self._http.delete(url, params=version | scope)
        return _outcome(response, conflict_status=409)

    async def _digest_at(self, url: str) -> str | None:
        response = await self._http.head(url)
        return None if response.status_code == 404 else str(_checked(response).headers["docker-content-digest"])

    async def _push(
        self, repository: RepositoryName, digest: Digest, tag: Tag | None, condition: dict[str, str]
    ) -> httpx.Response:
        """Push a manifest after the blobs and the children that the cluster lacks. `condition` applies to the tag."""
        if str(digest) in self._purged and not await self._digest_at(f"/v2/{repository}/manifests/{digest}"):
            raise SalvageError(f"the cluster has purged the manifest {digest} since, so it is not pushed again")
        found = self._txn.manifest(repository, digest)
        if found is None:
            raise SalvageError(f"this member does not have the manifest {digest}")
        manifest, content = found

        repository_id = self._txn.repository_id(repository)
        for blob in queries.manifest_blobs(self._txn, repository_id, digest):
            await self._push_blob(repository, blob)
        for child in image_queries.children(self._txn, repository_id, digest):
            child_url = f"/v2/{repository}/manifests/{child}"
            if self._txn.resolve(repository, child) and not await self._digest_at(child_url):
                await self._require_same_verdict(repository, child)
                _checked(await self._push(repository, child, tag=None, condition={}))

        return await self._http.put(
            f"/v2/{repository}/manifests/{digest}",
            params={"tag": tag.value} if tag else {},
            headers={"content-type": manifest.media_type} | (condition if tag else {}),
            content=content,
        )

    async def _push_blob(self, repository: RepositoryName, digest: Digest) -> None:
        refusal = SalvageError(f"the cluster has purged the blob {digest} since, so it is not pushed again")
        was_purged_here = self._changed.get(f"{repository}@{digest}") == EventType.BLOB_PURGED
        if was_purged_here and not await self._digest_at(f"/v2/{repository}/blobs/{digest}"):
            raise refusal

        started = _checked(await self._http.post(f"/v2/{repository}/blobs/uploads/", params={"mount": str(digest)}))
        if started.status_code == 201:
            return

        # The location may name the cluster's public address, which need not be reachable from here.
        _, _, upload_id = started.headers["location"].rpartition("/")
        url = f"/v2/{repository}/blobs/uploads/{upload_id}"
        if str(digest) in self._purged:  # A layer that other images still share has been mounted above.
            await self._http.delete(url)
            raise refusal

        try:
            reader = await self._blobs.open(digest)
        except BlobNotFound as error:
            await self._http.delete(url)
            raise SalvageError(f"neither the cluster nor this node has blob {digest}: push the image again") from error
        with closing(reader):
            _checked(await self._http.put(url, params={"digest": str(digest)}, content=_chunks(reader)))


def _name(event: Event | EventRecord) -> str:
    """Return the name of the object that an event changes."""
    if not event.repository:
        return event.resource or "cluster"
    if new_name(event):
        return f"{event.repository} to {new_name(event)}"
    if event.type.startswith("repository."):
        return event.repository
    return f"{event.repository}:{event.tag}" if event.tag else f"{event.repository}@{event.digest}"


def _rename_conflict(repository: str) -> tuple[Status, str]:
    return "conflict", (
        f"only one of the histories has a rename from or to {repository}. Repeat or reverse it on the cluster, "
        "and salvage again"
    )


def _may_revoke_credentials(event: Event) -> bool:
    """Return whether an event may have revoked credentials in a way that the account's final spec does not show."""
    kind, _, _ = event.resource.partition("/")
    if event.type == EventType.RESOURCE_DELETED:
        return kind in (USER.name, ROBOT.name, EXTERNAL_USER)
    return kind == EXTERNAL_USER and not event.actor.startswith("system:")


def _restricts(resource: ResourceDocument, repository: str) -> bool:
    """Return whether a resource keeps a repository's images from the public, from some clients or from some regions."""
    spec = resource.spec
    if resource.kind == PROJECT_KIND:
        return not spec.get("public") and globs.matches((repositories_of(resource.name),), repository)

    is_enforced_admission = resource.kind == ADMISSION_KIND and spec.get("mode") != "warn"
    is_restriction = is_enforced_admission or resource.kind == RESIDENCY_KIND or spec.get("effect") == "deny"
    everything = repositories_of(resource.project) if resource.project else "**"
    return is_restriction and globs.matches(tuple(spec.get("repositories") or [everything]), repository)


def _has_same_effect(first: ResourceDocument, second: ResourceDocument) -> bool:
    ignored = {"repositories": None}
    return first.project == second.project and first.spec | ignored == second.spec | ignored


def _replay_position(event: Event) -> int:
    if event.type == EventType.RESOURCE_APPLIED and event.resource.startswith(f"{PROJECT_KIND}/"):
        return -1  # A project must exist before its resources.
    if event.type == EventType.RESOURCE_DELETED and event.resource.startswith(f"{PROJECT_KIND}/"):
        return len(_REPLAY_ORDER)
    for position, prefix in enumerate(_REPLAY_ORDER):
        if event.type.startswith(prefix):
            return position
    return len(_REPLAY_ORDER)


def _event_page(response: httpx.Response) -> EventPage:
    return msgspec.json.decode(_checked(response).content, type=EventPage)


def _events_after(txn: ReadTxn, cursor: int) -> Iterator[Event]:
    while (batch := events.read_events(txn, cursor, MAX_PAGE_SIZE)).events:
        yield from (event for event in batch.events if event.type not in _NOT_WRITES)
        cursor = batch.cursor


async def _chunks(reader: BlobReader) -> AsyncIterator[bytes]:
    offset = 0
    while offset < reader.size_bytes and (chunk := await reader.read(offset, CHUNK_BYTES)):
        yield chunk
        offset += len(chunk)


def _outcome(response: httpx.Response, *, conflict_status: int) -> tuple[Status, str]:
    if response.status_code == conflict_status:
        return "conflict", "the cluster changed it during the replay"
    _checked(response)
    return "replayed", ""


def _checked(response: httpx.Response) -> httpx.Response:
    if not response.is_success:
        request = response.request
        reason = response.text[:300]
        with suppress(*DECODE_ERRORS, IndexError):
            reason = msgspec.json.decode(response.content, type=ErrorResponse).errors[0].message
        raise SalvageError(f"{request.method} {request.url.path} returned {response.status_code}: {reason}")
    return response
