"""Writing to another registry (OCI distribution specification 1.1, "Push")."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

import msgspec

from consensus.model.manifest import OCI_INDEX
from consensus.model.names import Digest, RepositoryName, Tag
from node.features.external.client.client import RegistryClient, RemoteManifest, pull_scope
from node.features.external.client.session import BLOB_TIMEOUT_FACTOR, RegistrySession, RemoteError
from node.features.external.client.tag_times import format_time
from node.registry.headers import TAG_TIME_HEADER

if TYPE_CHECKING:
    import aiohttp
    from yarl import URL

MAX_BUFFERED_BYTES = 1024 * 1024  # A larger blob is streamed.


class UploadRefused(RemoteError):
    """An upload has failed. The writer now uses its other method, so the caller should repeat the upload once."""


def referrers_tag(subject: Digest) -> Tag:
    """Return the tag of the index that lists a manifest's referrers in a registry without the referrers API."""
    return Tag(f"{subject.algorithm}-{subject.hex[:64]}")


def manifest_descriptor(manifest: RemoteManifest) -> dict[str, Any]:
    """Return a manifest's entry for an index. That of a referrer has its artifact type and annotations."""
    facts = manifest.parsed.facts
    extra = {"artifactType": facts.artifact_type, "annotations": dict(facts.annotations)} if facts.subject else {}
    required = {"mediaType": manifest.media_type, "digest": str(manifest.digest), "size": len(manifest.content)}
    return required | {name: value for name, value in extra.items() if value}


class RegistryWriter(RegistryClient):
    """The `ImageTarget` for any OCI registry. All methods raise RemoteError.

    A blob is sent in the PUT that ends its upload, as containerd does, or else in a PATCH, as crane and skopeo do. Set
    `single_post` if the registry accepts a whole blob in the POST.
    """

    requires_tag_times = True  # Whether it is an error if the registry ignores the source time of a tag.
    remembered_subjects = 32  # Otherwise a repeated copy would read a subject's whole list for each of its referrers.

    def __init__(self, session: RegistrySession, *, single_post: bool = False) -> None:
        super().__init__(session)
        self._single_post = single_post
        self._uses_patch = False
        self._locks = WeakValueDictionary[tuple[RepositoryName, Digest], asyncio.Lock]()
        self._listed: dict[tuple[RepositoryName, Digest], set[Digest]] = {}

    async def put_blob(
        self,
        repository: RepositoryName,
        digest: Digest,
        size_bytes: int,
        chunks: AsyncIterator[bytes],
        mount_from: RepositoryName | None = None,
    ) -> None:
        """See `ImageTarget.put_blob`."""
        path = f"/v2/{repository}/blobs/uploads/"
        scope = _push_scope(repository)
        is_small = size_bytes <= MAX_BUFFERED_BYTES
        headers = {"Content-Type": "application/octet-stream", "Content-Length": str(size_bytes)}

        location = None
        if mount_from:
            mount_scope = f"{scope} {pull_scope(mount_from)}"
            with _ignoring_refusal():  # A mount only saves time, and registries refuse it in many ways.
                async with self.session.request(
                    "POST", f"{path}?mount={digest}&from={mount_from}", mount_scope
                ) as post:
                    await self.session.require(post, 201, 202)
                    if post.status == 201:
                        return
                    location = self.session.location_of(post)
                    scope = mount_scope

        if location is None and is_small and self._single_post:
            await self._write(
                "POST", f"{path}?digest={digest}", scope, headers, await _join(chunks), blob_bytes=size_bytes
            )
            return
        if location is None:
            location = await self._start_upload(repository)

        try:
            body = await _join(chunks) if is_small else chunks
            status = await self._upload(location, scope, digest, headers, body)
        except Exception:
            with suppress(RemoteError, TimeoutError):  # Registries limit the number of open uploads.
                async with asyncio.timeout(1), self.session.request("DELETE", str(location), scope):
                    pass
            raise
        if status != 201 and not await self.has_blob(repository, digest):
            raise RemoteError(f"returned {status} for the blob {digest}, but did not store it")

    async def _start_upload(self, repository: RepositoryName) -> URL:
        try:
            async with self.session.request(
                "POST", f"/v2/{repository}/blobs/uploads/", _push_scope(repository)
            ) as post:
                await self.session.require(post, 201, 202)
                return self.session.location_of(post)
        except RemoteError as error:
            if error.code == "NAME_UNKNOWN":  # As from Amazon ECR.
                reason = f"does not create the repository {repository} on a push, so create it there: it {error}"
            elif error.code == "NAME_INVALID":
                reason = f"does not allow the name {repository}, so change the prefix: it {error}"
            else:
                raise
            raise RemoteError(reason, error.status) from None

    async def _upload(
        self, location: URL, scope: str, digest: Digest, headers: Mapping[str, str], body: bytes | AsyncIterator[bytes]
    ) -> int:
        """Send the content of an upload, and return the status of the request that ends it."""
        uses_patch = self._uses_patch
        size_bytes = int(headers["Content-Length"])
        try:
            if uses_patch:
                patched = await self._write("PATCH", str(location), scope, headers, body, blob_bytes=size_bytes)
                if "Location" in patched.headers:
                    location = self.session.location_of(patched)
                headers = {**headers, "Content-Length": "0"}
                body = b""
            response = await self._write(
                "PUT", _with_digest(location, digest), scope, headers, body, blob_bytes=size_bytes
            )
        except RemoteError as error:
            if self._single_post or error.status in (401, 403, 429, 503):
                raise
            self._uses_patch = not uses_patch
            raise UploadRefused(
                str(error), error.status, error.retry_seconds, is_transient=error.is_transient
            ) from None
        return response.status

    async def put_manifest(
        self,
        repository: RepositoryName,
        manifest: RemoteManifest,
        tag: Tag | None = None,
        *,
        replace: bool | Digest = True,
        time_ms: int | None = None,
    ) -> None:
        """See `ImageTarget.put_manifest`. Most registries other than Meridian ignore `replace`."""
        if isinstance(replace, Digest):
            conditions = {"If-Match": f'"{replace}"'}
        else:
            conditions = {} if replace else {"If-None-Match": "*"}
        await self._put_manifest(repository, manifest, tag, conditions, time_ms)

    async def set_tag_time(self, repository: RepositoryName, manifest: RemoteManifest, tag: Tag, time_ms: int) -> None:
        """Replace the source time of a tag that points to `manifest` in Meridian. This needs the permission delete."""
        await self._put_manifest(repository, manifest, tag, {"If-Match": f'"{manifest.digest}"'}, time_ms)

    async def _put_manifest(
        self,
        repository: RepositoryName,
        manifest: RemoteManifest,
        tag: Tag | None,
        conditions: Mapping[str, str],
        time_ms: int | None,
    ) -> None:
        reference = str(tag or manifest.digest)
        if tag and manifest.digest.algorithm != "sha256":  # A push by tag would give the manifest another digest.
            reference = f"{manifest.digest}?tag={tag}"
        path = f"/v2/{repository}/manifests/{reference}"
        headers = {"Content-Type": manifest.media_type, **conditions}
        if time_ms is not None:
            headers[TAG_TIME_HEADER] = format_time(time_ms)
        needs_time = time_ms is not None and self.requires_tag_times
        scope = _push_scope(repository) + (",delete" if needs_time else "")

        response = await self._write("PUT", path, scope, headers, manifest.content)
        if response.status != 201 and await self.resolve(repository, tag or manifest.digest) != manifest.digest:
            raise RemoteError(f"returned {response.status} for the manifest {manifest.digest}, but did not store it")

        received = response.headers
        if needs_time and TAG_TIME_HEADER not in received:
            raise RemoteError(
                "set the tag without its time. Check that no proxy removes the header "
                f"{TAG_TIME_HEADER}, and import again with --reset-times"
            )
        if received.get("Docker-Content-Digest", str(manifest.digest)) != str(manifest.digest):
            raise RemoteError(f"stored the manifest {manifest.digest} under another digest")
        if "OCI-Subject" not in received:
            await self.link_referrer(repository, manifest)

    async def link_referrer(self, repository: RepositoryName, manifest: RemoteManifest) -> None:
        """See `ImageTarget.link_referrer`, and "Pushing Manifests with Subject" in the specification."""
        subject = manifest.parsed.facts.subject
        if subject is None or manifest.digest in self._listed.get((repository, subject), ()):
            return
        with _ignoring_refusal():  # The tag is valid whether or not the registry has a working referrers API.
            listed = set(await self.referrers(repository, subject) or ())
            self._listed[repository, subject] = listed
            if len(self._listed) > self.remembered_subjects:
                del self._listed[next(iter(self._listed))]
            if manifest.digest in listed:
                return

        async with self._locks.setdefault((repository, subject), asyncio.Lock()):
            tag = referrers_tag(subject)
            entries: list[object] = []
            if current := await self.manifest(repository, tag):
                if current.media_type != OCI_INDEX or current.digest == subject:  # GitLab reads the tag as a digest.
                    raise RemoteError(f"has a tag {tag} that is not an index of referrers")
                if manifest.digest in current.parsed.facts.manifests:
                    return
                entries = msgspec.json.decode(current.content).get("manifests") or []

            index = {"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [*entries, manifest_descriptor(manifest)]}
            content = msgspec.json.encode(index)
            path = f"/v2/{repository}/manifests/{tag}"
            response = await self._write("PUT", path, _push_scope(repository), {"Content-Type": OCI_INDEX}, content)
            if response.status != 201 and await self.resolve(repository, tag) is None:
                raise RemoteError(f"returned {response.status} for the tag {tag}, but did not store it")

    async def _write(
        self,
        method: str,
        target: str,
        scope: str,
        headers: Mapping[str, str],
        body: bytes | AsyncIterator[bytes],
        *,
        blob_bytes: int = 0,
    ) -> aiohttp.ClientResponse:
        """Send a body, and return the successful, closed response. A registry that stops reading causes a timeout.

        A registry verifies and moves a blob before it responds, so the wait for the response grows with `blob_bytes`.
        """
        seconds = 4 * self.session.spec.timeout_seconds
        response_seconds = BLOB_TIMEOUT_FACTOR * self.session.spec.timeout_seconds * (1 + blob_bytes // 2**30)
        is_sent = isinstance(body, bytes)
        now = asyncio.get_running_loop().time

        async def watched(chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
            nonlocal is_sent
            timeout.reschedule(None)  # The source has its own timeout.
            async for chunk in chunks:
                timeout.reschedule(now() + seconds)
                yield chunk
                timeout.reschedule(None)
            timeout.reschedule(now() + response_seconds)
            is_sent = True

        sent = body if isinstance(body, bytes) else watched(body)
        with suppress(TimeoutError):
            async with (
                asyncio.timeout(response_seconds if is_sent else seconds) as timeout,
                self.session.request(method, target, scope, headers=headers, body=sent) as response,
            ):
                await self.session.require(response, 200, 201, 202, 204)
                return response
        reason = f"did not respond within {response_seconds:g} s" if is_sent else f"accepted no data for {seconds:g} s"
        raise RemoteError(reason, is_transient=True)


@contextmanager
def _ignoring_refusal() -> Iterator[None]:
    """Suppress the failure of an optional request, unless the registry asks for a pause."""
    try:
        yield
    except RemoteError as error:
        if error.asks_for_pause:
            raise


def _push_scope(repository: RepositoryName) -> str:
    return f"{pull_scope(repository)},push"


def _with_digest(location: URL, digest: Digest) -> str:
    separator = "&" if location.raw_query_string else "?"
    return f"{location}{separator}digest={digest}"


async def _join(chunks: AsyncIterator[bytes]) -> bytes:
    return b"".join([chunk async for chunk in chunks])
