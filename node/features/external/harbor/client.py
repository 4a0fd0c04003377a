"""The clients of Harbor's API v2.0, and of the images that it lists."""

from __future__ import annotations

import base64
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, TypeVar
from urllib.parse import quote, urlencode

import msgspec

from consensus.errors import DECODE_ERRORS, InvalidName
from consensus.model.names import Digest, Reference, RepositoryName, Tag
from consensus.model.projects import project_of
from consensus.model.tag_order import UNDATED, TagAge
from node.features.external.client.client import RegistryClient, RemoteManifest
from node.features.external.client.copy import CopyError
from node.features.external.client.listing import MAX_LIST_ITEMS
from node.features.external.client.session import RegistrySession, RemoteError
from node.features.external.client.tag_times import RecordedTag
from node.features.external.harbor.model import HarborArtifact, HarborObject, SystemInfo
from node.registry.headers import parse_time

API_PATH = "/api/v2.0"
PAGE_SIZE = 100  # The most that Harbor allows.
MAX_RESPONSE_BYTES = 32 * 1024 * 1024
MAX_LIST_BYTES = 1024 * 1024 * 1024

T = TypeVar("T", bound=HarborObject)


class _Response(NamedTuple):
    """A decoded body, its size, and the header X-Total-Count."""

    body: Any
    size_bytes: int
    total: int | None


class HarborApi(RegistrySession):
    """Requests to Harbor's API. All methods raise RemoteError."""

    async def get(self, path: str, kind: type[T]) -> T:
        """Return one object."""
        response = await self._fetch(path, {}, kind)
        found: T = response.body
        return found

    async def get_all(self, path: str, kind: type[T], **query: object) -> list[T]:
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


class _Contents:
    """The artifacts of a repository. Raises InvalidName for an invalid digest."""

    def __init__(self, artifacts: Sequence[HarborArtifact]) -> None:
        self.tags: dict[str, TagAge] = {}
        self.untagged: list[Digest] = []
        self.accessories: dict[Digest, list[Digest]] = {}
        for artifact in artifacts:
            digest = Digest.parse(artifact.digest)
            self.accessories[digest] = [Digest.parse(accessory.digest) for accessory in artifact.accessories]
            if not artifact.tags:
                self.untagged.append(digest)
            for tag in artifact.tags:
                time_ms = max(parse_time(text) or UNDATED for text in (tag.push_time, artifact.push_time))
                self.tags[tag.name] = TagAge(tag.name, digest.packed, 0, time_ms, time_ms)


class HarborImages(RegistryClient):
    """A registry client that adds what only Harbor's API has: push times, untagged artifacts and accessories.

    Attributes:
        catalog: The repositories to copy. Harbor's own catalog is only for system administrators.
        accepted: The projects whose names the target can take. No other project's images are copied.
        refused: The reason why the target cannot take a project's images, by project.
    """

    def __init__(self, api: HarborApi, session: RegistrySession, **options: Any) -> None:
        super().__init__(session, **options)
        self.api = api
        self.catalog: list[str] = []
        self.accepted: set[str] = set()
        self.refused: dict[str, str] = {}
        self._contents: dict[RepositoryName, _Contents] = {}
        self._served: set[tuple[RepositoryName, Digest]] = set()

    async def repositories(self) -> list[RepositoryName]:
        """Return the valid names in `catalog`."""
        return self._valid_names(RepositoryName, self.catalog)

    async def tags(self, repository: RepositoryName, max_items: int = MAX_LIST_ITEMS) -> list[Tag]:
        """Return all valid tags of a repository, and read its artifacts. Raises CopyError if it is refused."""
        project = project_of(repository.value)
        if project in self.refused:
            raise CopyError("target", RemoteError(self.refused[project]))
        if project not in self.accepted:
            raise CopyError("source", RemoteError(f"does not list a project named {project}"))

        listed = await super().tags(repository, max_items)  # Only this list has the tags of accessories.
        contents = await self._read_contents(repository)
        self._contents[repository] = contents
        return [*listed, *self._valid_names(Tag, list(contents.tags), f"{repository}:")]

    async def manifest(self, repository: RepositoryName, reference: Reference) -> RemoteManifest | None:
        """Return a manifest, and remember that Harbor had it."""
        manifest = await super().manifest(repository, reference)
        if manifest:
            self._served.add((repository, manifest.digest))
        return manifest

    async def has_manifest(self, repository: RepositoryName, digest: Digest) -> bool:
        """Return whether a repository has had a manifest during this run, even if its project is not accepted."""
        if (repository, digest) in self._served:
            return True
        if repository not in self._contents:
            self._contents[repository] = await self._read_contents(repository)
        is_artifact = digest in self._contents[repository].accessories
        return is_artifact or await self.resolve(repository, digest) is not None  # It may be part of an index.

    async def _read_contents(self, repository: RepositoryName) -> _Contents:
        path = _artifacts_path(repository)
        try:
            artifacts = await self.api.get_all(path, HarborArtifact, sort="id", with_tag="true", with_accessory="true")
            return _Contents(artifacts)
        except RemoteError as error:
            if error.status == 404:  # The copier would take this status for an empty repository.
                raise RemoteError(f"has the repository, but {error} for its artifacts") from None
            raise
        except InvalidName as error:
            raise RemoteError(f"lists an artifact with an {error}"[:400]) from None

    def untagged(self, repository: RepositoryName) -> list[Digest]:
        """Return the untagged artifacts that `tags` has found."""
        return self._contents_of(repository).untagged

    async def recorded_tags(self, repository: RepositoryName) -> list[RecordedTag]:
        """Return the tags that `tags` has found, with their push times. Build times must not take their place."""
        if repository not in self._contents:
            raise RemoteError("did not list the repository's artifacts, so their push times are unknown")
        return [RecordedTag(age) for age in self._contents_of(repository).tags.values()]

    async def resolve(self, repository: RepositoryName, reference: Reference) -> Digest | None:
        """Return the digest of a manifest, without a request for the manifest itself.

        For a tag, it is the one whose push time is known, even if the tag has moved. Harbor's API is asked about what
        its lists leave out, such as the tags of accessories and the children of indexes.
        """
        age = self._contents_of(repository).tags.get(str(reference))
        if age:
            return Digest.from_bytes(age.digest)

        try:
            artifact = await self.api.get(f"{_artifacts_path(repository)}/{reference}", HarborArtifact)
            return Digest.parse(artifact.digest)
        except RemoteError as error:
            if error.status == 404:
                return None
            raise
        except InvalidName as error:
            raise RemoteError(f"has an artifact with an {error}"[:400]) from None

    async def referrers(self, repository: RepositoryName, subject: Digest) -> list[Digest] | None:
        """Return the referrers and the accessories of a manifest. Harbor has a referrers API since release 2.8."""
        referrers = await super().referrers(repository, subject) or []
        return [*referrers, *self._contents_of(repository).accessories.get(subject, ())]

    def _contents_of(self, repository: RepositoryName) -> _Contents:
        return self._contents.get(repository) or _Contents(())
