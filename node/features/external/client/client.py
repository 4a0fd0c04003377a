"""Reading from another registry (OCI distribution specification 1.1, "Pull" and "Content Discovery").

Nothing that the registry sends is trusted: manifests are checked against their digests, and all sizes are limited.
"""

from __future__ import annotations

import hashlib
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from cachetools import TTLCache

from consensus.errors import InvalidManifest, InvalidName
from consensus.model import manifest as manifests
from consensus.model.manifest import MAX_MANIFEST_BYTES, ParsedManifest, is_opaque, parse_manifest
from consensus.model.names import Digest, Reference, RepositoryName, Tag, parse_media_type
from consensus.system import clock
from node.features.external.client.listing import MAX_LIST_ITEMS, IncompleteList, ListReader
from node.features.external.client.session import (
    CATALOG_SCOPE,
    BlockedAtSource,
    LoginRefused,
    RegistrySession,
    RemoteError,
)
from node.features.external.client.tag_times import RecordedTag, read_recorded_tags
from node.schemas.revocations import BLOCKED_HEADER

MAX_RESUMPTIONS = 5  # Of one blob's download.
MAX_REFERRERS_ERRORS = 3  # After this many responses with status 500 in a row, the referrers API counts as broken.

_NO_REFERRERS_API = (303, 400, 404, 405, 406, 501)
_BUSY = (429, 503)
MAX_REASON_CHARACTERS = 500
RESOLVED_SECONDS = 30.0
_ACCEPT = {
    "Accept": ", ".join(
        (manifests.OCI_INDEX, manifests.OCI_MANIFEST, manifests.DOCKER_LIST, manifests.DOCKER_MANIFEST, "*/*")
    )
}


class RemoteManifest(NamedTuple):
    """The exact bytes of a manifest, their digest, and what they reference."""

    digest: Digest
    content: bytes
    parsed: ParsedManifest

    @property
    def media_type(self) -> str:
        """The type to send as Content-Type."""
        return self.parsed.facts.media_type


def pull_scope(repository: RepositoryName) -> str:
    """Return the token scope for reading a repository."""
    return f"repository:{repository}:pull"


class RegistryClient:
    """The read operations of one registry. All methods raise RemoteError, also for a list that may be incomplete.

    `trust_lists` and `on_unconfirmed_list` are passed to `ListReader`. `on_invalid_name` receives each REPOSITORY or
    REPOSITORY:TAG that is left out of a list because the specification does not allow its name.
    """

    def __init__(
        self,
        session: RegistrySession,
        *,
        trust_lists: bool = False,
        on_invalid_name: Callable[[str], None] | None = None,
        on_unconfirmed_list: Callable[[str, int], None] | None = None,
    ) -> None:
        self.session = session
        self._is_meridian: bool | None = None
        self._trust_lists = trust_lists
        self._list_reader = partial(ListReader, session, is_trusted=trust_lists, on_unconfirmed=on_unconfirmed_list)
        self._catalog: frozenset[RepositoryName] = frozenset()  # The last result of `repositories`.
        self._on_invalid_name = on_invalid_name
        self._on_unconfirmed_list = on_unconfirmed_list
        self._answers_head = False  # Whether a HEAD request has found a manifest, so that its 404 can be believed.
        self._referrers_errors = 0
        # The manifests that `resolve` has had to download. Some registries cannot send them again by digest.
        self._resolved = TTLCache[tuple[RepositoryName, Reference], RemoteManifest](
            4 * MAX_MANIFEST_BYTES, RESOLVED_SECONDS, clock.monotonic, lambda manifest: len(manifest.content)
        )

    async def ping(self) -> None:
        """Check that the registry responds, and that it accepts the credentials."""
        spec = self.session.spec
        has_login = spec.username or spec.token or spec.ecr_region
        # Many registries serve public images, but refuse this request without a login.
        accepted = (200,) if has_login else (200, 401)
        try:
            async with self.session.request("GET", "/v2/") as response:
                await self.session.require(response, *accepted)
                if response.status == 401 and not response.headers.get("WWW-Authenticate"):
                    raise RemoteError("returned 401 without a WWW-Authenticate header, which a registry must send", 401)
        except LoginRefused as error:
            needs_scope = error.service_status == 400  # Other clients never ask for a token without a repository.
            if error.is_transient or (has_login and not needs_scope):
                raise

    async def resolve(self, repository: RepositoryName, reference: Reference) -> Digest | None:
        """Return the digest of a manifest, or None if it does not exist.

        Rate limits rarely count a HEAD request. A pull does not need one, so GET decides if HEAD gives no clear answer.
        """
        path = f"/v2/{repository}/manifests/{reference}"
        async with self.session.request("HEAD", path, pull_scope(repository), headers=_ACCEPT) as response:
            _require_not_blocked(response.headers)
            if response.status in _BUSY:
                await self.session.require(response)
            if response.status == 404 and self._answers_head:
                return None
            if response.status == 200:
                self._answers_head = True
                if declared := _declared_digest(response.headers):
                    return declared
        found = await self._download_manifest(repository, reference)
        if found is None:
            return None
        self._resolved[repository, found.digest] = found
        return found.digest

    async def try_head(self, repository: RepositoryName, existing: Digest) -> None:
        """Learn whether the registry answers HEAD, so that `resolve` needs no GET for a tag that does not exist."""
        if not self._answers_head:
            path = f"/v2/{repository}/manifests/{existing}"
            async with self.session.request("HEAD", path, pull_scope(repository), headers=_ACCEPT) as response:
                self._answers_head |= response.status == 200

    async def manifest(self, repository: RepositoryName, reference: Reference) -> RemoteManifest | None:
        """Return a verified manifest, or None if it does not exist."""
        return self._resolved.pop((repository, reference), None) or await self._download_manifest(repository, reference)

    async def _download_manifest(self, repository: RepositoryName, reference: Reference) -> RemoteManifest | None:
        path = f"/v2/{repository}/manifests/{reference}"
        async with self.session.request("GET", path, pull_scope(repository), headers=_ACCEPT) as response:
            _require_not_blocked(response.headers)
            await self.session.require(response, 200, 404)
            if response.status == 404:
                return None
            content = await self.session.read(response, MAX_MANIFEST_BYTES)

        content_type = response.headers.get("Content-Type")
        expected = reference if isinstance(reference, Digest) else _declared_digest(response.headers)
        try:
            parsed = parse_manifest(content, parse_media_type(content_type) if content_type else "")
        except (InvalidManifest, InvalidName) as error:
            raise RemoteError(f"sent an invalid manifest: {error}"[:400]) from None

        if expected is None and is_opaque(parsed.facts.media_type):  # Such as the page of a proxy during maintenance.
            raise RemoteError(f"sent a document of the type {parsed.facts.media_type} instead of a manifest")

        algorithm = expected.algorithm if expected else "sha256"
        digest = Digest(algorithm, hashlib.new(algorithm, content).hexdigest())
        if expected not in (None, digest):
            raise RemoteError(f"sent a manifest with the digest {digest} instead of {expected}")
        return RemoteManifest(digest, content, parsed)

    async def has_blob(self, repository: RepositoryName, digest: Digest) -> bool:
        """Return whether the repository has the blob. If HEAD is refused, the status of a download decides."""
        path = f"/v2/{repository}/blobs/{digest}"
        async with self.session.request("HEAD", path, pull_scope(repository)) as response:
            if response.status in (200, 404, *_BUSY):
                await self.session.require(response, 200, 404)
                return response.status == 200
        return await self.serves_blob(repository, digest)

    async def serves_blob(self, repository: RepositoryName, digest: Digest) -> bool:
        """Return whether a download of the blob starts. Its content is not read."""
        async with self.session.request("GET", f"/v2/{repository}/blobs/{digest}", pull_scope(repository)) as response:
            await self.session.require(response, 200, 404)
            return response.status == 200

    async def blob(self, repository: RepositoryName, digest: Digest) -> tuple[int | None, AsyncGenerator[bytes]]:
        """Start a download, and return the declared size, if any, and the content. A missing blob has status 404.

        The caller must verify the content and close the generator. A broken download continues with a range request.
        """
        sizes: list[int | None] = []
        chunks = self._download(repository, digest, sizes)
        await anext(chunks)
        return sizes[0], chunks

    async def blob_range(self, repository: RepositoryName, digest: Digest, start: int, stop: int) -> bytes:
        """Return the bytes [start, stop) of a blob, or none if the registry responds with anything but that range."""
        path = f"/v2/{repository}/blobs/{digest}"
        positions = f"{start}-{stop - 1}"
        headers = {"Range": f"bytes={positions}"}
        async with self.session.request("GET", path, pull_scope(repository), headers=headers) as response:
            is_same_range = response.headers.get("Content-Range", "").startswith(f"bytes {positions}/")
            if response.status != 206 or not is_same_range:
                return b""
            return await self.session.read(response, stop - start)

    async def tags(self, repository: RepositoryName, max_items: int = MAX_LIST_ITEMS) -> list[Tag]:
        """Return all valid tags of a repository. A missing repository has status 404."""
        path = f"/v2/{repository}/tags/list"
        listing = self._list_reader(path, pull_scope(repository), "tags", max_items=max_items)
        try:
            names = await listing.read()
        except RemoteError as error:
            # The catalog of distribution has repositories without any tag, for which it returns NAME_UNKNOWN.
            is_unexplained = error.status == 404 and error.code != "NAME_UNKNOWN"
            if is_unexplained and repository in self._catalog and not self._trust_lists:
                raise RemoteError(
                    f"has the repository in its catalog, but {error} for its tags. If it has none, use --trust-lists"
                ) from None
            raise
        return self._valid_names(Tag, names, f"{repository}:")

    async def recorded_tags(self, repository: RepositoryName) -> list[RecordedTag]:
        """Return the tags with their times if the registry is Meridian. Other registries have none."""
        with suppress(RemoteError):  # Another product may respond to that request in any way.
            await self.is_meridian(repository)
        return await read_recorded_tags(self.session, repository) if self._is_meridian else []

    async def is_meridian(self, repository: RepositoryName) -> bool:
        """Return whether the registry is a Meridian. Only the first call that succeeds sends a request."""
        if self._is_meridian is None:
            async with self.session.request("GET", "/healthz?scope=local", pull_scope(repository)) as response:
                is_meridian = "Meridian-Region" in response.headers
                if response.status in _BUSY and not is_meridian:  # This may be its load balancer.
                    await self.session.require(response)
                self._is_meridian = is_meridian
        return self._is_meridian

    async def repositories(self) -> list[RepositoryName]:
        """Return all valid names in the catalog. Many registries have none, or show it only to administrators."""
        if "ghcr.io" in self.session.spec.host_names:
            raise RemoteError("has one catalog with the repositories of all its users")
        listing = self._list_reader("/v2/_catalog", CATALOG_SCOPE, "repositories")
        repositories = self._valid_names(RepositoryName, await listing.read())
        self._catalog = frozenset(repositories)
        return repositories

    async def referrers(self, repository: RepositoryName, subject: Digest) -> list[Digest] | None:
        """Return the manifests that refer to `subject`, or None if the registry has no referrers API.

        A refusal or a response that is no list may hide referrers. It is passed to `on_unconfirmed_list` as a list
        without items, and is an error if there is no such function.
        """
        path = f"/v2/{repository}/referrers/{subject}"
        try:
            listed = await self._list_reader(path, pull_scope(repository), "manifests").read()
        except IncompleteList:
            raise
        except RemoteError as error:
            if error.status in _NO_REFERRERS_API:
                return None
            self._referrers_errors += error.status == 500
            is_broken = error.status == 500 and self._referrers_errors >= MAX_REFERRERS_ERRORS
            if self._on_unconfirmed_list is None or (error.is_transient and not is_broken):
                raise
            if not self._trust_lists:
                self._on_unconfirmed_list(path, 0)
            return None

        self._referrers_errors = 0
        try:
            return [Digest.parse(text) for text in listed]
        except InvalidName as error:
            raise RemoteError(f"lists a referrer with an {error}"[:400]) from None

    async def _download(
        self, repository: RepositoryName, digest: Digest, sizes: list[int | None]
    ) -> AsyncGenerator[bytes]:
        """Add the declared size to `sizes`, yield b"", and then yield the content."""
        from aiohttp import ClientPayloadError

        path = f"/v2/{repository}/blobs/{digest}"
        offset = 0
        for remaining in reversed(range(MAX_RESUMPTIONS + 1)):
            start = offset
            is_resuming = bool(sizes)
            headers = {"Range": f"bytes={offset}-"} if is_resuming else {}
            accepted = (200, 206) if is_resuming else (200,)
            response = None
            try:
                async with self.session.request("GET", path, pull_scope(repository), headers=headers) as response:
                    await self.session.require(response, *accepted)
                    repeated_bytes = offset if response.status == 200 else 0  # The registry may ignore the range.
                    first_byte = offset - repeated_bytes
                    if not response.headers.get("Content-Range", "bytes 0-").startswith(f"bytes {first_byte}-"):
                        reason = f"broke off the download of {digest}, and did not resume it"
                        raise RemoteError(reason, is_transient=True)  # noqa: TRY301

                    if not is_resuming:
                        sizes.append(response.content_length)
                        yield b""
                    async for chunk in response.content.iter_any():
                        new = chunk[repeated_bytes:]
                        repeated_bytes -= len(chunk) - len(new)
                        offset += len(new)
                        if new:
                            yield new
                    return
            except RemoteError:
                # aiohttp discards the unread bytes of a broken connection, so a busy reader may have received none.
                is_broken = response and response.ok and isinstance(response.content.exception(), ClientPayloadError)
                if not remaining or (offset == start and not is_broken):
                    raise

    def _valid_names[Name: (Tag, RepositoryName)](
        self, kind: type[Name], texts: list[str], prefix: str = ""
    ) -> list[Name]:
        names = []
        for text in texts:
            try:
                names.append(kind.parse(text))
            except InvalidName:
                if self._on_invalid_name:
                    self._on_invalid_name(prefix + text)
        return names


def _declared_digest(headers: Mapping[str, str]) -> Digest | None:
    with suppress(InvalidName):
        return Digest.parse(headers.get("Docker-Content-Digest", ""))
    return None


def _require_not_blocked(headers: Mapping[str, str]) -> None:
    if reason := headers.get(BLOCKED_HEADER):
        printable = "".join(filter(str.isprintable, reason[:MAX_REASON_CHARACTERS]))
        raise BlockedAtSource(f"refuses it: {printable}", 403)
