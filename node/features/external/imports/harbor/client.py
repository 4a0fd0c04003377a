"""The clients of Harbor's API v2.0, and of the images that it lists."""

from __future__ import annotations

import base64
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple
from urllib.parse import quote, urlencode

import msgspec

from consensus.errors import DECODE_ERRORS, InvalidName
from consensus.model.names import Digest, Reference, RepositoryName, Tag
from consensus.model.rules import attachment_subject
from consensus.model.tag_order import UNDATED, TagAge
from consensus.system.tasks import run_all
from node.features.external.client.bulk import POLICY_REFUSAL, CopyFailure
from node.features.external.client.client import RegistryClient, RemoteManifest
from node.features.external.client.copy import CopyError, ImageCopier
from node.features.external.client.listing import MAX_LIST_ITEMS
from node.features.external.client.session import RegistrySession, RemoteError
from node.features.external.client.tag_times import RecordedTag
from node.features.external.imports.harbor.model import HarborArtifact, HarborObject, SystemInfo
from node.registry.headers import parse_time

API_PATH = "/api/v2.0"
PAGE_SIZE = 100  # The most that Harbor allows.
RATE_LIMIT_SECONDS = 120.0  # How long one request waits for a rate limit to end.
MAX_RESPONSE_BYTES = 32 * 1024 * 1024
MAX_LIST_BYTES = 1024 * 1024 * 1024


class _Response(NamedTuple):
    """A decoded body, its size, and the header X-Total-Count."""

    body: Any
    size_bytes: int
    total: int | None


class HarborApi(RegistrySession):
    """Requests to Harbor's API. All methods raise RemoteError."""

    async def get[T: HarborObject](self, path: str, kind: type[T]) -> T:
        """Return one object."""
        response = await self._fetch(path, {}, kind)
        found: T = response.body
        return found

    async def get_all[T: HarborObject](self, path: str, kind: type[T], **query: object) -> list[T]:
        """Return all pages of a list. A list that is incomplete, or that changed between two pages, is an error."""
        items: dict[object, T] = {}
        total = None
        size_bytes = 0
        for page in range(1, MAX_LIST_ITEMS // PAGE_SIZE):
            response = await self._fetch(path, {**query, "page": page, "page_size": PAGE_SIZE}, list[kind])  # type: ignore[valid-type]
            known = len(items)
            items.update((item.id or msgspec.json.encode(item), item) for item in response.body)
            size_bytes += response.size_bytes

            has_shrunk = total is not None and (response.total or 0) < total  # Items have moved to earlier pages.
            total = response.total
            if not has_shrunk and (len(items) == total or (total is None and not response.body)):
                return list(items.values())
            if has_shrunk or len(items) == known:
                raise RemoteError(f"sent a list that is incomplete or has changed at {path}", is_transient=True)
            if size_bytes > MAX_LIST_BYTES or len(items) > MAX_LIST_ITEMS:
                break
        raise RemoteError(f"sent an endless list at {path}")

    async def is_missing(self) -> bool:
        """Return whether the server lacks Harbor's API. Harbor shows its system information to every client."""
        try:
            info = await self.get("/systeminfo", SystemInfo)
        except RemoteError as error:
            return not error.is_transient
        return not info.auth_mode

    async def _fetch(self, path: str, query: Mapping[str, object], kind: Any) -> _Response:
        target = f"{API_PATH}{path}?{urlencode(query)}".removesuffix("?")
        async with self.request("GET", target, headers={"Accept": "application/json"}) as response:
            await self.require(response, 200)
            content = await self.read(response, MAX_RESPONSE_BYTES)

        try:
            document = _without_nulls(msgspec.json.decode(content))
            body = msgspec.convert([] if document is None else document, kind)
            total = response.headers.get("X-Total-Count")
            return _Response(body, len(content), int(total) if total else None)
        except (ValueError, RecursionError, *DECODE_ERRORS):
            raise RemoteError(f"sent a response that does not follow Harbor's API at {path}") from None

    async def _authorize(self, scope: str, rejected: str | None) -> str:
        """Send the password without a challenge, because Harbor would answer as it does for anonymous clients."""
        credentials = base64.b64encode(f"{self.spec.username}:{self.spec.password}".encode()).decode()
        return f"Basic {credentials}" if self.spec.username else ""


def _without_nulls(value: Any) -> Any:
    """Remove the fields that are null, which is how Go encodes an empty list or map."""
    if isinstance(value, dict):
        return {key: _without_nulls(field) for key, field in value.items() if field is not None}
    if isinstance(value, list):
        return [_without_nulls(item) for item in value]
    return value


def _artifacts_path(repository: RepositoryName) -> str:
    project, _, name = repository.value.partition("/")
    # Harbor decodes the path once before it finds the route, so a slash in the name is encoded twice.
    encoded_name = quote(quote(name, safe=""), safe="")
    return f"/projects/{project}/repositories/{encoded_name}/artifacts"


class HarborImage(NamedTuple):
    """An artifact. `pulled_ms` is the Unix time of its last pull, or 0 if it was never pulled."""

    tags: list[Tag]
    accessories: list[Digest]
    pulled_ms: int


class HarborRepository:
    """The artifacts of a repository. Raises InvalidName for an invalid digest or tag."""

    def __init__(self, artifacts: Sequence[HarborArtifact]) -> None:
        self.tags: dict[Tag, TagAge] = {}
        self.images: dict[Digest, HarborImage] = {}
        for artifact in artifacts:
            digest = Digest.parse(artifact.digest)
            accessories = [Digest.parse(accessory.digest) for accessory in artifact.accessories]
            image = HarborImage([], accessories, parse_time(artifact.pull_time) or 0)
            self.images[digest] = image

            for listed in artifact.tags:
                tag = Tag.parse(listed.name)
                time_ms = max(parse_time(text) or UNDATED for text in (listed.push_time, artifact.push_time))
                self.tags[tag] = TagAge(tag.value, digest.packed, 0, time_ms, time_ms)
                image.tags.append(tag)


class HarborImages(RegistryClient):
    """A registry client that adds what only Harbor's API has: push times, untagged artifacts and accessories.

    Attributes:
        contents: The repositories that `read_contents` has read. A copy uses them, even if Harbor has changed since.
        selected: The tags and images to copy from each repository.
    """

    def __init__(
        self,
        api: HarborApi,
        session: RegistrySession,
        contents: dict[RepositoryName, HarborRepository],
        *,
        trust_lists: bool,
    ) -> None:
        super().__init__(session, trust_lists=trust_lists)
        self.api = api
        self.contents = contents
        self.selected: dict[RepositoryName, set[Reference]] = {}

    async def read_contents(self, copier: ImageCopier, repositories: Sequence[str]) -> list[CopyFailure]:
        """Replace `contents` without reading any manifest, and return a failure for each repository that it lacks."""
        failures = []

        async def read(name: str) -> None:
            try:
                await copier.call("source", partial(self._read_repository, name))
            except CopyError as error:
                failures.append(CopyFailure(name, "listing", str(error), error.status))

        self.contents.clear()
        await run_all(map(read, repositories))
        return sorted(failures)

    async def _read_repository(self, name: str) -> None:
        query = {"sort": "id", "with_tag": "true", "with_accessory": "true"}
        try:
            repository = RepositoryName.parse(name)
            artifacts = await self.api.get_all(_artifacts_path(repository), HarborArtifact, **query)
            self.contents[repository] = HarborRepository(artifacts)
        except InvalidName as error:
            raise RemoteError(f"lists an {error}"[:400]) from None

    async def tags(self, repository: RepositoryName, max_items: int = MAX_LIST_ITEMS) -> list[Tag]:
        """Return the selected tags, and the tags of the accessories of the selected images."""
        contents = self.contents[repository]
        tags = [tag for tag in contents.tags if tag in self.selected[repository]]

        copied = {Digest.from_bytes(contents.tags[tag].digest) for tag in tags} | self.selected[repository]
        left_out = contents.images.keys() - copied
        for tag in await super().tags(repository, max_items):  # Only this list has the tags of accessories.
            subject = attachment_subject(tag.value)
            if subject and subject not in left_out and tag not in contents.tags:
                tags.append(tag)
        return tags

    def untagged(self, repository: RepositoryName) -> list[Digest]:
        """Return the images that are selected by their digests."""
        return [digest for digest in self.contents[repository].images if digest in self.selected[repository]]

    async def recorded_tags(self, repository: RepositoryName) -> list[RecordedTag]:
        """Return the tags with their push times."""
        return [RecordedTag(age) for age in self.contents[repository].tags.values()]

    async def manifest(self, repository: RepositoryName, reference: Reference) -> RemoteManifest | None:
        """Return a manifest. An error names a refused one, which may be only a part of an image."""
        try:
            return await super().manifest(repository, reference)
        except RemoteError as error:
            if error.status == POLICY_REFUSAL:
                raise RemoteError(f"refuses the manifest {reference}: it {error}", error.status) from None
            raise

    async def resolve(self, repository: RepositoryName, reference: Reference) -> Digest | None:
        """Return the digest of a manifest, without a request for the manifest itself.

        For a tag, it is the one whose push time is known, even if the tag has moved. Harbor's API is asked about what
        its lists leave out, such as the tags of accessories and the children of indexes.
        """
        age = self.contents[repository].tags.get(reference) if isinstance(reference, Tag) else None
        if age:
            return Digest.from_bytes(age.digest)

        artifact = await self._artifact(repository, reference)
        if artifact is None:
            return None
        try:
            return Digest.parse(artifact.digest)
        except InvalidName as error:
            raise RemoteError(f"has an artifact with an {error}"[:400]) from None

    async def pull_time(self, repository: RepositoryName, digest: Digest) -> str:
        """Return the current pull time of an artifact in Harbor's format, or "" if it has been deleted."""
        artifact = await self._artifact(repository, digest)
        return artifact.pull_time if artifact else ""

    async def referrers(self, repository: RepositoryName, subject: Digest) -> list[Digest] | None:
        """Return the referrers and the accessories of a manifest. Harbor has a referrers API since release 2.8."""
        referrers = await super().referrers(repository, subject) or []
        image = self.contents[repository].images.get(subject)
        return [*referrers, *image.accessories] if image else referrers

    async def _artifact(self, repository: RepositoryName, reference: Reference) -> HarborArtifact | None:
        try:
            return await self.api.get(f"{_artifacts_path(repository)}/{reference}", HarborArtifact)
        except RemoteError as error:
            if error.status == 404:
                return None
            raise
